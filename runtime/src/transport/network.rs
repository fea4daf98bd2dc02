//! State shared by the transport's tasks: the roster, and the peers' connections (*links*).

use std::fmt;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};

use quinn::{Connection, Endpoint};
use quorate_core::membership::{self, ClusterFormat, PeerId};
use quorate_core::protocol::PeerMessage;
use quorate_core::{BootstrapRecord, Confirmation, MemberIdentity, NodeId};
use quorate_util::DnsCache;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tracing::{debug, info};

use super::admission::voucher;
use super::diagnosis::PeerError;
use super::hello::{Extension, Hello, Lineage, Versions};
use super::isolation::Isolation;
use super::link::{Control, Link};
use super::options::{Limits, TransportOptions};
use super::peer::{Peer, Slots};
use super::predecessor::Predecessor;
use super::refusal::{CODE_DUPLICATE, Failure, Reason, RefusalLog};
use super::roster::Roster;
use super::tls::Credentials;
use super::unproved::Unauthenticated;
use super::{Arrival, Receiver};
use crate::identity::{self, Identity};
use crate::metrics::{DropLabel, PeerMetrics};
use crate::util::lock;

pub(super) struct Network {
    pub(super) limits: Limits,
    pub(super) identity: Arc<Identity>,
    pub(super) receiver: Arc<dyn Receiver>,
    pub(super) metrics: Arc<PeerMetrics>,
    pub(super) refusals: RefusalLog,
    pub(super) credentials: Credentials,
    pub(super) names: DnsCache,
    pub(super) handshakes: Arc<Semaphore>,
    pub(super) unauthenticated: Unauthenticated,
    pub(super) isolation: Arc<Isolation>,
    pub(super) dialing: [Option<Endpoint>; 2],
    pub(super) me: MemberIdentity,
    pub(super) run: u64,
    pub(super) cluster: OnceLock<Cluster>,
    /// This member takes no part in a bootstrap, so it admits no peer until `cluster` is set.
    pub(super) awaits_cluster: bool,
    pub(super) predecessor: Option<Predecessor>,
    pub(super) has_leader: AtomicBool,
    pub(super) committed: AtomicU64,
    /// The active cluster format, which is the lowest that peers may use.
    pub(super) format: AtomicU8,
    format_max: ClusterFormat,
    initial_token: String,
    roster: Mutex<Roster>,
    challenges: AtomicU64,
    /// `None` after shutdown.
    tasks: Mutex<Option<JoinSet<()>>>,
}

#[derive(Debug)]
pub(super) struct Cluster {
    pub(super) bootstrap: BootstrapRecord,
    pub(super) hash: u128,
    pub(super) node: NodeId,
}

impl Network {
    pub(super) fn start(
        options: TransportOptions,
        credentials: Credentials,
        dialing: [Option<Endpoint>; 2],
        identity: Arc<Identity>,
        receiver: Arc<dyn Receiver>,
        metrics: Arc<PeerMetrics>,
        isolation: Arc<Isolation>,
    ) -> Arc<Self> {
        let (me, token) = (options.me.clone(), options.token.clone());
        let peers_max = membership::Roster::PEERS_MAX;
        let roster = Roster {
            state: membership::Roster::new(me, token, &options.peers, peers_max),
            peers: Vec::new(),
        };
        let network = Arc::new(Self {
            handshakes: Arc::new(Semaphore::new(options.limits.handshakes)),
            unauthenticated: Unauthenticated::default(),
            isolation,
            limits: options.limits,
            identity,
            receiver,
            refusals: RefusalLog::new(Arc::clone(&metrics)),
            metrics,
            credentials,
            names: DnsCache::default(),
            dialing,
            me: options.me,
            run: identity::seed(),
            cluster: OnceLock::new(),
            awaits_cluster: options.peers.is_empty(),
            predecessor: options.predecessor,
            has_leader: AtomicBool::new(false),
            committed: AtomicU64::new(0),
            format: AtomicU8::new(ClusterFormat::MIN.0),
            format_max: options.format_max,
            initial_token: options.token,
            roster: Mutex::new(roster),
            challenges: AtomicU64::new(0),
            tasks: Mutex::new(Some(JoinSet::new())),
        });
        network.sync_peers(&mut network.roster());
        network
    }

    pub(super) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        if let Some(tasks) = &mut *lock(&self.tasks) {
            while tasks.try_join_next().is_some() {}
            tasks.spawn_on(task, &self.isolation.peer_thread);
        }
    }

    pub(super) fn challenge(&self) -> u64 {
        self.challenges.fetch_add(1, Ordering::Relaxed) + 1
    }

    pub(super) fn all_peers(&self) -> Vec<Arc<Peer>> {
        self.roster().peers.clone()
    }

    pub(super) fn token(&self) -> &str {
        let cluster = self.cluster.get();
        cluster.map_or(&self.initial_token, |cluster| &cluster.bootstrap.token)
    }

    pub(super) fn formats(&self) -> Versions {
        // Also while an older format is active, since this member would activate `MIN` as leader.
        let active = self.format.load(Ordering::Relaxed);
        let lowest = active.max(ClusterFormat::MIN.0);
        let highest = self.format_max.0.max(lowest);
        Versions { lowest, highest }
    }

    pub(super) fn hello(&self, to: Option<&Peer>) -> Hello {
        let secret = self.roster().state.secret();
        let cluster = self.cluster.get();
        let id = cluster.map(|cluster| PeerId::new(cluster.node, &self.me));
        // Only a member that dials this one gets the notice, so a copy elsewhere stops none.
        let predecessor = self.predecessor.as_ref().filter(|_| to.is_none());
        Hello {
            protocol: Versions::PROTOCOL,
            formats: self.formats(),
            run: self.run,
            token: self.token().to_owned(),
            cluster: cluster.map(|cluster| cluster.hash),
            sender: self.me.clone(),
            to: to.map(|peer| peer.name.clone()),
            extension: Extension {
                node: id.map(|id| id.node),
                to: to.and_then(Peer::node),
                // Proves to a peer that missed our addition that we know the cluster secret.
                voucher: secret.zip(id).map(|(secret, id)| voucher(secret, &id)),
                is_joining: self.awaits_cluster && cluster.is_none(),
            },
            lineage: cluster.map(|cluster| Lineage {
                cluster_id: cluster.bootstrap.cluster_id(),
                replaces: predecessor.map(Predecessor::cluster_id),
            }),
            committed: Some(quorate_core::Index(self.committed.load(Ordering::Relaxed))),
            standing: cluster.and(predecessor).and_then(|it| it.standing(self)),
        }
    }

    pub(super) fn link_to(&self, to: NodeId) -> Option<Arc<Link>> {
        self.roster().get(to)?.member()
    }

    pub(super) fn send(&self, to: NodeId, message: PeerMessage) {
        let Some(peer) = self.roster().get(to) else {
            return self.count_drop("send", "unknown");
        };
        match peer.member() {
            Some(link) => link.send(message),
            None => {
                peer.counts.send_failures.inc();
                self.count_drop("send", "unconnected");
            }
        }
    }

    pub(super) fn confirm(&self, to: &str, confirmation: &Confirmation) {
        let Some(peer) = self
            .roster()
            .find(|peer| peer.is_listed() && peer.name == to)
        else {
            return self.count_drop("control", "unknown");
        };
        for link in peer.slots().links() {
            link.control(Control::Confirm(confirmation.clone()));
        }
    }

    /// Makes an authenticated connection the one to `peer`, unless an existing one is preferred.
    pub(super) fn register(
        self: &Arc<Self>,
        connection: Connection,
        peer: Arc<Peer>,
        hello: &Hello,
        own: &Hello,
        challenge: u64,
        dialed: bool,
    ) -> Result<Arc<Link>, Failure> {
        let link = Link::new(self, &peer, connection, hello, challenge, dialed);
        let link = Arc::new(link);
        // Hold the roster's lock throughout, so that neither initialization nor a membership change
        // can come between these checks and the registration.
        let roster = self.roster();
        if !roster.state.is_current(peer.handle) {
            return Err(Failure::Lost("the membership changed".to_owned()));
        }
        self.check_cluster(&roster, hello.cluster)?;
        let may_be_member = self.may_be_member(&link);
        let mut slots = peer.slots();
        let slot = if may_be_member {
            &mut slots.member
        } else {
            &mut slots.unknown
        };
        if slot
            .as_ref()
            .is_some_and(|old| !self.should_replace(&link, old))
        {
            return Err(Failure::Duplicate);
        }
        if let Some(old) = slot.replace(Arc::clone(&link)) {
            old.connection
                .close(CODE_DUPLICATE, b"duplicate connection");
            if may_be_member {
                // Messages in transit on the old connection are lost.
                self.unreachable(&peer);
            }
        }
        // If this member was initialized after it sent its hello, tell the peer its cluster.
        if let (None, Some(cluster)) = (own.cluster, self.cluster.get()) {
            let cluster = cluster.hash;
            link.control(Control::Initialized { cluster });
        }
        link.share_secret(roster.state.secret());
        self.announce(&link);
        drop((slots, roster));

        self.publish_connected();
        let (disk, address) = (link.disk, link.connection.remote_address());
        if may_be_member {
            // Scripts written for etcd wait for this phrase.
            let etcd_event = "established TCP streaming connection with remote peer";
            info!(peer = %peer.name, %disk, %address, dialed, etcd_event, "peer connected");
        } else {
            debug!(peer = %peer.name, %disk, %address, dialed, "unknown peer connected");
        }
        Ok(link)
    }

    /// Whether `link` is a member's connection, or may turn out to be one. Before bootstrap, that
    /// is any connection with the right name.
    pub(super) fn may_be_member(&self, link: &Link) -> bool {
        self.cluster.get().is_none() || link.node().is_some()
    }

    pub(super) fn announce(&self, link: &Link) {
        if let Some(peer) = link.node() {
            self.receiver.receive(Arrival::Connected {
                peer,
                disk: link.disk,
                format_max: link.format_max,
            });
        }
    }

    pub(super) fn unregister(&self, link: &Arc<Link>, failure: &Failure) {
        let peer = &link.peer;
        // Trust a report of this member's removal only from an authenticated member.
        if matches!(failure, Failure::RefusedByPeer(refusal) if refusal.reason == Reason::Removed)
            && self.member(link).is_some()
        {
            self.receiver.receive(Arrival::Removed);
        }
        let is_this_link = |slot: &Option<Arc<Link>>| {
            let slot = slot.as_ref();
            slot.is_some_and(|held| Arc::ptr_eq(held, link))
        };
        let was_member = {
            let mut slots = peer.slots();
            let was_member = is_this_link(&slots.member);
            if was_member {
                slots.member = None;
                slots.error = Some(PeerError::of(failure));
            } else if is_this_link(&slots.unknown) {
                slots.unknown = None;
            } else {
                debug!(peer = %peer.name, "replaced connection closed");
                return;
            }
            was_member
        };
        if was_member {
            info!(peer = %peer.name, %failure, "peer disconnected");
        } else {
            debug!(peer = %peer.name, %failure, "unknown peer disconnected");
        }
        self.publish_connected();
        // A duplicate is being replaced by the preferred connection, so the peer is still
        // reachable.
        if was_member && *failure != Failure::Duplicate {
            peer.counts.disconnected.inc();
            self.unreachable(peer);
        }
        peer.lost.notify_one();
    }

    pub(super) fn unreachable(&self, peer: &Peer) {
        if let Some(peer) = peer.node() {
            self.receiver.receive(Arrival::Unreachable { peer });
        }
    }

    /// The member at the other end, once both sides are initialized in the same cluster.
    pub(super) fn member(&self, link: &Link) -> Option<NodeId> {
        let hash = self.cluster.get()?.hash;
        if link.cluster.get() != Some(&hash) {
            return None;
        }
        link.node()
    }

    /// Aborts all tasks and drops all connections, which hold references back to this `Network` and
    /// would keep it alive.
    pub(super) fn shut_down(&self) {
        let tasks = lock(&self.tasks).take();
        drop(tasks);
        for peer in self.all_peers() {
            *peer.slots() = Slots::default();
        }
        self.publish_connected();
    }

    pub(super) fn count_drop(&self, queue: &'static str, reason: &'static str) {
        let label = DropLabel { queue, reason };
        self.metrics.dropped.get_or_create(&label).inc();
    }

    /// Whether `new` replaces `old`, a connection to the same peer. If both members dialed at once,
    /// they must make the same choice, so the one dialed from the lower disk ID stays. Otherwise
    /// the newer one stays, because the peer has restarted, has another disk or gave up the old
    /// one.
    fn should_replace(&self, new: &Link, old: &Link) -> bool {
        let is_same_peer = new.disk == old.disk && new.run == old.run;
        let is_alive = old.connection.close_reason().is_none();
        if is_same_peer && is_alive && new.dialed != old.dialed {
            // With disk IDs 3 here and 7 there, both sides keep the one that this member dialed.
            return new.dialed == (self.me.disk < new.disk);
        }
        // `challenge` numbers the handshakes, so the higher one is newer.
        new.challenge > old.challenge || !is_alive
    }

    pub(super) fn publish_connected(&self) {
        let roster = self.roster();
        for peer in &roster.peers {
            // A member and its replacement may briefly share a name, and so this gauge.
            let connected =
                roster.find(|other| other.name == peer.name && other.member().is_some());
            peer.counts.connected.set(connected.is_some().into());
        }
    }

    pub(super) fn roster(&self) -> MutexGuard<'_, Roster> {
        lock(&self.roster)
    }
}

impl fmt::Debug for Network {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Network({})", self.me.name)
    }
}
