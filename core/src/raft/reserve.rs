//! Limits how much new data a follower writes to a full disk, and detects when it has stalled.
//!
//! The deletes that would free the disk come after other writes in the log, so the follower spends
//! part of its reserve on those writes. That part is the *allowance*.

use crate::ids::Index;
use crate::raft::role::RoleState;
use crate::raft::{Entry, Raft};
use crate::time::Instant;

/// The bytes of new data that may go to a full disk.
///
/// It starts empty and is refilled by a write that completes while the disk has space, so restarts
/// on a full disk cannot use up the space that votes need.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Allowance {
    limit: usize,
    left: usize,
}

impl Allowance {
    pub(super) const fn refill(&mut self) {
        self.left = self.limit;
    }

    /// Subtracts the size of an entry with new data, and returns whether enough was left. The entry
    /// may be written only then. Other entries are free.
    pub(super) fn spend(&mut self, entry: &Entry) -> bool {
        if !entry.payload.is_refused_when_full() {
            return true;
        }
        let left = self.left.checked_sub(entry.weight());
        self.left = left.unwrap_or(0);
        left.is_some()
    }
}

impl Raft {
    pub(crate) const fn set_full_disk_allowance(&mut self, bytes: usize) {
        self.allowance.limit = bytes;
    }

    pub(crate) const fn used_full_disk_allowance(&self) -> usize {
        self.allowance.limit.saturating_sub(self.allowance.left)
    }

    /// Records since when a follower with a full disk has lagged behind the leader without any
    /// progress.
    pub(super) fn track_lag(&mut self, now: Instant, leader_committed: Index) {
        if let RoleState::Follower(Some(following)) = &mut self.role {
            let lags = self.disk_full && leader_committed > self.committed;
            let unchanged = following.lag.filter(|&(at, _)| at == self.committed);
            following.lag = lags.then(|| unchanged.unwrap_or((self.committed, now)));
        }
    }

    /// Whether a full disk keeps this follower from receiving the entries that the others commit.
    pub(crate) fn is_stalled_by_full_disk(&self) -> bool {
        let (RoleState::Follower(Some(following)), true) = (&self.role, self.disk_full) else {
            return false;
        };
        let persisted = self.durability.persisted();
        // First case: committed entries wait to be written, and the allowance covers none of them.
        // The leader gets no acknowledgement for them, and so stops sending more.
        let is_over_allowance = !self.durability.is_writing()
            && !self.is_installing()
            && persisted < self.committed
            && self.committed == self.log.last().index
            && self.last_writable_on_full_disk(persisted) == persisted;
        // Second case: a write or a snapshot does not fit. That shows only as a commit index that
        // has not moved for an election timeout, although the leader is in contact.
        is_over_allowance
            || following.lag.is_some_and(|(at, since)| {
                at == self.committed
                    && following.last_contact >= since + self.config.election_timeout
            })
    }
}
