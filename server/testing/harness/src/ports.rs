//! Finds ports for processes that must know them before they start.

use std::io;
use std::net::{Ipv4Addr, SocketAddr, UdpSocket};
use std::sync::atomic::{AtomicU32, Ordering};

use tokio::net::TcpSocket;

const FIRST: u32 = 10_000;
const COUNT: u32 = 22_000;

/// A port on 127.0.0.1 that is free for TCP and UDP. Ports are used in turn and lie below the
/// ephemeral range, so that no other socket gets one while its server is stopped.
pub fn free_address() -> io::Result<SocketAddr> {
    static NEXT: AtomicU32 = AtomicU32::new(0);
    // Multiplying by a prime spreads out the first ports of programs with neighboring process IDs.
    let start = std::process::id().wrapping_mul(7919) % COUNT;
    let found = (0..COUNT).find_map(|_| {
        let port = FIRST + (start + NEXT.fetch_add(1, Ordering::Relaxed)) % COUNT;
        let address = SocketAddr::from((Ipv4Addr::LOCALHOST, u16::try_from(port).ok()?));
        (probe_tcp(address).is_ok() && UdpSocket::bind(address).is_ok()).then_some(address)
    });
    found.ok_or_else(|| io::Error::other("no free port on loopback"))
}

/// Binds without listening. A child that another thread is starting has a copy of the socket until
/// its `exec`, and only a listening copy would keep the server from binding.
fn probe_tcp(address: SocketAddr) -> io::Result<()> {
    let socket = TcpSocket::new_v4()?;
    socket.set_reuseaddr(true)?;
    socket.bind(address)
}
