//! Dials a peer, with backoff, whenever it is not connected.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Instant;

use quinn::{ClientConfig, Endpoint};
use quorate_util::zones::bare_host;
use quorate_util::{Backoff, DnsCache, endpoint};
use tokio::time::{sleep, timeout};
use tracing::debug;

use super::diagnosis::{PeerError, PeerErrorKind, no_response};
use super::endpoint::transport_config;
use super::hello::{self, Role};
use super::link::Link;
use super::network::Network;
use super::options::Limits;
use super::peer::Peer;
use super::refusal::{CODE_DUPLICATE, Failure, Reason, RemoteName};
use super::tls::{Credentials, Proof};

pub(super) async fn dial_loop(network: Arc<Network>, peer: Arc<Peer>) {
    let (min, max) = (network.limits.dial_pause_min, network.limits.dial_pause_max);
    let (mut backoff, mut last_failure) = (Backoff::new(min, max), None);
    loop {
        let mut began = Instant::now();
        if peer.is_connected() {
            last_failure = None;
        }
        peer.wait_until_disconnected().await;
        if !peer.is_listed() {
            // A peer that the membership does not list was admitted by proving that it knows the
            // cluster secret. Give it time to register its connection before dropping it.
            sleep(max).await;
            if network.release(&peer) {
                return;
            }
            continue;
        }
        let mut lasted = began.elapsed();
        if let Some(link) = dial_all(&network, &peer, &mut last_failure).await {
            began = Instant::now();
            link.run().await;
            lasted = began.elapsed();
        }
        // Reset the backoff only after a connection that lasted, so that a flapping one backs off.
        if lasted >= max {
            backoff.reset();
        }
        backoff.wait().await;
    }
}

/// Tries each address of each peer URL, until one connects or the peer connects to this member.
/// `last_failure` carries the kind of error from one call to the next.
async fn dial_all(
    network: &Arc<Network>,
    peer: &Arc<Peer>,
    last_failure: &mut Option<PeerErrorKind>,
) -> Option<Arc<Link>> {
    let previous = last_failure.take();
    let (mut errors, mut is_duplicate) = (Vec::new(), false);
    for url in &peer.urls() {
        let (host, addresses) = match resolve(&network.names, &network.limits, url).await {
            Ok(found) => found,
            Err(error) => {
                errors.push(error);
                continue;
            }
        };
        for address in addresses {
            if peer.is_connected() {
                return None;
            }
            match dial(network, peer, host, address).await {
                Ok(link) => return Some(link),
                // The preferred connection may be an unknown peer's, so try the other addresses.
                Err(Failure::Duplicate) => is_duplicate = true,
                Err(failure) => {
                    debug!(peer = %peer.name, %address, %failure, "dial failed");
                    if network.is_due_to_mixed_schemes(&failure)
                        && dials_back(&network.limits, peer).await
                    {
                        return None;
                    }
                    network
                        .refusals
                        .record(RemoteName::Peer(peer.name.clone()), &failure);
                    errors.push(PeerError::of_dial(url, address, &failure).await);
                }
            }
        }
    }
    let error = errors.into_iter().reduce(PeerError::merge)?;
    if peer.is_listed() && !peer.is_connected() && !is_duplicate {
        peer.counts.dials_failed.inc();
        *last_failure = Some(error.kind);
        // One timeout does not suggest a firewall: the peer may have started as the dial ended.
        let is_timeout = matches!(
            error.kind,
            PeerErrorKind::NoResponse | PeerErrorKind::UdpBlocked
        );
        if !is_timeout || previous == Some(error.kind) {
            network
                .refusals
                .unreachable(&peer.name, error.kind.as_str(), &error.message);
            peer.slots().error = Some(error);
        }
        network.unreachable(peer);
    }
    None
}

/// Waits for the peer to connect. It may first have to notice that its last connection is dead.
async fn dials_back(limits: &Limits, peer: &Peer) -> bool {
    let connected = async {
        while !peer.is_connected() {
            sleep(limits.dial_pause_min).await;
        }
    };
    let patience = limits.idle_max + limits.dial_timeout + limits.dial_pause_max;
    timeout(patience, connected).await.is_ok()
}

pub(super) async fn connect(
    dialing: &[Option<Endpoint>; 2],
    credentials: &Credentials,
    limits: &Limits,
    host: &str,
    address: SocketAddr,
    proof: Proof,
) -> Result<quinn::Connection, Failure> {
    let lost = |description: &str| Failure::Lost(description.to_owned());
    let endpoint = dialing[usize::from(address.is_ipv6())]
        .as_ref()
        .ok_or_else(|| lost("this host does not support the address family"))?;
    let (client, server_name) = credentials.client_for(host, proof);
    let mut config = ClientConfig::new(client);
    config.transport_config(transport_config(limits));
    let connecting = endpoint
        .connect_with(config, address, server_name)
        .map_err(|e| lost(&e.to_string()))?;
    let connection = timeout(limits.dial_timeout, connecting).await;
    Ok(connection.map_err(|_| no_response())??)
}

pub(super) async fn dial(
    network: &Arc<Network>,
    peer: &Peer,
    host: &str,
    address: SocketAddr,
) -> Result<Arc<Link>, Failure> {
    let challenge = network.challenge();
    let (credentials, limits) = (&network.credentials, &network.limits);
    let proof = network.proof_for(peer);
    let connection = connect(&network.dialing, credentials, limits, host, address, proof).await?;
    let result = async {
        let own = network.hello(Some(peer));
        let hello = hello::exchange(&connection, Role::Dialer, &own, &network.identity);
        let hello = timeout(limits.hello_timeout, hello).await;
        let hello = hello
            .map_err(|_| Failure::refused(Reason::HelloTimeout, "no hello received in time"))??;
        let peer = network.check_hello(&hello, challenge, Some(peer), proof)?;
        network.register(connection.clone(), peer, &hello, &own, challenge, true)
    };
    let result = result.await;
    if let Err(failure) = &result {
        close(&connection, failure);
    }
    result
}

pub(super) fn close(connection: &quinn::Connection, failure: &Failure) {
    match failure {
        Failure::Refused(refusal) => refusal.close(connection),
        Failure::Duplicate | Failure::RefusedByPeer(_) | Failure::Lost(_) => {
            connection.close(CODE_DUPLICATE, b"duplicate connection");
        }
    }
}

/// Resolves a peer URL to its host and addresses. If DNS fails, falls back to the last known
/// addresses, which is safe because the peer must still authenticate.
pub(super) async fn resolve<'a>(
    names: &DnsCache,
    limits: &Limits,
    url: &'a str,
) -> Result<(&'a str, Vec<SocketAddr>), PeerError> {
    let error = |cause: &str| PeerError {
        kind: PeerErrorKind::Dns,
        message: format!("{url}: {cause}"),
    };
    let (host, port) =
        host_and_port(url).ok_or_else(|| error("a peer URL must be http(s)://HOST:PORT"))?;
    let address = match host.contains(':') {
        true => format!("[{host}]:{port}"),
        false => format!("{host}:{port}"),
    };
    let lookup = names.addresses(&address);
    let description = match timeout(limits.dial_timeout, lookup).await {
        Ok(Ok(found)) => return Ok((bare_host(host), found)),
        Ok(Err(error)) => error.to_string(),
        Err(_) => "DNS lookup timed out".to_owned(),
    };
    match names.known(&address) {
        known if known.is_empty() => Err(error(&description)),
        known => Ok((bare_host(host), known)),
    }
}

fn host_and_port(url: &str) -> Option<(&str, u16)> {
    let url = endpoint::Endpoint::split(url);
    let (host, port) = url.scheme.map(|_| url.host_and_port())?;
    let host = match host.strip_prefix('[') {
        Some(host) => host.strip_suffix(']')?,
        None => host,
    };
    let port = port?.parse().ok()?;
    (!host.is_empty()).then_some((host, port))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn urls_name_a_host_and_a_port() {
        for (url, expected) in [
            ("http://localhost:2380", Some(("localhost", 2380))),
            ("https://10.0.0.1:7001/", Some(("10.0.0.1", 7001))),
            ("http://[::1]:2380", Some(("::1", 2380))),
            ("http://localhost", None),
            ("localhost:2380", None),
            ("http://:2380", None),
            ("http://[::1:2380", None),
            ("http://a:99999", None),
            ("", None),
        ] {
            assert_eq!(host_and_port(url), expected, "{url}");
        }
    }

    #[cfg(target_os = "linux")]
    #[tokio::test]
    async fn a_zone_selects_the_interface_and_is_not_part_of_the_certificates_host() {
        let url = "https://[fe80::1%25lo]:2380";
        let found = resolve(&DnsCache::default(), &Limits::default(), url).await;
        let address = "[fe80::1%1]:2380".parse().expect("an address");
        assert_eq!(found, Ok(("fe80::1", vec![address])));
    }
}
