//! Slows down writes while they outrun a peer that catches up from a snapshot.
//!
//! The leader retains a limited amount of log for that peer, and sends another snapshot if it runs
//! out. Under steady load, that would repeat forever. Writes are not delayed until the retained log
//! reaches half of that limit, and are then spaced out further and further. The rate never reaches
//! zero, so the log for a peer that makes no progress exceeds the limit in the end. It is then
//! trimmed, and writes return to full speed.

use crate::raft::Raft;
use crate::raft::progress::Progress;
use crate::raft::role::RoleState;
use crate::time::Instant;

/// Beyond half of the limit, the write rate falls with the square of the log that may still be
/// retained. It falls by at most this factor.
const RATE_RANGE: u64 = 64;

impl Raft {
    /// The bytes per second of new data, or `None` if writes need not slow down for a peer.
    pub(super) fn catch_up_rate(&self, now: Instant) -> Option<u64> {
        let RoleState::Leader(leadership) = &self.role else {
            return None;
        };
        let peers = leadership.progress.values();
        let used = peers.filter_map(|it| self.catch_up_bytes(now, it)).max()?;
        let limit = self.snapshot_log_bytes_max();
        // The unused share of the limit's second half, of which `limit / 200` is one percent.
        let percent_left = (limit.saturating_sub(used) / (limit / 200)) as u64;
        let rate_max = self.thresholds.catch_up_rate_max;
        Some((rate_max * percent_left.pow(2) / 10_000).max(rate_max / RATE_RANGE))
    }

    pub(super) fn slows_writes(&self, now: Instant, progress: &Progress) -> bool {
        self.catch_up_bytes(now, progress).is_some()
    }

    /// The log bytes that count against the limit for a peer: those that it lacks, plus half of
    /// those that it has replayed. Without the latter, writes would settle at exactly the peer's
    /// speed, and it would never catch up. `None` if writes need not slow down for it.
    fn catch_up_bytes(&self, now: Instant, progress: &Progress) -> Option<usize> {
        let after = progress.snapshot_retention_index()?;
        let health = &progress.health;
        let is_able = health.silence(now) < self.config.election_timeout && !health.disk_full;
        if !is_able || after < self.log.start().index {
            return None;
        }
        let missing = self.log.weight(after, self.log.last().index);
        let used = missing.saturating_add(progress.replayed_bytes() / 2);
        let limit = self.snapshot_log_bytes_max();
        (limit >= self.thresholds.catch_up_bytes_min && used > limit / 2).then_some(used)
    }
}
