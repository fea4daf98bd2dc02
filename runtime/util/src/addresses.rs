//! Compares socket addresses with those of this machine.

use std::net::{SocketAddr, UdpSocket};

/// Whether a process that is bound to `listen` receives what is sent to `address`, without NAT.
#[must_use]
pub fn listens_at(listen: &[SocketAddr], address: SocketAddr) -> bool {
    let mut any_port = address;
    any_port.set_port(0);
    let is_local = || UdpSocket::bind(any_port).is_ok();
    let mut same_port = listen.iter().filter(|it| it.port() == address.port());
    same_port.any(|it| it.ip() == address.ip() || it.ip().is_unspecified() && is_local())
}
