//! QUIC endpoints: their settings, and accepting connections.
//!
//! An incoming connection runs on the handshake thread until the peer has sent its hello: see
//! [`super::isolation`].

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::sync::Arc;
use std::time::Duration;

use quinn::crypto::rustls::QuicServerConfig;
use quinn::{
    Endpoint, EndpointConfig, IdleTimeout, Incoming, Runtime, ServerConfig, TokioRuntime,
    TransportConfig, VarInt,
};
use tokio::sync::{OwnedSemaphorePermit, oneshot};
use tokio::task::{JoinSet, spawn_blocking};
use tokio::time::{MissedTickBehavior, interval, timeout};
use tracing::{debug, info};

use super::dial::close;
use super::hello::{self, Hello, Role};
use super::isolation::{Isolation, Promotion};
use super::link::{
    BIDI_STREAMS_MAX, Link, RECEIVE_BYTES, SEND_BYTES, STREAM_BYTES, UNI_STREAMS_MAX,
};
use super::network::Network;
use super::options::Limits;
use super::refusal::{Failure, Reason, RemoteName};
use super::tls::Proof;
use super::{congestion, join, rendezvous, socket};
use crate::error::StartError;

/// The receive window of a connection until it is authenticated. Large enough for a hello.
const UNAUTHENTICATED_WINDOW_BYTES: u32 = 128 << 10;
/// The limit on connections queued for the accept loop, which never blocks.
const INCOMING_MAX: usize = 1024;
/// The limits on bytes buffered for one queued connection, and for all of them.
const INCOMING_BYTES: u64 = 16 << 10;
const INCOMING_BYTES_ALL: u64 = 4 << 20;
/// The initial round-trip estimate, for a data center. With the default of 333 ms, a lost first
/// packet would be retransmitted late.
const INITIAL_ROUND_TRIP_MILLIS: u64 = 20;
/// How long to keep a connection open so that the peer can read this member's hello. A removed
/// member needs that: it believes the refusal that follows only from an authenticated member.
const HELLO_DELIVERY_TIMEOUT: Duration = Duration::from_millis(500);
const QUIC_VERSION: u32 = 1;

const _: () = assert!(UNAUTHENTICATED_WINDOW_BYTES < RECEIVE_BYTES);

pub(super) fn transport_config(limits: &Limits) -> Arc<TransportConfig> {
    let mut config = TransportConfig::default();
    let idle = IdleTimeout::try_from(limits.idle_max).ok();
    config
        .max_concurrent_uni_streams(VarInt::from_u32(UNI_STREAMS_MAX))
        .max_concurrent_bidi_streams(VarInt::from_u32(BIDI_STREAMS_MAX))
        .stream_receive_window(VarInt::from_u32(STREAM_BYTES))
        .receive_window(VarInt::from_u32(UNAUTHENTICATED_WINDOW_BYTES))
        .send_window(SEND_BYTES)
        .max_idle_timeout(idle)
        .keep_alive_interval(Some(limits.keep_alive))
        .initial_rtt(Duration::from_millis(INITIAL_ROUND_TRIP_MILLIS))
        .datagram_receive_buffer_size(None)
        .congestion_controller_factory(Arc::new(congestion::Factory))
        // GSO doubles bulk throughput, though some drivers and packet filters drop such datagrams.
        .enable_segmentation_offload(true);
    Arc::new(config)
}

pub(super) fn server_config(tls: Arc<QuicServerConfig>, limits: &Limits) -> ServerConfig {
    let mut config = ServerConfig::with_crypto(tls);
    config
        .transport_config(transport_config(limits))
        .migration(false)
        .max_incoming(INCOMING_MAX)
        .incoming_buffer_size(INCOMING_BYTES)
        .incoming_buffer_size_total(INCOMING_BYTES_ALL);
    config
}

pub(super) fn endpoint(
    socket: UdpSocket,
    server: Option<ServerConfig>,
    runtime: Arc<dyn Runtime>,
) -> io::Result<Endpoint> {
    let mut config = EndpointConfig::default();
    config.supported_versions(vec![QUIC_VERSION]);
    Endpoint::new(config, server, socket, runtime)
}

/// Opens the IPv4 and IPv6 endpoints for dialing; `None` for a family that the system lacks. They
/// are separate from the listeners, because one bound to loopback cannot reach other machines.
pub(super) fn dialing() -> [Option<Endpoint>; 2] {
    let any = [
        SocketAddr::from((Ipv4Addr::UNSPECIFIED, 0)),
        SocketAddr::from((Ipv6Addr::UNSPECIFIED, 0)),
    ];
    any.map(|address| {
        let socket = socket::open(address, false).ok()?;
        endpoint(socket, None, Arc::new(TokioRuntime)).ok()
    })
}

pub(super) fn listening(
    sockets: Vec<UdpSocket>,
    tls: &Arc<QuicServerConfig>,
    limits: &Limits,
    isolation: &Arc<Isolation>,
) -> Result<Vec<Endpoint>, StartError> {
    let listen = |socket: UdpSocket| {
        let nowhere = SocketAddr::from((Ipv4Addr::UNSPECIFIED, 0));
        let address = socket.local_addr().unwrap_or(nowhere);
        let config = server_config(Arc::clone(tls), limits);
        endpoint(socket, Some(config), isolation.runtime())
            .map_err(|source| StartError::Listen { address, source })
    };
    sockets.into_iter().map(listen).collect()
}

/// Accepts connections until the transport shuts down. Runs on the handshake thread.
pub(super) async fn accept_loop(network: Arc<Network>, endpoint: Endpoint) {
    let mut tasks = JoinSet::new();
    loop {
        tokio::select! {
            incoming = endpoint.accept() => {
                let Some(incoming) = incoming else {
                    return;
                };
                if let Some(admitted) = admit(&network, incoming) {
                    tasks.spawn(serve(Arc::clone(&network), admitted));
                }
            }
            Some(_) = tasks.join_next() => {}
        }
    }
}

struct Admitted {
    incoming: Incoming,
    evicted: oneshot::Receiver<()>,
    /// `None` if this connection has evicted another, and must wait for that one's permit.
    permit: Option<OwnedSemaphorePermit>,
}

/// Limits the number of unauthenticated connections. Above half the limit, a client must first
/// validate its address with a QUIC retry, so that spoofed packets cannot take the rest.
fn admit(network: &Network, incoming: Incoming) -> Option<Admitted> {
    let permits = &network.handshakes;
    let is_crowded = permits.available_permits() * 2 < network.limits.handshakes;
    if is_crowded && incoming.may_retry() {
        // Fails only if `may_retry` is false.
        let _ = incoming.retry();
        return None;
    }
    let address = incoming.remote_address().ip();
    let permit = Arc::clone(permits).try_acquire_owned().ok();
    if permit.is_none() {
        // At the limit, evict a connection of a host that has at least two more than this one.
        network.count_drop("handshake", "full");
        if !network.unauthenticated.evict_for(address) {
            incoming.refuse();
            return None;
        }
    }
    Some(Admitted {
        incoming,
        evicted: network.unauthenticated.insert(address),
        permit,
    })
}

async fn serve(network: Arc<Network>, admitted: Admitted) {
    let about = RemoteName::Address(admitted.incoming.remote_address().ip().to_canonical());
    let accepting = async {
        let _permit = match admitted.permit {
            Some(permit) => Some(permit),
            None => Arc::clone(&network.handshakes).acquire_owned().await.ok(),
        };
        accept(&network, admitted.incoming).await
    };
    let result = tokio::select! {
        result = accepting => result,
        _ = admitted.evicted => return,
    };
    match result {
        Ok(Some((link, promotion))) if network.may_be_member(&link) => {
            let promoted = network.isolation.promote(promotion);
            network.spawn(async move {
                link.run().await;
                drop(promoted);
            });
        }
        // The peer has a member's name, but not its disk ID and key. Any host can get this far, so
        // the connection is not promoted to the thread that serves the members.
        Ok(Some((link, _))) => link.run().await,
        Ok(None) => {}
        Err(failure) => {
            debug!(%about, %failure, "incoming peer connection failed");
            if !network.is_due_to_mixed_schemes(&failure) {
                network.refusals.record(about, &failure);
            }
        }
    }
}

/// Authenticates an incoming connection. Returns `None` after serving a join request, or the status
/// query of a [`rendezvous`].
async fn accept(
    network: &Arc<Network>,
    incoming: Incoming,
) -> Result<Option<(Arc<Link>, Promotion)>, Failure> {
    let challenge = network.challenge();
    let own = network.hello(None);
    let handshake = handshake(network, incoming, &own);
    let (connection, hello, promotion) =
        timeout(network.limits.hello_timeout, handshake)
            .await
            .map_err(|_| Failure::refused(Reason::HelloTimeout, "handshake timed out"))??;
    if rendezvous::status_in(&hello).is_some() {
        // The peer only wants this member's hello, which closing first could discard.
        let _ = timeout(HELLO_DELIVERY_TIMEOUT, connection.closed()).await;
        return Ok(None);
    }
    if hello.is_joining() {
        join::respond(network, &connection, hello.sender).await?;
        return Ok(None);
    }
    let dialed = false;
    let register =
        |peer| network.register(connection.clone(), peer, &hello, &own, challenge, dialed);
    let result = network
        .check_hello(&hello, challenge, None, Proof::Certificate)
        .and_then(register);
    if let Err(failure) = &result {
        let is_for = |reason| matches!(failure, Failure::Refused(it) if it.reason == reason);
        if is_for(Reason::Removed) {
            let _ = timeout(HELLO_DELIVERY_TIMEOUT, connection.closed()).await;
        } else if is_for(Reason::Cluster)
            && let Some(predecessor) = &network.predecessor
            && predecessor.on_hello(&hello)
        {
            // Only the signed hello can stop the peer, and it may have to cross a poor link.
            let _ = timeout(network.limits.hello_timeout, connection.closed()).await;
        }
        close(&connection, failure);
    }
    result.map(|link| Some((link, promotion)))
}

async fn handshake(
    network: &Network,
    incoming: Incoming,
    own: &Hello,
) -> Result<(quinn::Connection, Hello, Promotion), Failure> {
    let (connecting, promotion) = network.isolation.accept(incoming).await?;
    let connection = connecting.await?;
    let mut guard = HelloTimeoutGuard(Some(connection.clone()));
    let result = hello::exchange(&connection, Role::Acceptor, own, &network.identity).await;
    // The exchange has ended in time, so disarm the guard.
    guard.0 = None;
    let hello = result.inspect_err(|failure| close(&connection, failure))?;
    Ok((connection, hello, promotion))
}

/// Closes the connection with a reason when the hello timeout cancels the handshake's future.
struct HelloTimeoutGuard(Option<quinn::Connection>);

impl Drop for HelloTimeoutGuard {
    fn drop(&mut self) {
        if let Some(connection) = self.0.take() {
            let reason = "no hello received in time";
            close(&connection, &Failure::refused(Reason::HelloTimeout, reason));
        }
    }
}

pub(super) async fn reload_tls_loop(network: Arc<Network>, endpoints: Vec<Endpoint>) {
    let mut ticks = interval(network.limits.files_poll);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        ticks.tick().await;
        let reading = Arc::clone(&network);
        let refreshed = spawn_blocking(move || reading.credentials.refresh()).await;
        if let Ok(Some(configs)) = refreshed {
            for endpoint in &endpoints {
                let config = server_config(Arc::clone(&configs.server), &network.limits);
                endpoint.set_server_config(Some(config));
            }
        }
        // Also without a change, because a handshake may have been under way during the last one.
        close_revoked(&network);
    }
}

fn close_revoked(network: &Network) {
    for peer in network.all_peers() {
        let links = Vec::from_iter(peer.slots().links().cloned());
        for link in links {
            if network.credentials.is_revoked(&link.connection) {
                info!(peer = %peer.name, "closing a peer connection: its certificate is revoked");
                let failure = Failure::refused(Reason::Tls, "the certificate is revoked");
                close(&link.connection, &failure);
            }
        }
    }
}
