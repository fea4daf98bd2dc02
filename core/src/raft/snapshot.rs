//! Raft's handling of snapshots for followers that lag behind the retained log (Raft §7).

use alloc::sync::Arc;

use crate::ids::{Index, LogId, NodeId};
use crate::membership::Membership;
use crate::raft::Raft;
use crate::raft::clock::Anchor;
use crate::raft::membership::Configurations;
use crate::raft::role::{PendingReply, RoleState};
use crate::time::{ClusterTime, Instant};

/// A member acts once this many snapshots in a row were unreadable. After the first, storage drops
/// or repairs what is corrupt, and the receiver stops reusing its own history.
const UNREADABLE_MIN: u32 = 2;

/// It reports them for this many election timeouts after the last one.
const REPORT_TIMEOUTS: u32 = 60;

/// The snapshots that this member has failed to read since it last delivered one. They are counted
/// across terms, so that leadership does not bounce between members that all have this problem.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Unreadable {
    count: u32,
    reported_until: Instant,
}

impl Raft {
    /// Replaces the log with a snapshot if the member needs it, and returns whether it did. A
    /// snapshot holds only committed entries, so its sender and term do not matter.
    ///
    /// After `true`, the caller must switch to the snapshot's state. The next write makes that
    /// durable; see [`Write::install`](crate::Write::install).
    pub(crate) fn install(
        &mut self,
        now: Instant,
        last: LogId,
        stamp: ClusterTime,
        membership: Arc<Membership>,
    ) -> bool {
        if last.index <= self.committed || self.is_leader() || self.stopping {
            return false;
        }
        if self.log.id_at(last.index) == Some(last) {
            // Raft figure 13, step 6: the log already holds the snapshot's entries and possibly
            // later ones. Keep it, and only advance the commit index.
            self.commit_to(last.index);
            return false;
        }
        if last.term > self.hard_state.term {
            self.become_follower(now, last.term);
        }
        // Only the committed entries on disk are certain to agree with the snapshot.
        let agreed = self.committed;
        self.log.restart(last, stamp);
        self.configurations = Configurations::new(membership);
        self.learn_disks();
        self.durability.install(last, agreed);
        self.anchor = Anchor { stamp, at: now };
        self.ttl_appends.clear();
        self.last_ttl = Index::ZERO;
        (self.committed, self.delivered) = (last.index, last.index);
        self.applied = last;
        self.trimming.checkpointed_below = last.index.next();
        match &mut self.role {
            RoleState::Follower(Some(following)) => {
                // Every leader's log contains all committed entries (Raft §5.4).
                following.matched = last.index;
                following.acknowledged = following.acknowledged.min(self.durability.persisted());
                // A pending rejection refers to the replaced log.
                following.answer = following
                    .answer
                    .filter(|answer| *answer == PendingReply::Matched);
            }
            RoleState::Follower(None) => {}
            // Its vote requests described the replaced log.
            RoleState::PreCandidate(_) | RoleState::Candidate(_) => {
                self.become_follower(now, self.hard_state.term);
            }
            RoleState::Leader(_) => unreachable!("a leader has the log that others lack"),
        }
        self.check_invariants();
        true
    }

    /// Counts the entries through `last` as applied, for a snapshot that replaces only the store.
    /// Returns `false` instead unless the log has that entry, and it is not before the applied one.
    pub(crate) fn skip_to(&mut self, last: LogId) -> bool {
        let can_skip = self.log.id_at(last.index) == Some(last) && last.index >= self.applied.index;
        if !can_skip || self.is_leader() || self.stopping {
            return false;
        }
        if last.index > self.committed {
            self.commit_to(last.index);
        }
        (self.delivered, self.applied) = (last.index, last);
        self.check_invariants();
        true
    }

    /// Whether an installed snapshot is not yet durable.
    #[must_use]
    pub fn is_installing(&self) -> bool {
        self.durability.must_install() || self.durability.persisted() < self.log.start().index
    }

    /// Records that a snapshot through `last` is in transit to `to`, so that later entries are
    /// retained in the log.
    pub(crate) fn snapshot_started(&mut self, to: NodeId, last: LogId) {
        if let RoleState::Leader(leadership) = &mut self.role
            && let Some(progress) = leadership.progress.get_mut(&to)
        {
            progress.on_snapshot_started(last.index);
        }
    }

    /// Reports the end of a snapshot transfer to `to`. If it was not `delivered`, Raft requests
    /// another when the peer next responds.
    pub(crate) fn snapshot_sent(&mut self, to: NodeId, last: LogId, delivered: bool) {
        let start = self.log.start().index;
        if delivered {
            self.unreadable.count = 0;
        }
        if let RoleState::Leader(leadership) = &mut self.role
            && let Some(progress) = leadership.progress.get_mut(&to)
        {
            progress.on_snapshot_sent(last.index, delivered, start);
        }
        self.maybe_trim();
    }

    /// Handles a snapshot that this member could not read. A leader that keeps failing transfers
    /// leadership, if a voter is up to date and so could send the snapshot instead.
    pub(crate) fn snapshot_unreadable(&mut self, now: Instant) {
        let unreadable = &mut self.unreadable;
        unreadable.count = unreadable.count.saturating_add(1);
        unreadable.reported_until = now + self.config.election_timeout * REPORT_TIMEOUTS;
        if unreadable.count >= UNREADABLE_MIN {
            self.hand_over_unreadable(now);
        }
    }

    /// If this member leads, transfers leadership because it cannot read its disk.
    pub(crate) fn hand_over_unreadable(&mut self, now: Instant) {
        let mut voters = self.configurations.in_force().voters.iter();
        let has_successor = voters.any(|&voter| {
            let progress = self.member_progress(now, voter);
            self.could_lead(now, voter) && progress.is_some_and(|it| it.is_caught_up)
        });
        let backoff = &mut self.unreadable_backoff;
        if has_successor && backoff.allows(now, backoff.last_handover()) {
            backoff.on_handover(now);
            self.transfer_to_best_voter(now);
        }
    }

    /// Whether this member has repeatedly failed to read its snapshot, and either did so recently
    /// or is trying again.
    #[must_use]
    pub fn is_snapshot_unreadable(&self, now: Instant) -> bool {
        self.unreadable.count >= UNREADABLE_MIN
            && (now < self.unreadable.reported_until || self.is_sending_snapshot())
    }
}
