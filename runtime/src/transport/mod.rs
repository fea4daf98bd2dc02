//! The peer transport: one QUIC connection per pair of members.
//!
//! - TLS admits a host. The hello, signed with the identity key over the TLS exporter, identifies
//!   the member.
//! - Both members dial. Of two simultaneous connections, the one dialed from the lower disk ID
//!   stays. A restarted peer replaces its old connection.
//! - Raft messages pass only between members of one cluster whose disk IDs and keys are known.
//!   Other peers can only bootstrap or ask to join. The cluster token is no secret: it separates
//!   clusters that meet by mistake.
//! - An incoming connection runs on a thread of its own until it has proved to be a member's.
//! - Nothing waits for a peer: send queues are bounded and drop the newest message, readers apply
//!   backpressure, and each connection has its own tasks. No received byte can cause a panic.

mod admission;
mod congestion;
mod diagnosis;
mod dial;
mod endpoint;
mod hello;
mod isolation;
mod join;
mod link;
mod network;
mod options;
mod peer;
mod port_watch;
mod predecessor;
pub(crate) mod probe;
mod query;
mod queue;
mod refusal;
mod rehearsal;
mod rendezvous;
mod roster;
mod socket;
mod starting;
#[cfg(test)]
mod tests;
mod tls;
mod unproved;

use std::collections::BTreeMap;
use std::net::{SocketAddr, UdpSocket};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use quinn::{Endpoint, RecvStream, SendStream};
use quorate_core::membership::{ClusterFormat, PeerDirectory};
use quorate_core::protocol::PeerMessage;
use quorate_core::{BootstrapRecord, Confirmation, DiskId, MemberIdentity, NodeId, hash_check};
use quorate_storage::replaced::Successor;
use tokio::runtime::Handle;
use tokio::sync::{OwnedSemaphorePermit, oneshot};
use tokio::time::{sleep, timeout};
use tracing::warn;

use crate::error::StartError;
use crate::identity::Identity;
use crate::metrics::PeerMetrics;
use crate::times::timeline::Timeline;
use crate::util::lock;
use crate::util::runtime_thread::RuntimeThread;
pub use diagnosis::{PeerError, PeerErrorKind};
use isolation::Isolation;
pub(crate) use join::JoinReply;
use network::Network;
pub(crate) use options::TransportOptions;
pub use options::{PeerTls, PeerTlsOptions};
pub(crate) use predecessor::Predecessor;
pub(crate) use query::QUERY_TIMEOUT;
pub use query::{MemberQuery, MemberQueryError};
use refusal::CODE_SHUTDOWN;
pub use rendezvous::{PeerPhase, Rendezvous, RendezvousDialer, Transfer};
pub(crate) use socket::listen;
pub(crate) use starting::StartingPort;
use tls::Credentials;

/// How long to wait, per endpoint, for peers to receive the connection close.
const CLOSE_TIMEOUT: Duration = Duration::from_millis(500);

pub(crate) trait Receiver: Send + Sync + 'static {
    /// Must not block.
    fn receive(&self, arrival: Arrival);
}

/// A queued message's share of its peer's receive budget. Drop it once the driver has processed it.
pub(crate) type Permit = OwnedSemaphorePermit;

#[derive(Debug)]
pub(crate) enum Arrival {
    Message {
        from: NodeId,
        message: PeerMessage,
        permit: Permit,
    },
    Handshake {
        challenge: u64,
        initial_member: MemberIdentity,
    },
    Confirmation {
        from: String,
        disk: DiskId,
        confirmation: Confirmation,
        permit: Permit,
    },
    Hashes {
        from: NodeId,
        message: hash_check::Message,
        permit: Permit,
    },
    Times {
        from: NodeId,
        timeline: Timeline,
        permit: Permit,
    },
    Snapshot {
        from: NodeId,
        read: RecvStream,
        write: SendStream,
    },
    Query(MemberQuery),
    /// A member was authenticated. Precedes the messages of that connection.
    Connected {
        peer: NodeId,
        disk: DiskId,
        format_max: ClusterFormat,
    },
    /// The shortest round trip on the connection to a member. Sent periodically.
    RoundTrip {
        peer: NodeId,
        time: Duration,
    },
    /// A member's TCP port has closed, although its QUIC connection is open.
    Gone {
        peer: NodeId,
    },
    Removed,
    Replaced(Successor),
    Join {
        joiner: MemberIdentity,
        reply: oneshot::Sender<JoinReply>,
    },
    JoinReply {
        url: String,
        reply: JoinReply,
    },
    /// Sent once for each lost connection to a member and each failed dial.
    Unreachable {
        peer: NodeId,
    },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Lane {
    Priority,
    Raft,
    /// A stream of its own, because it may be large.
    Forward,
}

fn lane(message: &PeerMessage) -> Lane {
    if message.is_control() {
        Lane::Priority
    } else if message.is_forwarded_write() {
        Lane::Forward
    } else {
        Lane::Raft
    }
}

/// A member's peer transport. Dropping it closes its connections without waiting for peers.
#[derive(Debug)]
pub(crate) struct Transport {
    network: Arc<Network>,
    endpoints: Vec<Endpoint>,
    handshake_thread: RuntimeThread,
}

impl Transport {
    /// Starts listening and dialing peers. `runtime` serves the connections to members, and must
    /// have timers and I/O enabled. Blocks while it reads the TLS files.
    pub(crate) fn start(
        sockets: Vec<UdpSocket>,
        options: TransportOptions,
        identity: Arc<Identity>,
        receiver: Arc<dyn Receiver>,
        metrics: Arc<PeerMetrics>,
        runtime: Handle,
    ) -> Result<Self, StartError> {
        let credentials = Credentials::load(options.tls.clone(), options.tls_options.clone());
        let credentials = credentials.map_err(|what| StartError::PeerTls { what })?;
        warn_if_peers_unverified(&options);
        socket::report_small_buffer(&sockets);
        let configs = credentials.configs();
        let handshake_thread = RuntimeThread::start("quorate-accept").map_err(|error| {
            let what = format!("cannot start a thread for handshakes: {error}");
            StartError::PeerTls { what }
        })?;
        let isolation = Isolation::start(runtime.clone(), handshake_thread.handle().clone());
        let entered = runtime.enter();
        let endpoints = endpoint::listening(sockets, &configs.server, &options.limits, &isolation)?;
        let dialing = endpoint::dialing();
        let network = Network::start(
            options,
            credentials,
            dialing,
            identity,
            receiver,
            metrics,
            isolation,
        );
        drop(entered);
        let transport = Self {
            network,
            endpoints,
            handshake_thread,
        };
        transport.spawn_all();
        Ok(transport)
    }

    /// Queues a message without blocking. If the peer is not connected or the queue is full, the
    /// message is dropped and counted.
    pub(crate) fn send(&self, to: NodeId, message: impl Into<PeerMessage>) {
        self.network.send(to, message.into());
    }

    /// Queues a bootstrap confirmation on every connection to the peer named `to`, without
    /// blocking. It may be lost.
    pub(crate) fn confirm(&self, to: String, confirmation: Confirmation) {
        self.network.confirm(&to, &confirmation);
    }

    pub(crate) fn is_connected(&self, node: NodeId) -> bool {
        self.network.link_to(node).is_some()
    }

    /// Queues a message of the hash check, or drops it if the member is not connected.
    pub(crate) fn send_hashes(&self, to: NodeId, message: hash_check::Message) {
        if let Some(link) = self.network.link_to(to) {
            link.control(link::Control::Hashes(message));
        }
    }

    /// Queues a timeline. Returns `false` if the member is not connected.
    pub(crate) fn send_times(&self, to: NodeId, timeline: Timeline) -> bool {
        let Some(link) = self.network.link_to(to) else {
            return false;
        };
        link.control(link::Control::Times(timeline));
        true
    }

    /// Sends a query from the peer thread, and passes on the response unless it is overdue.
    pub(crate) fn query(&self, to: NodeId, MemberQuery { request, reply }: MemberQuery) {
        let link = self.network.link_to(to);
        self.network.spawn(async move {
            let response = match link {
                Some(link) => timeout(QUERY_TIMEOUT, query::send(&link, &request)).await,
                None => Ok(Err(MemberQueryError::NotConnected)),
            };
            let _ = reply.send(response.unwrap_or(Err(MemberQueryError::TimedOut)));
        });
    }

    /// Makes this member `node` of the cluster `bootstrap`, so that it exchanges messages with
    /// `peers`. Only the first call has an effect.
    pub(crate) fn initialize(
        &self,
        bootstrap: &BootstrapRecord,
        node: NodeId,
        peers: &BTreeMap<NodeId, MemberIdentity>,
    ) {
        self.network.initialize(bootstrap, node, peers);
    }

    /// Dials new members, follows changed URLs, and disconnects removed members.
    pub(crate) fn update(&self, directory: &PeerDirectory) {
        self.network.update(directory);
    }

    pub(crate) fn set_state(&self, format: ClusterFormat, has_leader: bool) {
        self.network.format.store(format.0, Ordering::Relaxed);
        self.network.has_leader.store(has_leader, Ordering::Relaxed);
    }

    /// Sets the commit index that hellos report, so that a member which lacks it is not forced.
    pub(crate) fn set_committed(&self, index: quorate_core::Index) {
        self.network.committed.store(index.0, Ordering::Relaxed);
    }

    pub(crate) fn request_join(&self, url: String, delay: Duration) {
        let network = Arc::clone(&self.network);
        self.network.spawn(async move {
            sleep(delay).await;
            let reply = join::request(&network, &url).await;
            network.receiver.receive(Arrival::JoinReply { url, reply });
        });
    }

    /// The round-trip time to a member, or why it is not connected. `None` before the first dial
    /// has ended.
    pub(crate) fn reachability(&self, node: NodeId) -> Option<Result<Duration, PeerError>> {
        let peer = self.network.roster().get(node)?;
        let slots = peer.slots();
        match &slots.member {
            Some(link) => Some(Ok(link.connection.rtt())),
            None => slots.error.clone().map(Err),
        }
    }

    /// Why a connected member could not be dialed again.
    pub(crate) fn rehearsal_error(&self, node: NodeId) -> Option<PeerError> {
        lock(&self.network.link_to(node)?.rehearsal_error).clone()
    }

    pub(crate) fn snapshot_streams(&self, to: NodeId) -> SnapshotStreams {
        SnapshotStreams {
            network: Arc::clone(&self.network),
            to,
        }
    }

    pub(crate) fn local_addresses(&self) -> Vec<SocketAddr> {
        let addresses = self.endpoints.iter().map(Endpoint::local_addr);
        addresses.filter_map(Result::ok).collect()
    }

    /// Closes all connections and waits briefly for peers to be notified. Drops unsent messages.
    pub(crate) async fn close(self) {
        self.end();
        for endpoint in self.all_endpoints() {
            // The timeout matters only for unresponsive peers; the others see the close at once.
            let _ = timeout(CLOSE_TIMEOUT, endpoint.wait_idle()).await;
        }
    }

    fn spawn_all(&self) {
        let (network, thread) = (&self.network, self.handshake_thread.handle());
        for endpoint in &self.endpoints {
            thread.spawn(endpoint::accept_loop(Arc::clone(network), endpoint.clone()));
        }
        for member in network.predecessor.iter().flat_map(Predecessor::members) {
            network.spawn(predecessor::watch(Arc::clone(network), member.clone()));
        }
        if network.credentials.are_files() {
            thread.spawn(endpoint::reload_tls_loop(
                Arc::clone(network),
                self.endpoints.clone(),
            ));
        }
    }

    fn end(&self) {
        // Close before stopping the tasks, because a peer sees only the first close reason.
        for endpoint in self.all_endpoints() {
            endpoint.close(CODE_SHUTDOWN, b"member is stopping");
        }
        self.network.shut_down();
    }

    fn all_endpoints(&self) -> impl Iterator<Item = &Endpoint> {
        let dialing = self.network.dialing.iter().flatten();
        self.endpoints.iter().chain(dialing)
    }
}

impl Drop for Transport {
    fn drop(&mut self) {
        self.end();
        // The handshake thread must stop before the peer thread, whose timers it uses.
        self.handshake_thread.stop();
    }
}

/// Warns about unverified certificates on a non-loopback address. Identity keys authenticate known
/// members, but any host that reaches the port can claim to be one that has not started yet.
fn warn_if_peers_unverified(options: &TransportOptions) {
    let is_open = options.listen.iter().any(|at| !at.ip().is_loopback());
    if options.tls == PeerTls::SelfMade && is_open {
        warn!(
            "peer certificates are not verified: until a member first starts, any host that \
             reaches the peer port can take its place; set --peer-cert-file and \
             --peer-trusted-ca-file"
        );
    }
}

pub(crate) struct SnapshotStreams {
    network: Arc<Network>,
    to: NodeId,
}

impl SnapshotStreams {
    pub(crate) async fn open_stream(&self) -> Result<(RecvStream, SendStream), String> {
        let link = self.network.link_to(self.to);
        link.ok_or("peer is not connected")?.open_snapshot().await
    }
}
