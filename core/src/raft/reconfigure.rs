//! The rules for changing the configuration (Raft §6), and for learning the disk IDs of new peers.

use alloc::sync::Arc;

use crate::ids::{DiskId, NodeId, V2Index};
use crate::membership::{Membership, MembershipError};
use crate::protocol::{Header, RequestError};
use crate::raft::role::RoleState;
use crate::raft::{Configuration, MessageBody, Raft};
use crate::time::Instant;

impl Raft {
    /// The latest membership in the log, committed or not.
    #[must_use]
    pub fn membership(&self) -> &Arc<Membership> {
        self.configurations.latest()
    }

    pub(crate) fn unapplied_memberships(&self) -> impl Iterator<Item = &Membership> {
        self.configurations.after(self.applied.index)
    }

    /// Raft §6: one change at a time, each after the last one is committed, and none before the
    /// leader has committed in its own term (otherwise an uncommitted change of an earlier leader
    /// could form a disjoint quorum; Ongaro 2015, "bug in single-server membership changes").
    pub(crate) fn may_reconfigure(&self) -> bool {
        self.configurations.changed() <= self.committed && self.has_committed_in_term()
    }

    pub(super) fn check_reconfiguration(
        &self,
        now: Instant,
        next: &Configuration,
    ) -> Result<(), RequestError> {
        let current = self.configurations.in_force();
        // An entry that changes no quorum, such as a format activation, need not wait for a commit
        // in this term.
        let is_harmless = next == current && self.configurations.changed() <= self.committed;
        if !is_harmless && !self.may_reconfigure() {
            return Err(RequestError::Busy);
        }
        if current.may_become(next) {
            return Ok(());
        }
        Err(
            MembershipError::InvalidTransition.into_request_error(Header {
                member: self.id,
                term: self.hard_state.term,
                applied: self.applied,
                revision: V2Index::ZERO,
                now: self.cluster_time(now),
            }),
        )
    }

    /// Whether this leader has appended its own removal or demotion. It accepts no more writes, so
    /// that its successor has the whole log when the change commits.
    pub(crate) fn is_leaving(&self) -> bool {
        self.is_leader() && !self.configurations.in_force().is_voter(self.id)
    }

    /// Whether this leader has yet to append the activation of `format_min`. It must first commit
    /// any membership change that it has inherited, and leave a joint configuration.
    pub(super) fn awaits_activation(&self) -> bool {
        self.is_leader() && self.membership().format() < self.format_min
    }

    /// Whether writes must wait, for the next leader or for this one's activation.
    pub(crate) fn defers_writes(&self) -> bool {
        self.is_handing_over() || self.is_leaving() || self.awaits_activation()
    }

    /// Steps down once its removal or demotion is committed, and has the best voter campaign.
    pub(super) fn maybe_leave(&mut self, now: Instant) {
        if !self.is_leaving() || self.configurations.changed() > self.committed {
            return;
        }
        let RoleState::Leader(leadership) = &self.role else {
            return;
        };
        let peers = leadership.progress.iter();
        let voters = peers.filter(|(node, _)| self.configurations.in_force().is_voter(**node));
        if let Some((&successor, _)) = voters.max_by_key(|(_, progress)| progress.quorum_index()) {
            self.send_when_durable(successor, self.hard_state.term, MessageBody::TimeoutNow);
        }
        self.become_follower(now, self.hard_state.term);
    }

    pub(crate) fn disk_of(&self, node: NodeId) -> Option<DiskId> {
        self.disks.get(&node).copied()
    }

    pub(crate) fn learn_disk(&mut self, peer: NodeId, disk: DiskId) {
        if peer != self.id {
            self.disks.insert(peer, disk);
        }
    }

    /// Records the disk IDs of the latest membership. Those of former members are kept, because
    /// messages to them may still be queued.
    pub(super) fn learn_disks(&mut self) {
        for (peer, identity) in self.membership().clone().identities() {
            self.learn_disk(peer, identity.disk);
        }
    }
}
