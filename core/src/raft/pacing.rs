//! Spaces out writes, so that they keep to the rate that a slow checkpoint or a peer that catches
//! up (`catch_up`) allows.
//!
//! A leader gives each write of new data a *slot* in a queue, which drains at that rate. A slot is
//! a position in bytes and not a time, so that a better estimate of the rate also helps the writes
//! that already wait. A follower spaces out its WAL writes, which slows its leader down only if
//! that needs it for a quorum.
//!
//! A forwarded write waits at its follower, which knows its deadline. The follower sends the whole
//! value again after each refusal, so the leader withholds the refusal until the slot is near.

use alloc::collections::BTreeMap;
use alloc::vec::Vec;

use crate::ids::{Index, NodeId};
use crate::raft::role::RoleState;
use crate::raft::timers::Timer;
use crate::raft::{Payload, Raft};
use crate::time::{Duration, Instant};

/// A write may wait up to this much longer for a checkpoint than for a peer, because writes stop
/// altogether if they outrun a checkpoint. The server's timeout is a second longer still.
const CHECKPOINT_EXTRA_WAIT: Duration = Duration::from_secs(4);

/// A follower writes at once what its rate allows in this many election timeouts. A leader that is
/// slow too sends bursts, of writes that can wait no longer.
const BURST_TIMEOUTS: u32 = 4;

/// The most slots that are remembered. A write without one gets a later slot at each attempt.
const SLOTS_MAX: usize = 1 << 16;

/// Writes fall into classes whose sizes differ by a factor of four, up to 4 MiB.
const SIZE_CLASSES: usize = 12;

/// Positions count billionths of a byte, so that a rate in bytes per second times nanoseconds is
/// exact.
type Position = u128;
const BYTE: Position = 1_000_000_000;

/// The member that a write's client uses, and that member's number for the write.
pub(super) type Origin = (NodeId, u64);

#[derive(Clone, Debug, Default)]
pub(super) struct Pacer {
    /// The position through which the queue has drained, and when that was computed.
    drained: Position,
    drained_at: Instant,
    /// The end of the queue for each size class. A write lengthens it for its own class and the
    /// larger ones, so a small write does not wait behind other clients' large values.
    ends: [Position; SIZE_CLASSES],
    slots: BTreeMap<Origin, Slot>,
    /// How often the queue has been cleared.
    generation: u64,
    next_cleanup: Instant,
    /// When a follower's next WAL write is due.
    next_log_write: Instant,
}

#[derive(Clone, Copy, Debug)]
struct Slot {
    position: Position,
    /// The generation of the queue that `position` belongs to.
    generation: u64,
    /// When the write passes, even if the queue has not drained that far.
    latest: Instant,
}

impl Pacer {
    fn drain(&mut self, now: Instant, rate: u64) {
        let elapsed = now.since(core::mem::replace(&mut self.drained_at, now));
        self.drained += elapsed.as_nanos() * Position::from(rate);
    }

    /// Returns the write's slot, or a new one that ends its wait at `latest`. A write that has
    /// outlasted a cleared queue, because the backlog was full, queues again. It keeps its earlier
    /// limit, or else each checkpoint could restart its wait until it times out.
    fn slot(&mut self, origin: Origin, bytes: usize, latest: Instant) -> Slot {
        match self.slots.get(&origin).copied() {
            Some(slot) if slot.generation == self.generation => slot,
            Some(slot) => self.take_slot(bytes, slot.latest),
            None => self.take_slot(bytes, latest),
        }
    }

    fn take_slot(&mut self, bytes: usize, latest: Instant) -> Slot {
        let class = (bytes.max(1).ilog2() as usize / 2).min(SIZE_CLASSES - 1);
        let position = self.ends[class].max(self.drained);
        for end in &mut self.ends[class..] {
            *end = self.drained.max(*end) + bytes as Position * BYTE;
        }
        Slot {
            position,
            generation: self.generation,
            latest,
        }
    }

    /// How long the queue takes to drain through `slot`.
    fn wait_for(&self, slot: Slot, rate: u64) -> Duration {
        let nanos = slot.position.saturating_sub(self.drained) / Position::from(rate.max(1));
        Duration::from_nanos(nanos.try_into().unwrap_or(u64::MAX))
    }

    /// A slot outlives its use, so that a write which is then refused for another reason keeps it.
    /// This drops those whose writes have passed or were canceled, once in each `interval`.
    fn drop_old_slots(&mut self, now: Instant, interval: Duration) {
        if now >= self.next_cleanup {
            self.slots.retain(|_, slot| now < slot.latest + interval);
            self.next_cleanup = now + interval;
        }
    }

    /// Lets all waiting writes pass.
    fn clear(&mut self) {
        self.drained = self.drained.max(self.ends[SIZE_CLASSES - 1]);
        self.generation += 1;
    }
}

impl Raft {
    /// Returns whether a leader's delayed writes need no longer wait for their slots.
    pub(crate) fn set_checkpoint_rate(&mut self, now: Instant, rate: Option<u64>) -> bool {
        let before = core::mem::replace(&mut self.checkpoint_rate, rate);
        let has_ended = before.is_some() && rate.is_none() && self.catch_up_rate(now).is_none();
        if has_ended {
            self.pacer.clear();
            self.pacer.next_log_write = now;
        }
        has_ended && self.is_leader()
    }

    /// Returns when to try a write again, unless it may be proposed now.
    pub(crate) fn delay_write(
        &mut self,
        now: Instant,
        origin: Origin,
        payload: &Payload,
    ) -> Option<Instant> {
        if !matches!(payload, Payload::Command(_)) {
            return None;
        }
        self.pacer.drop_old_slots(now, self.config.election_timeout);
        let own_rate = self.checkpoint_rate.filter(|_| self.is_leader());
        let peer_rate = self.catch_up_rate(now);
        let Some(rate) = own_rate.into_iter().chain(peer_rate).min() else {
            self.pacer.clear();
            return None;
        };
        if !payload.is_refused_when_full() {
            return None;
        }
        // The longest wait is within the timeout of a request, so each client keeps writing.
        let mut wait_max = 2 * self.config.election_timeout;
        if peer_rate.is_none() {
            wait_max += CHECKPOINT_EXTRA_WAIT.min(2 * wait_max);
        }
        let (pacer, interval) = (&mut self.pacer, self.config.heartbeat_interval);
        pacer.drain(now, rate);
        let slot = pacer.slot(origin, payload.entry_weight(), now + wait_max);
        if now >= slot.latest {
            // Otherwise the queue would grow for as long as the clients outrun the rate.
            pacer.drained = pacer.drained.max(slot.position);
        }
        let wait = pacer.wait_for(slot, rate);
        // Writes arrive in batches, which need no delay while their mean rate is low enough. And
        // the next attempt of a forwarded write would come a heartbeat interval later.
        if wait <= interval {
            return None;
        }
        if pacer.slots.len() < SLOTS_MAX || pacer.slots.contains_key(&origin) {
            pacer.slots.insert(origin, slot);
        }
        Some(now + (wait - interval).clamp(interval / 16, interval))
    }

    /// Like [`Self::delay_write`], for a follower's write. Returns whether it must wait.
    pub(super) fn delay_forwarded(
        &mut self,
        now: Instant,
        origin: Origin,
        payload: &Payload,
    ) -> bool {
        let is_delayed = self.delay_write(now, origin, payload).is_some();
        if let RoleState::Leader(leadership) = &mut self.role {
            if is_delayed {
                leadership.delayed_writes.insert(origin);
            } else {
                leadership.delayed_writes.remove(&origin);
            }
        }
        is_delayed
    }

    /// Refuses the delayed writes that would pass at their next attempt, which a follower makes a
    /// heartbeat interval later. Call this at each heartbeat.
    pub(super) fn recall_delayed_writes(&mut self, now: Instant) {
        let rates = self.checkpoint_rate.into_iter();
        let rate = rates.chain(self.catch_up_rate(now)).min();
        let (pacer, interval) = (&mut self.pacer, self.config.heartbeat_interval);
        let RoleState::Leader(leadership) = &mut self.role else {
            return;
        };
        if let Some(rate) = rate {
            pacer.drain(now, rate);
        }
        let mut due = BTreeMap::<NodeId, Vec<u64>>::new();
        leadership.delayed_writes.retain(|&(node, ticket)| {
            let slot = pacer.slots.get(&(node, ticket)).zip(rate);
            let must_wait = slot.is_some_and(|(&slot, rate)| {
                now + interval < slot.latest && pacer.wait_for(slot, rate) > 2 * interval
            });
            if !must_wait {
                due.entry(node).or_default().push(ticket);
            }
            must_wait
        });
        for (node, tickets) in due {
            self.refuse_forwarded(node, tickets);
        }
    }

    /// The last entry that a follower may write now, so that those after `due` keep to `rate`.
    pub(super) fn last_paced(&mut self, now: Instant, due: Index, rate: u64) -> Index {
        let (interval, next) = (self.config.heartbeat_interval, self.pacer.next_log_write);
        let burst = self.config.election_timeout * BURST_TIMEOUTS;
        let wait = next.since(now).saturating_sub(burst);
        if !wait.is_zero() {
            self.timers.set(Timer::Pace, now + wait);
            return due;
        }
        let (mut limits, bytes) = (self.batch_limits(), u128::from(rate) * interval.as_millis());
        limits.bytes_max = limits
            .bytes_max
            .min((bytes / 1_000).try_into().unwrap_or(usize::MAX));
        let batch = self.log.slice(due, self.log.last().index, limits);
        let through = batch.last().map_or(due, |it| it.id.index);
        let spacing = time_for(self.log.weight(due, through), rate);
        self.pacer.next_log_write = next.max(now) + spacing.min(self.config.election_timeout);
        through
    }
}

/// `rate` is in bytes per second.
fn time_for(bytes: usize, rate: u64) -> Duration {
    Duration::from_nanos((bytes as u64).saturating_mul(1_000_000_000) / rate.max(1))
}
