//! The peer transport: one QUIC connection per pair of members.
//!
//! - TLS admits a host. The hello, signed with the identity key over the TLS exporter, identifies
//!   the member.
//! - Both members dial. Of two simultaneous connections, the one dialed from the lower disk ID
//!   stays. A restarted peer replaces its old connection.
//! - Raft messages pass only between members of one cluster whose disk IDs and keys are known.
//!   Other peers can only bootstrap or ask to join. The cluster token is no secret: it separates
//!   clusters that meet by mistake.
//! - Nothing waits for a peer: send queues are bounded and drop the newest message, readers apply
//!   backpressure, and each connection has its own tasks. No received byte can cause a panic.

mod admission;
mod diagnosis;
mod dial;
mod endpoint;
mod hello;
mod join;
mod link;
mod network;
mod options;
mod peer;
mod queue;
mod refusal;
mod roster;
mod socket;
#[cfg(test)]
mod tests;
mod tls;

use std::collections::BTreeMap;
use std::net::{SocketAddr, UdpSocket};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use quinn::{Endpoint, RecvStream, SendStream};
use quorate_core::membership::{ClusterFormat, PeerDirectory};
use quorate_core::protocol::PeerMessage;
use quorate_core::{BirthRecord, Confirmation, DiskId, Founder, NodeId};
use tokio::runtime::Handle;
use tokio::sync::{OwnedSemaphorePermit, oneshot};
use tokio::time::{sleep, timeout};
use tracing::warn;

use crate::error::StartError;
use crate::identity::Identity;
use crate::metrics::PeerMetrics;
pub use diagnosis::{PeerError, PeerErrorKind};
pub(crate) use join::JoinReply;
use network::Network;
pub(crate) use options::TransportOptions;
pub use options::{PeerTls, PeerTlsOptions};
use refusal::CODE_BYE;
use tls::Credentials;

/// How long the peers of one socket may take to hear goodbye.
const GOODBYE_MAX: Duration = Duration::from_millis(500);

/// Takes what arrives: the driver's side.
pub(crate) trait Receiver: Send + Sync + 'static {
    /// Takes one arrival. Never blocks.
    fn receive(&self, arrival: Arrival);
}

/// Room taken by a message that waits for the driver. Drop it once the driver has the message.
pub(crate) type Permit = OwnedSemaphorePermit;

/// What the transport tells.
#[derive(Debug)]
pub(crate) enum Arrival {
    /// From a member of the cluster this one is born into.
    Message {
        /// Who.
        from: NodeId,
        /// What.
        message: PeerMessage,
        /// Held until the driver has taken the message in.
        permit: Permit,
    },
    /// A peer proved who it is, in answer to a challenge of this process.
    Handshake {
        /// Numbers rise in the order in which the challenges were made.
        challenge: u64,
        /// Who it is.
        founder: Founder,
    },
    /// A peer confirms a record, or asks to confirm one.
    Confirmation {
        /// What it is called.
        from: String,
        /// The disk it has proved to be.
        disk: DiskId,
        /// What it says.
        confirmation: Confirmation,
        /// As of a message.
        permit: Permit,
    },
    /// A member has a snapshot to send.
    Snapshot {
        /// Who.
        from: NodeId,
        /// What it says.
        read: RecvStream,
        /// What it is told.
        write: SendStream,
    },
    /// A member was authenticated. Precedes the messages of that connection.
    Connected {
        peer: NodeId,
        disk: DiskId,
        format_max: ClusterFormat,
    },
    /// A member reports that this one was removed from the cluster.
    Removed,
    /// A new member asks to claim the ID that was added for its peer URLs.
    Join {
        joiner: Founder,
        reply: oneshot::Sender<JoinReply>,
    },
    /// The result of [`Transport::request_join`].
    JoinReply { url: String, reply: JoinReply },
    /// A connection with a member broke, or a dial failed: once for each time.
    Unreachable {
        /// Who.
        peer: NodeId,
    },
}

/// The stream that a message travels on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Lane {
    /// Small messages that may overtake appends.
    Priority,
    /// Appends, in order.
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

/// The transport of one member. Dropped, it closes its connections without waiting for anything.
#[derive(Debug)]
pub(crate) struct Transport {
    network: Arc<Network>,
    endpoints: Vec<Endpoint>,
}

impl Transport {
    /// Listens, and dials the others from now on. `runtime` is a tokio runtime with time and I/O.
    /// Blocks on the TLS files.
    ///
    /// # Errors
    /// `Listen` and `PeerTls`: the operator acts.
    pub(crate) fn start(
        options: TransportOptions,
        identity: Arc<Identity>,
        receiver: Arc<dyn Receiver>,
        metrics: Arc<PeerMetrics>,
        runtime: Handle,
    ) -> Result<Self, StartError> {
        let sockets = socket::listen(&options.listen)?;
        Self::start_on(sockets, options, identity, receiver, metrics, runtime)
    }

    /// As [`Transport::start`], on sockets that are open.
    fn start_on(
        sockets: Vec<UdpSocket>,
        options: TransportOptions,
        identity: Arc<Identity>,
        receiver: Arc<dyn Receiver>,
        metrics: Arc<PeerMetrics>,
        runtime: Handle,
    ) -> Result<Self, StartError> {
        let credentials = Credentials::load(options.tls.clone(), options.tls_options.clone());
        let credentials = credentials.map_err(|what| StartError::PeerTls { what })?;
        warn_of_open_network(&options);
        let sides = credentials.sides();
        let entered = runtime.enter();
        let endpoints = endpoint::listening(sockets, &sides.server, &options.limits)?;
        let dialing = endpoint::dialing();
        let network = Network::start(options, credentials, dialing, identity, receiver, metrics);
        drop(entered);
        let transport = Self { network, endpoints };
        transport.spawn_all();
        Ok(transport)
    }

    /// Queues a message. Never blocks; where there is no connection, or the queue is full, it is
    /// dropped and counted.
    pub(crate) fn send(&self, to: NodeId, message: impl Into<PeerMessage>) {
        self.network.send(to, message.into());
    }

    /// Queues a confirmation for every connection of the peer called `to`. Never blocks; may be
    /// lost.
    pub(crate) fn confirm(&self, to: String, confirmation: Confirmation) {
        self.network.confirm(&to, &confirmation);
    }

    /// Makes this member `node` of the cluster `birth`, so that it exchanges messages with `peers`.
    /// Only the first call has an effect.
    pub(crate) fn initialize(
        &self,
        birth: &BirthRecord,
        node: NodeId,
        peers: &BTreeMap<NodeId, Founder>,
    ) {
        self.network.initialize(birth, node, peers);
    }

    /// Dials new members, follows changed URLs, and disconnects removed members.
    pub(crate) fn update(&self, directory: &PeerDirectory) {
        self.network.update(directory);
    }

    /// Sets the state that decides which new connections are admitted.
    pub(crate) fn set_state(&self, format: ClusterFormat, has_leader: bool) {
        self.network.format.store(format.0, Ordering::Relaxed);
        self.network.has_leader.store(has_leader, Ordering::Relaxed);
    }

    /// Sends a join request to `url`. An [`Arrival::JoinReply`] follows.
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

    /// The way on which a snapshot goes to a member.
    pub(crate) fn snapshot_streams(&self, to: NodeId) -> SnapshotStreams {
        SnapshotStreams {
            network: Arc::clone(&self.network),
            to,
        }
    }

    /// Where peers are heard.
    pub(crate) fn local_addresses(&self) -> Vec<SocketAddr> {
        let addresses = self.endpoints.iter().map(Endpoint::local_addr);
        addresses.filter_map(Result::ok).collect()
    }

    /// Says goodbye to all peers and ends. What still waits to be sent is dropped.
    pub(crate) async fn close(self) {
        self.end();
        for endpoint in self.all_endpoints() {
            // A peer that does not answer has a while to; the others know at once.
            let _ = timeout(GOODBYE_MAX, endpoint.wait_idle()).await;
        }
    }

    fn spawn_all(&self) {
        let network = &self.network;
        for endpoint in &self.endpoints {
            network.spawn(endpoint::accept_loop(Arc::clone(network), endpoint.clone()));
        }
        if network.credentials.are_files() {
            network.spawn(endpoint::reload_tls_loop(
                Arc::clone(network),
                self.endpoints.clone(),
            ));
        }
    }

    fn end(&self) {
        // Before the tasks: the first reason of a connection's end is the one that is told.
        for endpoint in self.all_endpoints() {
            endpoint.close(CODE_BYE, b"member is stopping");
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
    }
}

/// Identity keys prove who speaks, but whoever reaches the port may listen to a founding cluster.
fn warn_of_open_network(options: &TransportOptions) {
    let is_open = options.listen.iter().any(|at| !at.ip().is_loopback());
    if options.tls == PeerTls::SelfMade && is_open {
        warn!(
            "peer certificates are not verified: until a member first starts, any host that \
             reaches the peer port can take its place; set --peer-cert-file and \
             --peer-trusted-ca-file"
        );
    }
}

/// The way on which a snapshot goes to a member: whatever connection there is when it is opened.
pub(crate) struct SnapshotStreams {
    network: Arc<Network>,
    to: NodeId,
}

impl SnapshotStreams {
    /// Opens a stream on the current connection.
    pub(crate) async fn open_stream(&self) -> Result<(RecvStream, SendStream), String> {
        let link = self.network.link_to(self.to);
        link.ok_or("peer is not connected")?.open_snapshot().await
    }
}
