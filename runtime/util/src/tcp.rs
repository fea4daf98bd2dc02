//! TCP listeners, with keepalive.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::os::fd::AsFd;
use std::time::Duration;

use rustix::net::sockopt;
use tokio::net::{TcpListener, TcpSocket};

/// The idle time before TCP keepalive probes, and their interval. A watch may be silent for days,
/// so only probes detect a client that has lost power.
pub const KEEPALIVE: Duration = Duration::from_secs(15);

/// The number of unanswered probes after which the connection is dropped.
pub const KEEPALIVE_RETRIES: u32 = 4;

/// The listen backlog. When it is full, a client's SYN is dropped and retried a second later.
const BACKLOG: u32 = 4096;

/// Listens at `address`. As in Go, `0.0.0.0` and `::` both mean every address of both families, or
/// of IPv4 alone if IPv6 is unavailable.
///
/// # Errors
/// The address cannot be bound.
///
/// # Panics
/// Outside a tokio runtime.
pub fn listen(address: SocketAddr) -> io::Result<TcpListener> {
    if !address.ip().is_unspecified() {
        return bind(address, false);
    }
    let port = address.port();
    bind((Ipv6Addr::UNSPECIFIED, port).into(), false).or_else(|error| {
        if address.is_ipv6() && error.kind() == io::ErrorKind::AddrInUse {
            return Err(error);
        }
        bind((Ipv4Addr::UNSPECIFIED, port).into(), false)
    })
}

/// Like [`listen`], but a wildcard covers only its own family if one of `others` has the same port
/// in the other family.
pub fn listen_beside<'a>(
    address: SocketAddr,
    mut others: impl Iterator<Item = &'a SocketAddr>,
) -> io::Result<TcpListener> {
    match others.any(|it| it.port() == address.port() && it.is_ipv4() != address.is_ipv4()) {
        true => bind(address, true),
        false => listen(address),
    }
}

/// Whether an error of [`listen`] means that the machine lacks the address or its family.
#[must_use]
pub fn is_absent(error: &io::Error) -> bool {
    let no_family = rustix::io::Errno::AFNOSUPPORT.raw_os_error();
    error.kind() == io::ErrorKind::AddrNotAvailable || error.raw_os_error() == Some(no_family)
}

fn bind(address: SocketAddr, is_v6_only: bool) -> io::Result<TcpListener> {
    let socket = if address.is_ipv4() {
        TcpSocket::new_v4()?
    } else {
        let socket = TcpSocket::new_v6()?;
        sockopt::set_ipv6_v6only(&socket, is_v6_only)?;
        socket
    };
    // Connections of the previous process may still be in TIME_WAIT.
    socket.set_reuseaddr(true)?;
    // Accepted connections inherit these options.
    keep_alive(&socket)?;
    socket.bind(address)?;
    socket.listen(BACKLOG)
}

/// Enables TCP keepalive, to detect a peer that has vanished without closing the connection.
pub fn keep_alive(socket: &impl AsFd) -> io::Result<()> {
    sockopt::set_socket_keepalive(socket, true)?;
    sockopt::set_tcp_keepidle(socket, KEEPALIVE)?;
    sockopt::set_tcp_keepintvl(socket, KEEPALIVE)?;
    sockopt::set_tcp_keepcnt(socket, KEEPALIVE_RETRIES)?;
    Ok(())
}

/// Whether a connection to `to` would reach this process, which listens on `own`.
pub fn points_to_self(own: SocketAddr, to: SocketAddr) -> bool {
    let can_bind = |ip: IpAddr| UdpSocket::bind((ip, 0)).is_ok();
    // An address is local if it can be bound. That test fails if non-local binds are enabled, which
    // is detected by binding an address reserved for documentation (RFC 5737).
    let foreign = Ipv4Addr::new(192, 0, 2, 1).into();
    let is_local = |ip: IpAddr| ip.is_loopback() || can_bind(ip) && !can_bind(foreign);
    to.port() == own.port()
        && (to.ip() == own.ip() || own.ip().is_unspecified() && is_local(to.ip()))
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpStream;

    use super::*;

    #[tokio::test]
    async fn connections_are_kept_alive() {
        let listener = listen(([127, 0, 0, 1], 0).into()).expect("a port");
        let address = listener.local_addr().expect("an address");
        let _client = TcpStream::connect(address).await.expect("a connection");
        let (accepted, _) = listener.accept().await.expect("a connection");
        assert_eq!(sockopt::socket_keepalive(&accepted), Ok(true));
        assert_eq!(sockopt::tcp_keepidle(&accepted), Ok(KEEPALIVE));
        assert_eq!(sockopt::tcp_keepcnt(&accepted), Ok(KEEPALIVE_RETRIES));
    }
}
