//! Spaces out writes, so that they keep to the rate that a slow checkpoint or a peer that catches
//! up (`catch_up`) allows.
//!
//! A leader gives each write of new data a time *slot*. A follower spaces out its WAL writes, which
//! slows its leader down only if that needs it for a quorum.

use alloc::collections::BTreeMap;

use crate::ids::{Index, NodeId};
use crate::raft::timers::Timer;
use crate::raft::{Payload, Raft};
use crate::store::Command;
use crate::time::{Duration, Instant};

/// A slot may be up to this much later for a checkpoint than for a peer, because writes stop
/// altogether if they outrun a checkpoint.
const CHECKPOINT_EXTRA_WAIT: Duration = Duration::from_secs(2);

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
    /// Returns whether a leader's delayed writes need no longer wait for their slots.
    pub(crate) fn set_checkpoint_rate(&mut self, now: Instant, rate: Option<u64>) -> bool {
        let before = core::mem::replace(&mut self.checkpoint_rate, rate);
        let has_ended = before.is_some() && rate.is_none() && self.catch_up_rate(now).is_none();
        if has_ended {
            self.write_slots.next = now;
        }
        has_ended && self.is_leader()
    }

    /// Returns when a write of this member's own client is to be proposed, unless that is now.
    pub(crate) fn delay_write(&mut self, now: Instant, command: &Command) -> Option<Instant> {
        let spacing = self.write_spacing(now, command)?;
        let mut wait = self.take_write_slot(now, spacing).since(now);
        if self.checkpoint_rate.is_some() {
            // Writes arrive in batches, which need no delay while their mean rate is low enough.
            wait = wait.saturating_sub(self.config.heartbeat_interval);
        }
        (!wait.is_zero()).then(|| now + wait)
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

    /// Returns the next slot. The latest one is well within the timeout of a request, so each
    /// client keeps writing at least that often.
    fn take_write_slot(&mut self, now: Instant, spacing: Duration) -> Instant {
        let mut wait_max = 2 * self.config.election_timeout;
        if self.checkpoint_rate.is_some() && self.catch_up_rate(now).is_none() {
            wait_max += CHECKPOINT_EXTRA_WAIT.min(wait_max);
        }
        let due = self.write_slots.next.clamp(now, now + wait_max);
        self.write_slots.next = due + spacing;
        due
    }

    /// The time that must pass after `command`, or `None` if writes need not slow down.
    fn write_spacing(&self, now: Instant, command: &Command) -> Option<Duration> {
        let own_rate = self.checkpoint_rate.filter(|_| self.is_leader());
        let rate = own_rate.into_iter().chain(self.catch_up_rate(now)).min()?;
        Some(time_for(command.weight(), rate))
    }

    /// The last entry that a follower may write now, to keep to `rate`.
    pub(super) fn last_paced(&mut self, now: Instant, persisted: Index, rate: u64) -> Index {
        let (interval, next) = (self.config.heartbeat_interval, self.write_slots.next);
        if let Some(wait) = next
            .since(now)
            .checked_sub(interval)
            .filter(|it| !it.is_zero())
        {
            self.timers.set(Timer::Pace, now + wait);
            return persisted;
        }
        let (mut limits, bytes) = (self.batch_limits(), u128::from(rate) * interval.as_millis());
        limits.bytes_max = limits
            .bytes_max
            .min((bytes / 1_000).try_into().unwrap_or(usize::MAX));
        let batch = self.log.slice(persisted, self.log.last().index, limits);
        let through = batch.last().map_or(persisted, |it| it.id.index);
        let spacing = time_for(self.log.weight(persisted, through), rate);
        self.write_slots.next = next.max(now) + spacing.min(self.config.election_timeout);
        through
    }
}

/// `rate` is in bytes per second.
fn time_for(bytes: usize, rate: u64) -> Duration {
    Duration::from_nanos((bytes as u64).saturating_mul(1_000_000_000) / rate.max(1))
}
