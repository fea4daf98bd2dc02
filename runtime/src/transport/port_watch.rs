//! Notices that a peer's process has ended, by holding an idle TCP connection to its peer port.
//!
//! The kernel closes that connection when the process ends, and refuses the next one. Neither is
//! evidence alone: a running member closes idle connections, and a firewall may refuse all of them.
//! ICMP errors for the UDP port would not do, because Linux sends a host only one per second.

use std::convert::Infallible;
use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use tokio::io::AsyncReadExt as _;
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};

use super::Arrival;
use super::dial::resolve;
use super::link::Link;

/// A connection is replaced before the peer would close it as idle, or a NAT would forget it.
const HOLD_TIME: Duration = Duration::from_secs(60);

/// The pause before the next connection doubles, unless the last one was open for [`STABLE_TIME`].
const PAUSE_MIN: Duration = Duration::from_millis(1);
const PAUSE_MAX: Duration = Duration::from_secs(5);
const STABLE_TIME: Duration = Duration::from_millis(100);

/// A hint is repeated, because the peer's last messages may reach the driver later and cancel it.
const HINTS: usize = 3;
const HINT_INTERVAL: Duration = Duration::from_millis(20);

impl Link {
    pub(super) async fn watch_port(&self) -> Infallible {
        loop {
            if let Some(address) = self.listening_address().await {
                wait_until_closed(address, self.network.limits.dial_timeout).await;
                self.report_gone().await;
            } else {
                sleep(PAUSE_MAX).await;
            }
        }
    }

    async fn report_gone(&self) {
        for _ in 0..HINTS {
            if let Some(peer) = self.network.member(self) {
                self.network.receiver.receive(Arrival::Gone { peer });
            }
            sleep(HINT_INTERVAL).await;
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

/// Returns once the other side has closed a connection to `address`, and refused the next.
async fn wait_until_closed(address: SocketAddr, connect_timeout: Duration) {
    let (mut pause, mut was_closed) = (PAUSE_MIN, false);
    loop {
        let attempt = timeout(connect_timeout, TcpStream::connect(address)).await;
        match attempt.unwrap_or_else(|elapsed| Err(io::Error::from(elapsed))) {
            Ok(mut stream) => {
                let opened = Instant::now();
                // A member sends nothing before a request, so a read ends only with the connection.
                was_closed = matches!(timeout(HOLD_TIME, stream.read_u8()).await, Ok(Err(_)));
                if opened.elapsed() >= STABLE_TIME {
                    pause = PAUSE_MIN;
                }
            }
            Err(error) if was_closed && error.kind() == ErrorKind::ConnectionRefused => return,
            // The sockets of an ending process close one by one, so its listener may still have
            // taken this connection.
            Err(error) if error.kind() == ErrorKind::ConnectionReset => {}
            Err(_) => was_closed = false,
        }
        sleep(pause).await;
        pause = (pause * 2).min(PAUSE_MAX);
    }
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpSocket;

    use super::*;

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
