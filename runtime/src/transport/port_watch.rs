//! Notices that a peer's process has ended, by holding an idle TCP connection to its peer port.
//!
//! The kernel closes that connection when the process ends, and refuses the next one. Neither is
//! evidence alone: a running member closes idle connections, and a firewall may refuse all of them.
//! ICMP errors for the UDP port would not do, because Linux sends a host only one per second.

use std::convert::Infallible;
use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use quorate_util::Backoff;
use tokio::io::AsyncReadExt as _;
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};
use tracing::info;

use super::Arrival;
use super::dial::resolve;
use super::link::Link;

/// A connection is replaced before the peer would close it as idle, or a NAT would forget it.
const HOLD_TIME: Duration = Duration::from_secs(60);

/// The pause before the next connection doubles, unless the last one was open for [`STABLE_TIME`].
const PAUSE_MIN: Duration = Duration::from_millis(1);
const PAUSE_MAX: Duration = Duration::from_secs(5);
const STABLE_TIME: Duration = Duration::from_millis(100);

/// A peer is silent if no datagram arrives for this long and a round trip. That is tried several
/// times, because its last messages may still be on their way here or to the driver.
const SILENCE: Duration = Duration::from_millis(15);
const SILENCE_CHECKS: usize = 3;

impl Link {
    pub(super) async fn watch_port(&self) -> Infallible {
        loop {
            if let Some(address) = self.listening_address().await {
                wait_until_closed(address, self.network.limits.dial_timeout).await;
                self.report_if_silent().await;
            } else {
                sleep(PAUSE_MAX).await;
            }
        }
    }

    /// On a slow link, a large message delays the response to core's probe. Its datagrams show that
    /// the peer runs, although core sees nothing of it yet.
    async fn report_if_silent(&self) {
        let Some(peer) = self.network.member(self) else {
            return;
        };
        info!(peer = %self.peer.name, "a peer's TCP port has closed; its process may have ended");
        let received = || self.connection.stats().udp_rx.datagrams;
        let report = || self.network.receiver.receive(Arrival::Gone { peer });
        on_silence(SILENCE + self.connection.rtt(), received, report).await;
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

async fn on_silence(period: Duration, received: impl Fn() -> u64, mut report: impl FnMut()) {
    for _ in 0..SILENCE_CHECKS {
        let before = received();
        sleep(period).await;
        if received() == before {
            report();
        }
    }
}

/// Returns once the other side has closed a connection to `address`, and refused the next.
async fn wait_until_closed(address: SocketAddr, connect_timeout: Duration) {
    let (mut backoff, mut was_closed) = (Backoff::new(PAUSE_MIN, PAUSE_MAX), false);
    loop {
        let attempt = timeout(connect_timeout, TcpStream::connect(address)).await;
        match attempt.unwrap_or_else(|elapsed| Err(io::Error::from(elapsed))) {
            Ok(mut stream) => {
                let opened = Instant::now();
                // A member sends nothing before a request, so a read ends only with the connection.
                was_closed = matches!(timeout(HOLD_TIME, stream.read_u8()).await, Ok(Err(_)));
                if opened.elapsed() >= STABLE_TIME {
                    backoff.reset();
                }
            }
            Err(error) if was_closed && error.kind() == ErrorKind::ConnectionRefused => return,
            // The sockets of an ending process close one by one, so its listener may still have
            // taken this connection.
            Err(error) if error.kind() == ErrorKind::ConnectionReset => {}
            Err(_) => was_closed = false,
        }
        sleep(backoff.next_pause()).await;
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use tokio::net::TcpSocket;

    use super::*;

    #[tokio::test]
    async fn a_peer_is_reported_only_once_its_datagrams_end() {
        for (last, expected) in [(u64::MAX, 0), (1, SILENCE_CHECKS - 1)] {
            let (count, mut reports) = (Cell::new(0), 0);
            let received = || count.replace(count.get() + 1).min(last);
            on_silence(Duration::ZERO, received, || reports += 1).await;
            assert_eq!(reports, expected);
        }
    }

    #[tokio::test]
    async fn only_a_close_followed_by_a_refusal_is_evidence() -> io::Result<()> {
        let patience = Duration::from_secs(60);
        let socket = TcpSocket::new_v4()?;
        socket.bind(([127, 0, 0, 1], 0).into())?;
        let mut watch = tokio::spawn(wait_until_closed(socket.local_addr()?, patience));
        let refused = timeout(STABLE_TIME, &mut watch).await;
        assert!(refused.is_err(), "a port that was never open counts");

        let listener = socket.listen(8)?;
        drop(timeout(patience, listener.accept()).await??);
        let replacement = timeout(patience, listener.accept()).await??;
        assert!(!watch.is_finished(), "an evicted connection counts");

        drop((listener, replacement));
        Ok(timeout(patience, watch).await??)
    }
}
