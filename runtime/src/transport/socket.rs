//! Opens the transport's UDP sockets and sizes their buffers.

use std::io::{self, ErrorKind};
use std::net::{Ipv6Addr, SocketAddr, UdpSocket};

use socket2::{Domain, SockRef, Socket, Type};
use tracing::{debug, info};

use crate::error::StartError;

/// Absorbs a burst of appends while the receiving task is not scheduled. Overflow is packet loss.
const RECEIVE_BUFFER_BYTES: usize = 4 << 20;
/// Deliberately small. A full send buffer only pauses the sender, and a heartbeat cannot overtake
/// packets that the kernel has already queued for a slow link.
const SEND_BUFFER_BYTES: usize = 128 << 10;

/// Opens one socket. An IPv6 socket also takes IPv4 traffic unless `only_v6` is set.
pub(super) fn open(address: SocketAddr, only_v6: bool) -> io::Result<UdpSocket> {
    let socket = Socket::new(Domain::for_address(address), Type::DGRAM, None)?;
    // The socket works with the system's defaults if any of these is refused.
    if address.is_ipv6() {
        let _ = socket.set_only_v6(only_v6);
    }
    let _ = socket.set_recv_buffer_size(RECEIVE_BUFFER_BYTES);
    let _ = socket.set_send_buffer_size(SEND_BUFFER_BYTES);
    socket.bind(&address.into())?;
    Ok(socket.into())
}

/// Opens the listening sockets. As in etcd, `0.0.0.0` and `[::]` both cover IPv4 and IPv6.
///
/// `localhost` resolves to both families, so an unavailable loopback address is skipped as long as
/// another address works.
pub(crate) fn listen(addresses: &[SocketAddr]) -> Result<Vec<UdpSocket>, StartError> {
    let mut sockets = Vec::new();
    let mut skipped = None;
    for &address in addresses {
        let shares_port = |other: &SocketAddr| other.is_ipv4() && other.port() == address.port();
        match open(address, addresses.iter().any(shares_port)) {
            Ok(socket) => sockets.push(socket),
            Err(source) => {
                let is_unavailable = source.kind() == ErrorKind::AddrNotAvailable
                    || source.kind() == ErrorKind::Unsupported
                    || source.raw_os_error() == Some(rustix::io::Errno::AFNOSUPPORT.raw_os_error());
                let error = StartError::Listen { address, source };
                if !(is_unavailable && address.ip().is_loopback()) {
                    return Err(error);
                }
                debug!(%address, "skipping unavailable loopback address");
                skipped = Some(error);
            }
        }
    }
    if sockets.is_empty() {
        return skipped.map_or(Ok(sockets), Err);
    }
    // Also listen on `[::]` for each `0.0.0.0`. That fails harmlessly if the host has no IPv6, or
    // an IPv6 address was listed as well.
    let ipv6: Vec<_> = sockets
        .iter()
        .filter_map(|socket| socket.local_addr().ok())
        .filter(|address| address.is_ipv4() && address.ip().is_unspecified())
        .filter_map(|address| open((Ipv6Addr::UNSPECIFIED, address.port()).into(), true).ok())
        .collect();
    sockets.extend(ipv6);
    Ok(sockets)
}

pub(super) fn report_small_buffer(sockets: &[UdpSocket]) {
    if let Some(first) = sockets.first()
        && let Ok(bytes) = SockRef::from(first).recv_buffer_size()
        && bytes < RECEIVE_BUFFER_BYTES
    {
        info!(
            bytes,
            "the UDP receive buffer is small, which slows large transfers; set the sysctl \
             net.core.rmem_max to {RECEIVE_BUFFER_BYTES}"
        );
    }
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use super::*;

    #[test]
    fn the_receive_buffer_is_as_large_as_the_system_allows() {
        let address = SocketAddr::from(([127, 0, 0, 1], 0));
        let size = |socket| SockRef::from(&socket).recv_buffer_size().expect("a size");
        let default = size(UdpSocket::bind(address).expect("a port"));
        let sized = size(open(address, false).expect("a port"));
        assert!(sized > default || sized >= RECEIVE_BUFFER_BYTES, "{sized}");
    }
}
