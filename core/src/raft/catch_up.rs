//! Slows down writes while they outrun a peer that catches up from a snapshot.
//!
//! The leader retains a limited amount of log for that peer, and sends another snapshot if it runs
//! out. Under steady load, that would repeat forever. Writes are not delayed until the retained log
//! reaches half of that limit, and are then spaced out further and further. The rate never reaches
//! zero, so the log for a peer that makes no progress exceeds the limit in the end. It is then
//! trimmed, and writes return to full speed.

use alloc::collections::BTreeMap;

use crate::ids::NodeId;
use crate::raft::progress::Progress;
use crate::raft::role::RoleState;
use crate::raft::{Payload, Raft};
use crate::store::Command;
use crate::time::{Duration, Instant};

/// Beyond half of the limit, the write rate falls with the square of the log that may still be
/// retained. It falls by at most this factor.
const RATE_RANGE: u64 = 64;

/// The most forwarded writes whose slots are remembered. A forgotten one gets a later slot.
const RESERVED_MAX: usize = 1 << 16;

#[derive(Clone, Debug, Default)]
pub(super) struct WriteSlots {
    next: Instant,
    /// The slots of forwarded writes, by sender and ticket. Such a write is refused until its slot
    /// has come, and its sender retries.
    reserved: BTreeMap<(NodeId, u64), Instant>,
}

impl Raft {
    /// Returns when a write of this member's own client is to be proposed, unless that is now.
    pub(crate) fn delay_write(&mut self, now: Instant, command: &Command) -> Option<Instant> {
        let spacing = self.write_spacing(now, command)?;
        Some(self.take_write_slot(now, spacing)).filter(|&due| due > now)
    }

    /// Whether a forwarded write may be proposed now. Its sender retries after a refusal.
    pub(super) fn admit_forwarded(
        &mut self,
        now: Instant,
        origin: (NodeId, u64),
        payload: &Payload,
    ) -> bool {
        let Payload::Command(command) = payload else {
            return true;
        };
        let Some(spacing) = self.write_spacing(now, command) else {
            self.write_slots.reserved.clear();
            return true;
        };
        if !payload.is_refused_when_full() {
            return true;
        }
        let reserved = self.write_slots.reserved.remove(&origin);
        let due = reserved.unwrap_or_else(|| self.take_write_slot(now, spacing));
        // The sender's next attempt would come a heartbeat interval later, after the slot.
        let is_admitted = due <= now + self.config.heartbeat_interval;
        if !is_admitted && self.write_slots.reserved.len() < RESERVED_MAX {
            self.write_slots.reserved.insert(origin, due);
        }
        is_admitted
    }

    /// Returns the next slot. It is at most two election timeouts away, which is well below the
    /// timeout of a request, so each client keeps writing at least that often.
    fn take_write_slot(&mut self, now: Instant, spacing: Duration) -> Instant {
        let latest = now + 2 * self.config.election_timeout;
        let due = self.write_slots.next.clamp(now, latest);
        self.write_slots.next = due + spacing;
        due
    }

    /// The time that must pass after `command`, or `None` if writes need not slow down.
    fn write_spacing(&self, now: Instant, command: &Command) -> Option<Duration> {
        let RoleState::Leader(leadership) = &self.role else {
            return None;
        };
        let peers = leadership.progress.values();
        let used = peers.filter_map(|it| self.catch_up_bytes(now, it)).max()?;
        let limit = self.snapshot_log_bytes_max();
        // The unused share of the limit's second half, of which `limit / 200` is one percent.
        let percent_left = (limit.saturating_sub(used) / (limit / 200)) as u64;
        let rate_max = self.thresholds.catch_up_rate_max;
        let rate = (rate_max * percent_left.pow(2) / 10_000).max(rate_max / RATE_RANGE);
        // `rate` is in bytes per second.
        let nanos = (command.weight() as u64).saturating_mul(1_000_000_000) / rate;
        Some(Duration::from_nanos(nanos))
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
