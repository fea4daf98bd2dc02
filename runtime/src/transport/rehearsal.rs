//! Makes fresh handshakes with a connected peer, to learn whether it could be dialed again.
//!
//! An open connection outlives a wrong certificate, DNS record, URL or firewall rule, so the outage
//! would otherwise come with the next restart or network break.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use quorate_util::DnsCache;
use tokio::time::{sleep, timeout};

use super::diagnosis::{PeerError, no_response};
use super::dial::{connect, resolve};
use super::link::Link;
use super::refusal::{CODE_SHUTDOWN, Failure};
use crate::util::lock;

const INTERVAL: Duration = Duration::from_secs(30);
const RETRY_INTERVAL: Duration = Duration::from_secs(2);
const CONFIRMATION_POLL: Duration = Duration::from_millis(10);

impl Link {
    pub(super) async fn rehearse_dials(&self) -> Infallible {
        let inputs = || (self.network.credentials.configs().client, self.peer.urls());
        let (mut tls, mut urls) = inputs();
        let (mut due, mut failing_since) = (Instant::now() + INTERVAL, None);
        loop {
            sleep(self.network.limits.files_poll).await;
            let (new_tls, new_urls) = inputs();
            let has_changed = !Arc::ptr_eq(&tls, &new_tls) || urls != new_urls;
            if !has_changed && Instant::now() < due || self.network.member(self).is_none() {
                continue;
            }
            (tls, urls) = (new_tls, new_urls);
            let error = self.dial_error(&urls).await;
            let now = Instant::now();
            failing_since = error.as_ref().map(|_| failing_since.unwrap_or(now));
            due = now
                + if error.is_some() {
                    RETRY_INTERVAL
                } else {
                    INTERVAL
                };
            // If the peer had crashed, this connection would have timed out by then.
            let persists = failing_since.is_some_and(|it| now - it >= self.network.limits.idle_max);
            *lock(&self.rehearsal_error) = error.filter(|_| persists);
        }
    }

    /// `None` if any address works, or if there is no URL to dial.
    async fn dial_error(&self, urls: &[String]) -> Option<PeerError> {
        // A member that restarts has no cached addresses to fall back on.
        let names = DnsCache::default();
        let mut errors = Vec::new();
        for url in urls {
            let (host, addresses) = match resolve(&names, &self.network.limits, url).await {
                Ok(found) => found,
                Err(error) => {
                    errors.push(error);
                    continue;
                }
            };
            for address in addresses {
                let failure = self.handshake(host, address).await.err()?;
                if self.network.is_due_to_mixed_schemes(&failure) {
                    return None;
                }
                errors.push(PeerError::of_dial(url, address, &failure).await);
            }
        }
        errors.into_iter().reduce(PeerError::merge)
    }

    /// Sends no hello, which would make the peer replace the open connection.
    async fn handshake(&self, host: &str, address: SocketAddr) -> Result<(), Failure> {
        let network = &self.network;
        let (credentials, limits) = (&network.credentials, &network.limits);
        let proof = network.proof_for(&self.peer);
        let connection =
            connect(&network.dialing, credentials, limits, host, address, proof).await?;
        // In TLS 1.3, the client finishes before the server has checked its certificate. The server
        // then confirms with this frame (RFC 9001 §4.1.2), for which quinn 0.11 has no event.
        let confirmed = async {
            while connection.stats().frame_rx.handshake_done == 0 {
                sleep(CONFIRMATION_POLL).await;
            }
        };
        let result = tokio::select! {
            done = timeout(limits.dial_timeout, confirmed) => done.map_err(|_| no_response()),
            error = connection.closed() => Err(error.into()),
        };
        connection.close(CODE_SHUTDOWN, b"rehearsal");
        result
    }
}
