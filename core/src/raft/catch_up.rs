//! Slows down writes while they outrun a peer that catches up from a snapshot.
//!
//! The leader retains a limited amount of log for that peer, and sends another snapshot if it runs
//! out. Under steady load, that would repeat forever. Writes are free for the first half of the
//! limit, and are then spaced out further and further. The rate never reaches zero, so a peer that
//! makes no progress exceeds the limit in the end, and then slows down no write.

use crate::raft::role::RoleState;
use crate::raft::{Payload, Raft};
use crate::store::Command;
use crate::time::{Duration, Instant};

/// Beyond half of the limit, the write rate falls with the square of the log that may still be
/// retained. It falls by at most this factor.
const RATE_RANGE: u64 = 64;

/// The most time that one write accounts for, so that clients with large values do not time out.
const SPACING_MAX: Duration = Duration::from_millis(25);

/// When the next write of each origin may be appended. The two have separate clocks: local writes
/// reserve future slots, and forwarded ones cannot, so a shared clock would starve them.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct WriteSlots {
    local: Instant,
    forwarded: Instant,
}

impl Raft {
    /// Returns when a write of this member's own client is to be proposed, unless that is now. The
    /// delay is well below the timeout of a request.
    pub(crate) fn delay_write(&mut self, now: Instant, command: &Command) -> Option<Instant> {
        let spacing = self.write_spacing(now, command)?;
        let latest = now + 2 * self.config.election_timeout;
        let due = self.write_slots.local.clamp(now, latest);
        self.write_slots.local = due + spacing;
        (due > now).then_some(due)
    }

    /// Whether a forwarded write may be proposed now. Its sender retries after a refusal.
    pub(super) fn admit_forwarded(&mut self, now: Instant, payload: &Payload) -> bool {
        let Payload::Command(command) = payload else {
            return true;
        };
        let spacing = self.write_spacing(now, command);
        let Some(spacing) = spacing.filter(|_| payload.is_refused_when_full()) else {
            return true;
        };
        // Retries arrive in bursts, a heartbeat interval apart.
        let due = self.write_slots.forwarded.max(now);
        let is_admitted = due <= now + self.config.heartbeat_interval;
        if is_admitted {
            self.write_slots.forwarded = due + spacing;
        }
        is_admitted
    }

    /// The time that must pass after `command`, or `None` if writes need not slow down.
    fn write_spacing(&self, now: Instant, command: &Command) -> Option<Duration> {
        let (used, limit) = (self.catch_up_bytes(now)?, self.snapshot_log_bytes_max());
        if limit < self.thresholds.catch_up_bytes_min || used <= limit / 2 {
            return None;
        }
        // The unused share of the limit's second half.
        let percent_left = (limit.saturating_sub(used) / (limit / 200)) as u64;
        let rate_max = self.thresholds.catch_up_rate_max;
        let rate = (rate_max * percent_left.pow(2) / 10_000).max(rate_max / RATE_RANGE);
        let nanos = (command.weight() as u64).saturating_mul(1_000_000_000) / rate;
        Some(Duration::from_nanos(nanos).min(SPACING_MAX))
    }

    /// The log bytes that count against the limit for the peer that is furthest behind: those that
    /// it lacks, plus half of those that it has replayed. Without the latter, writes would settle
    /// at exactly the peer's speed, and it would never catch up.
    fn catch_up_bytes(&self, now: Instant) -> Option<usize> {
        let RoleState::Leader(leadership) = &self.role else {
            return None;
        };
        let peers = leadership.progress.values().filter_map(|progress| {
            let after = progress.snapshot_retention_index()?;
            let health = &progress.health;
            let is_able = health.silence(now) < self.config.election_timeout && !health.disk_full;
            (is_able && after >= self.log.start().index).then(|| {
                let missing = self.log.weight(after, self.log.last().index);
                missing.saturating_add(progress.replayed_bytes() / 2)
            })
        });
        peers.max()
    }
}
