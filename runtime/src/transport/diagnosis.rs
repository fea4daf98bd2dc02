//! Works out why a peer cannot be reached, for the log and for status reports.

use std::fmt;
use std::net::SocketAddr;
use std::time::Duration;

use tokio::net::TcpStream;
use tokio::time::timeout;

use super::refusal::Failure;

/// Short, because the next dial waits for the probe.
const TCP_PROBE_TIMEOUT: Duration = Duration::from_millis(300);

/// The smallest UDP payload that a path must carry for QUIC (RFC 9000, section 14).
const QUIC_DATAGRAM_BYTES: u32 = 1200;

/// Why a peer is not connected.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerError {
    /// The class of the cause.
    pub kind: PeerErrorKind,
    /// What failed and what to check.
    pub message: String,
}

/// The class of a [`PeerError`], ordered from the least to the most specific.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum PeerErrorKind {
    /// The connection closed or broke.
    Disconnected,
    /// The peer URL could not be resolved.
    Dns,
    /// Neither UDP nor TCP got a response.
    NoResponse,
    /// The peer's TCP port is open, but QUIC gets no response.
    UdpBlocked,
    /// The route to the peer cannot carry QUIC's packets.
    MtuTooSmall,
    /// One side refused the other's certificate, identity, cluster or version.
    Refused,
}

impl PeerErrorKind {
    /// A stable name for machine-readable output.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Disconnected => "disconnected",
            Self::Dns => "dns",
            Self::NoResponse => "no_response",
            Self::UdpBlocked => "udp_blocked",
            Self::MtuTooSmall => "mtu_too_small",
            Self::Refused => "refused",
        }
    }
}

impl PeerError {
    pub(super) fn of(failure: &Failure) -> Self {
        let kind = match failure {
            Failure::Refused(_) | Failure::RefusedByPeer(_) => PeerErrorKind::Refused,
            Failure::Duplicate | Failure::Lost(_) => PeerErrorKind::Disconnected,
        };
        let message = failure.to_string();
        Self { kind, message }
    }

    pub(super) async fn of_dial(url: &str, address: SocketAddr, failure: &Failure) -> Self {
        let Self { kind, message } = if *failure == no_response() {
            let probe = timeout(TCP_PROBE_TIMEOUT, TcpStream::connect(address)).await;
            explain_timeout(address, route_mtu(address), matches!(probe, Ok(Ok(_))))
        } else {
            Self::of(failure)
        };
        let message = format!("{url} at {address}: {message}");
        Self { kind, message }
    }

    pub(super) fn merge(self, other: Self) -> Self {
        Self {
            kind: self.kind.max(other.kind),
            message: format!("{self}; {other}"),
        }
    }
}

impl fmt::Display for PeerError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

pub(super) fn no_response() -> Failure {
    Failure::Lost("no QUIC response".to_owned())
}

fn explain_timeout(address: SocketAddr, mtu: Option<u32>, is_tcp_open: bool) -> PeerError {
    let port = address.port();
    // The IP header has 20 or 40 bytes, and the UDP header 8.
    let headers = if address.is_ipv4() { 28 } else { 48 };
    let needed = QUIC_DATAGRAM_BYTES + headers;
    let (kind, message) = match mtu.filter(|&mtu| mtu < needed) {
        Some(mtu) => (
            PeerErrorKind::MtuTooSmall,
            format!(
                "the route's MTU is {mtu}, but QUIC needs at least {needed}; raise the MTU of the \
                 interface or tunnel"
            ),
        ),
        None if is_tcp_open => (
            PeerErrorKind::UdpBlocked,
            format!(
                "no QUIC response, though the TCP port is open; check that the firewall allows UDP \
                 port {port} as well as TCP, and that the path's MTU is at least {needed}"
            ),
        ),
        None => (
            PeerErrorKind::NoResponse,
            format!(
                "no QUIC response; check that the member is running and that the firewall allows \
                 UDP port {port}"
            ),
        ),
    };
    PeerError { kind, message }
}

/// The kernel's path MTU to `address`. Sends nothing. IPv6 guarantees enough, so it is not checked.
#[cfg(target_os = "linux")]
fn route_mtu(address: SocketAddr) -> Option<u32> {
    let socket = std::net::UdpSocket::bind((std::net::Ipv4Addr::UNSPECIFIED, 0)).ok()?;
    socket.connect(address).ok()?;
    rustix::net::sockopt::ip_mtu(&socket).ok()
}

#[cfg(not(target_os = "linux"))]
fn route_mtu(_: SocketAddr) -> Option<u32> {
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_timeout_is_explained_by_its_most_specific_cause() {
        let address = SocketAddr::from(([127, 0, 0, 1], 7001));
        for (mtu, is_tcp_open, kind, text) in [
            (Some(1227), true, PeerErrorKind::MtuTooSmall, "least 1228"),
            (Some(1228), true, PeerErrorKind::UdpBlocked, "UDP port 7001"),
            (None, false, PeerErrorKind::NoResponse, "is running"),
        ] {
            let error = explain_timeout(address, mtu, is_tcp_open);
            assert_eq!(error.kind, kind);
            assert!(error.message.contains(text), "{error}");
        }
    }
}
