//! Finds out whether a peer's process has ended, from its kernel's response to a datagram.
//!
//! A closed UDP port returns ICMP "port unreachable", which a connected socket reports. A process
//! that is frozen or busy keeps its port open, and drops the datagram as no QUIC packet. TCP plays
//! no part, so neither do the proxies and firewall rules for it.

use std::io::{self, ErrorKind};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use tokio::io::Interest;
use tokio::net::UdpSocket;
use tokio::time::timeout;
use tracing::debug;

use super::Arrival;
use super::dial::resolve;
use super::link::Link;

/// A refusal may take this much longer than two round trips.
const REFUSAL_DELAY_MAX: Duration = Duration::from_millis(50);

impl Link {
    /// Runs the checks that the driver requests. It returns if they cannot work on this path.
    pub(super) async fn check_port(&self) {
        if let Err(error) = self.try_check_port().await {
            debug!(peer = %self.peer.name, %error, "a crash of this peer will go unnoticed");
        }
    }

    async fn try_check_port(&self) -> io::Result<()> {
        let address = self.listening_address().await.ok_or(ErrorKind::NotFound)?;
        let any: IpAddr = match address {
            SocketAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
            SocketAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
        };
        let socket = UdpSocket::bind((any, 0)).await?;
        socket.connect(address).await?;
        // The peer is running now. If its port seems closed, a firewall lets only the peer dial, or
        // its URL is wrong.
        socket.send(&[0]).await?;
        let patience = 2 * self.connection.rtt() + REFUSAL_DELAY_MAX;
        if let Ok(error) = timeout(patience, next_error(&socket)).await {
            return Err(error?);
        }
        loop {
            let error = tokio::select! {
                () = self.check_requested.notified() => socket.send(&[0]).await.err(),
                error = next_error(&socket) => Some(error?),
            };
            if error.is_some_and(|it| it.kind() == ErrorKind::ConnectionRefused)
                && let Some(peer) = self.network.member(self)
            {
                self.network.receiver.receive(Arrival::Gone { peer });
            }
        }
    }

    /// A peer dials from another port than it listens on, which a firewall may not admit.
    async fn listening_address(&self) -> Option<SocketAddr> {
        let remote = self.connection.remote_address();
        if self.dialed {
            return Some(remote);
        }
        let mut addresses = Vec::new();
        for url in self.peer.urls() {
            let found = resolve(&self.network.names, &self.network.limits, &url).await;
            addresses.extend(found.into_iter().flat_map(|(_, it)| it));
        }
        let is_other_host = |it: &SocketAddr| it.ip() != remote.ip().to_canonical();
        addresses.into_iter().min_by_key(is_other_host)
    }
}

/// Waits for an ICMP error.
async fn next_error(socket: &UdpSocket) -> io::Result<io::Error> {
    let take = || socket.take_error()?.ok_or(ErrorKind::WouldBlock.into());
    socket.async_io(Interest::ERROR, take).await
}
