//! This member's view of the cluster: its peers, their formats, and whether it has been removed.

use alloc::collections::BTreeMap;
use alloc::sync::Arc;

use super::{Output, Replica};
use crate::ids::{DiskId, NodeId, Term};
use crate::membership::{
    BootstrapRecord, ClusterFormat, ClusterOptions, JoinTicket, MemberProgress, Membership,
    MembershipError, MembershipMessage, PeerDirectory,
};
use crate::protocol::RequestError;
use crate::raft::{Message, MessageBody};
use crate::time::Instant;

/// Peers outside the known membership are ignored once this many peers have connected.
const CONNECTED_PEERS_MAX: usize = 4096;

#[derive(Clone, Debug)]
pub(super) struct ClusterView {
    pub(super) bootstrap: BootstrapRecord,
    pub(super) options: ClusterOptions,
    /// The applied membership, or that of the join ticket while it is newer.
    committed: Arc<Membership>,
    directory: Arc<PeerDirectory>,
    /// The highest cluster format that each peer offered in its latest handshake.
    formats: BTreeMap<NodeId, ClusterFormat>,
    is_removed: bool,
    next_query: Instant,
}

impl ClusterView {
    pub(super) fn new(
        bootstrap: BootstrapRecord,
        mut options: ClusterOptions,
        applied: Arc<Membership>,
        next_query: Instant,
    ) -> Self {
        options.format_max = options.format_max.min(ClusterFormat::MAX);
        let ticket = options.ticket.take();
        Self {
            bootstrap,
            options,
            committed: ticket.map_or(applied, |ticket| ticket.membership),
            directory: Arc::default(),
            formats: BTreeMap::new(),
            is_removed: false,
            next_query,
        }
    }
}

impl Replica {
    /// The latest membership that this member knows to be committed.
    #[must_use]
    pub const fn membership(&self) -> &Arc<Membership> {
        &self.cluster.committed
    }

    /// The peers for the transport. The `Arc` is replaced only when its content changes.
    #[must_use]
    pub const fn peer_directory(&self) -> &Arc<PeerDirectory> {
        &self.cluster.directory
    }

    /// The format that the data directory must be marked with before the driver performs an
    /// [`Output::Persist`] or [`Output::Checkpoint`].
    #[must_use]
    pub fn required_format(&self) -> ClusterFormat {
        self.raft
            .membership()
            .format()
            .max(self.membership().format())
    }

    /// The join ticket for `node`, once this member has applied the claim that binds that ID to a
    /// data directory.
    #[must_use]
    pub fn join_ticket(&self, node: NodeId) -> Option<JoinTicket> {
        self.membership().identity(node).map(|_| JoinTicket {
            bootstrap: self.cluster.bootstrap.clone(),
            node,
            membership: self.membership().clone(),
        })
    }

    pub(super) fn on_peer_connected(
        &mut self,
        peer: NodeId,
        disk: DiskId,
        format_max: ClusterFormat,
    ) {
        // Accept the peer's disk ID unless its member ID is known to be bound to one. A learner's
        // binding in a follower's log does not count: it may be uncommitted and since overwritten.
        let is_bound = self.membership().identity(peer).is_some()
            || self.raft.disk_of(peer).is_some()
                && (self.raft.is_leader() || self.raft.configuration().is_voter(peer));
        if !is_bound && self.cluster.formats.len() < CONNECTED_PEERS_MAX {
            self.raft.learn_disk(peer, disk);
        }
        if self.raft.disk_of(peer) == Some(disk) {
            self.cluster.formats.insert(peer, format_max);
            // The peer may have restarted on an old copy of its data. Tell it what it once had on
            // disk before it gets any entry or vote request.
            if let Some(reminder) = self.raft.reminder(peer) {
                self.send_notice(peer, MembershipMessage::Reminder(reminder));
            }
        }
    }

    /// The highest cluster format that `peer` offered in its latest handshake.
    #[must_use]
    pub fn peer_format(&self, peer: NodeId) -> Option<ClusterFormat> {
        self.cluster.formats.get(&peer).copied()
    }

    /// Whether this member's removal is committed. The driver should then shut it down.
    #[must_use]
    pub const fn is_removed(&self) -> bool {
        self.cluster.is_removed
    }

    pub(super) fn on_removal_notice(&mut self, now: Instant) {
        self.cluster.is_removed = true;
        self.complete_changes(now);
    }

    /// The replication state of each started peer. Empty unless this member leads.
    #[must_use]
    pub fn member_progress(&self, now: Instant) -> BTreeMap<NodeId, MemberProgress> {
        let members = self.raft.configuration().members();
        members
            .filter_map(|id| Some((id, self.raft.member_progress(now, id)?)))
            .collect()
    }

    /// Whether writes are refused because too many voters' disks are full.
    #[must_use]
    pub fn is_quorum_full(&self) -> bool {
        self.raft.is_quorum_full()
    }

    pub(super) fn start_transfer(&mut self, now: Instant, to: NodeId) -> Result<(), RequestError> {
        if !self.raft.is_leader() {
            let leader = self.raft.leader();
            return Err(RequestError::NotLeader { leader });
        }
        if self.raft.is_handing_over() {
            return Err(RequestError::Busy);
        }
        let error = if !self.raft.configuration().contains(to) {
            MembershipError::NotFound(to)
        } else if !self.raft.configuration().voters.contains(&to) {
            MembershipError::NotAVoter(to)
        } else if to != self.raft.id() && !self.raft.could_lead(now, to) {
            MembershipError::Unavailable(to)
        } else {
            self.raft.transfer(now, to);
            return Ok(());
        };
        Err(error.into_request_error(self.header(now)))
    }

    pub(super) fn on_message(&mut self, now: Instant, from: NodeId, message: Message) {
        self.observe_peer(now, from, &message.body);
        let is_from_removed = self.membership().is_removed(from);
        if !is_from_removed && !matches!(message.body, MessageBody::Membership(_)) {
            let before = self.raft.membership().clone();
            self.raft.receive(now, from, message);
            if !Arc::ptr_eq(&before, self.raft.membership()) {
                self.update_directory();
            }
            return self.announce_priority(now);
        }
        if let Err(fault) = self.raft.admit(from, &message) {
            return self.outbox.push_back(Output::Fault { peer: from, fault });
        }
        if message.body == MessageBody::Membership(MembershipMessage::Removed) {
            self.on_removal_notice(now);
        } else if is_from_removed {
            self.send_notice(from, MembershipMessage::Removed);
        } else if let MessageBody::Membership(MembershipMessage::Reminder(it)) = message.body {
            self.raft.on_reminder(now, from, it);
        } else if let MessageBody::Membership(body) = message.body
            && message.term == self.raft.hard_state().term
        {
            match body {
                MembershipMessage::Request {
                    token,
                    since,
                    change,
                } => self.enqueue_change(now, from, token, since, change),
                MembershipMessage::Refused { token, error } => {
                    self.on_change_refused(now, token, error);
                }
                MembershipMessage::Synced { through } => self.raft.on_leader_synced(from, through),
                MembershipMessage::Priority { priority } => {
                    let own = self.policy.leader_priority;
                    self.raft.on_priority(now, from, priority, own);
                }
                MembershipMessage::NeedsSnapshot { applied } => {
                    self.on_snapshot_request(now, from, applied);
                }
                MembershipMessage::Query
                | MembershipMessage::Removed
                | MembershipMessage::Reminder(_) => {}
            }
        }
    }

    /// Adopts the store's membership, at startup and after an entry or a snapshot has changed it.
    pub(super) fn on_membership_applied(&mut self, now: Instant) {
        let applied = Membership::applied(&self.cluster.bootstrap, &self.store);
        if applied.version() >= self.membership().version() {
            self.cluster.committed = applied;
        }
        for &peer in self.cluster.directory.clone().peers.keys() {
            if self.membership().is_removed(peer) {
                self.send_notice(peer, MembershipMessage::Removed);
            }
        }
        self.cluster.is_removed |= self.membership().is_removed(self.raft.id());
        self.update_directory();
        self.complete_changes(now);
    }

    pub(super) fn update_directory(&mut self) {
        let committed = self.membership();
        let unapplied = self.raft.unapplied_memberships();
        let later = unapplied.filter(|membership| membership.version() >= committed.version());
        let directory = PeerDirectory::new(self.raft.id(), committed, later);
        if directory != *self.cluster.directory {
            self.cluster.directory = Arc::new(directory);
        }
    }

    /// When to ask peers whether this member was removed. A voter need not ask: peers send the same
    /// reply to its vote requests.
    pub(super) fn removal_query_deadline(&self) -> Option<Instant> {
        let must_query =
            self.raft.leader().is_none() && !self.raft.is_promotable() && !self.stopping;
        must_query.then_some(self.cluster.next_query)
    }

    /// Asks all peers whether this member was removed, if that is due. Returns whether it asked.
    pub(super) fn query_removal(&mut self, now: Instant) -> bool {
        if self.removal_query_deadline().is_none_or(|due| due > now) {
            return false;
        }
        self.cluster.next_query = now + self.config.election_timeout;
        for &peer in self.cluster.directory.clone().peers.keys() {
            self.send_notice(peer, MembershipMessage::Query);
        }
        true
    }

    /// Sends a message that is independent of terms, so it need not wait for the disk.
    fn send_notice(&mut self, to: NodeId, notice: MembershipMessage) {
        if self.raft.disk_of(to).is_some() {
            let mut message = self.raft.message_to(to, MessageBody::Membership(notice));
            // The current term may not be durable yet, so send a fixed placeholder.
            message.term = Term(1);
            self.outbox.push_back(Output::Send {
                to,
                message: message.into(),
            });
        }
    }
}
