//! Decides how much of the log to keep in memory.
//!
//! An entry can be trimmed once it is applied, written and covered by a checkpoint. It is kept
//! longer for peers that lack it, up to a size limit, to spare them a snapshot. A purge overrides
//! that.

use crate::ids::{Index, NodeId};
use crate::raft::Raft;
use crate::raft::progress::Progress;
use crate::raft::role::RoleState;

/// Only from this store size on is extra log kept for a connected peer. Below it, sending a
/// snapshot is cheap enough.
const LARGE_STORE_BYTES: usize = 16 << 20;

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Trimming {
    pub(super) checkpointed_below: Index,
    /// The entries below this index were purged, so they are not kept for peers.
    purged_below: Index,
    /// The size of the state in the latest snapshot that was sent.
    snapshot_bytes: usize,
    snapshot_bytes_min: usize,
    store_bytes: usize,
    /// The last log index at the previous pass.
    last: Index,
    is_under_way: bool,
}

impl Raft {
    /// Allows trimming the entries below `below`, which a durable checkpoint covers. Entries that
    /// peers may still need are kept, up to `Config::log_bytes_max`.
    pub fn trim(&mut self, below: Index) {
        self.trimming.checkpointed_below = self.trimming.checkpointed_below.max(below);
        self.maybe_trim();
    }

    /// Stops keeping the entries through `index` for peers, which then need a snapshot.
    pub(crate) fn discard_through(&mut self, index: Index) {
        self.trimming.purged_below = index.next();
        self.maybe_trim();
    }

    /// Changes the usual size limit, and the least that a snapshot in transit adds to it.
    pub(crate) const fn set_log_limits(&mut self, usual_bytes: usize, snapshot_bytes_min: usize) {
        self.config.log_bytes_max = usual_bytes;
        self.trimming.snapshot_bytes_min = snapshot_bytes_min;
    }

    /// Lets the log grow by the size of a snapshot while one is in transit.
    pub(crate) const fn set_snapshot_bytes(&mut self, bytes: usize) {
        self.trimming.snapshot_bytes = bytes;
    }

    /// Lets the log grow to half of the store's size for a connected peer.
    pub(crate) const fn set_store_bytes(&mut self, bytes: usize) {
        self.trimming.store_bytes = bytes;
    }

    /// The size limit of the log while a peer receives a snapshot or catches up from one.
    pub(super) fn snapshot_log_bytes_max(&self) -> usize {
        let usual = self.config.log_bytes_max;
        let extra_min = usual.max(self.trimming.snapshot_bytes_min);
        usual.saturating_add(extra_min.max(self.trimming.snapshot_bytes))
    }

    /// Trims the entries that the leader no longer keeps for any peer.
    pub(super) fn on_leader_trimmed(&mut self, leader: NodeId, through: Index) {
        if let RoleState::Follower(Some(following)) = &mut self.role
            && following.leader == leader
            && following.trimmed < through
        {
            following.trimmed = through;
            self.maybe_trim();
        }
    }

    /// Whether more entries remain to be trimmed. Call [`trim`](Self::trim) again to continue.
    #[must_use]
    pub const fn is_trimming(&self) -> bool {
        self.trimming.is_under_way
    }

    /// Trims a bounded number of checkpointed entries. Those that peers may need are trimmed only
    /// while the log exceeds its size limit.
    pub(super) fn maybe_trim(&mut self) {
        // `own`, `wanted` and `connected` are each the first entry to keep for someone: this
        // member, any peer, and a connected peer. `Index(u64::MAX)` means that none is needed.
        let own = self.first_needed_here();
        let wanted = self.first_needed_by_peers().max(self.trimming.purged_below);
        // A snapshot transfer is wasted if the entries after it are trimmed before the peer has
        // them. `catch_up` slows down writes before they exceed the raised limit.
        let bytes_max = match self.is_sending_snapshot() {
            true => self.snapshot_log_bytes_max(),
            false => self.config.log_bytes_max,
        };
        let connected = self.first_needed_by_connected_peers();
        // Trim faster than entries are appended, so that trimming finishes.
        let last = self.log.last().index;
        let appended = match self.trimming.is_under_way {
            true => last.0.saturating_sub(self.trimming.last.0),
            false => 0,
        };
        self.trimming.last = last;
        self.trimming.is_under_way = true;
        for _ in 0..self.thresholds.trim_step.saturating_add(2 * appended) {
            let first = self.log.first();
            // For a connected peer, the log may exceed `bytes_max`, up to half of the store's size.
            let is_within_limit = self.log.bytes() <= bytes_max
                || first >= connected && self.log.bytes() <= self.trimming.store_bytes / 2;
            if first >= own || first >= wanted && is_within_limit {
                self.trimming.is_under_way = false;
                break;
            }
            self.log.trim_first();
        }
        self.configurations.trim(self.log.start().index);
    }

    /// The first entry that the WAL must keep. Log for peers stays in memory only if the disk is
    /// short, or if it exceeds the usual limit: it can grow as large as the store, and the snapshot
    /// needs the disk too.
    pub(crate) fn first_stored(&self, is_disk_short: bool) -> Index {
        if is_disk_short || self.log.bytes() > self.config.log_bytes_max {
            self.log.first().max(self.first_needed_here())
        } else {
            self.log.first()
        }
    }

    fn first_needed_here(&self) -> Index {
        let unapplied = self.applied.index.next();
        let unwritten = self.durability.persisted().next();
        let unsaved = self.trimming.checkpointed_below;
        unsaved.min(unapplied).min(unwritten)
    }

    /// Whether a peer is receiving or catching up from a snapshot whose next entry is retained.
    pub(super) fn is_sending_snapshot(&self) -> bool {
        let start = self.log.start().index;
        match &self.role {
            RoleState::Leader(leadership) => {
                let mut sending = leadership
                    .progress
                    .values()
                    .filter_map(Progress::snapshot_retention_index);
                sending.any(|last| last >= start)
            }
            RoleState::Follower(_) | RoleState::PreCandidate(_) | RoleState::Candidate(_) => false,
        }
    }

    /// The first entry that a connected peer of a large store needs. Under heavy writes, a stall of
    /// seconds exceeds the usual limit, and the peer would need a snapshot, during whose transfer
    /// the leader retains far more log, for minutes.
    fn first_needed_by_connected_peers(&self) -> Index {
        let mut lowest = None;
        if let RoleState::Leader(leadership) = &self.role
            && self.trimming.store_bytes >= LARGE_STORE_BYTES
        {
            let peers = leadership.progress.values();
            let matched = peers
                .filter(|it| it.is_replicating())
                .map(Progress::matched);
            lowest = matched.filter(|&it| it >= self.log.start().index).min();
        }
        lowest.map_or(Index(u64::MAX), Index::next)
    }

    /// The first entry that some peer may need. An unreachable peer counts, because the log is
    /// cheaper than a snapshot if it returns in time. A follower may lead next, so it keeps what
    /// its leader keeps.
    fn first_needed_by_peers(&self) -> Index {
        let configuration = self.configurations.in_force();
        if configuration.members().all(|node| node == self.id) {
            return Index(u64::MAX);
        }
        match &self.role {
            RoleState::Leader(leadership) => {
                let lowest = leadership.progress.values().map(Progress::matched).min();
                lowest.map_or(Index(u64::MAX), Index::next)
            }
            RoleState::Follower(Some(following)) => Index(following.trimmed.0.saturating_add(1)),
            RoleState::Follower(None) | RoleState::PreCandidate(_) | RoleState::Candidate(_) => {
                Index::ZERO
            }
        }
    }
}
