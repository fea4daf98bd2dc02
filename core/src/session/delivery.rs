//! Flow control and pacing of watch events, for both APIs.
//!
//! A message to a receiver costs about the same, however many events it holds. After a delivery of
//! many messages, the next delivery therefore pauses for a few times the duration of that one.
//! Requests run meanwhile, and the events that they cause share one message per watch.
//!
//! A pause helps only while further events arrive. It ends early when they stop, but not while the
//! delivery itself still delays the writers' requests. After a pause that batched no events, the
//! next few deliveries are immediate.

use alloc::vec::{Drain, Vec};
use core::mem;

use crate::store::v3::{Notification, WatchUpdate};
use crate::time::{Duration, Instant};

/// The pause after a delivery, for each of its messages.
const PAUSE_PER_MESSAGE: Duration = Duration::from_micros(50);
/// Shorter pauses, for fewer than a hundred messages, are skipped.
const PAUSE_MIN: Duration = Duration::from_millis(5);
const PAUSE_MAX: Duration = Duration::from_millis(50);
/// A pause never ends before this share of its length. Sending the delivery occupies the client
/// threads for about a third of the pause, and only then can a writer get its reply and send the
/// next request.
const BUSY_PERCENT: u32 = 40;
/// A pause ends when no event has arrived for this fraction of its length, or for the minimum.
const QUIET_DIVISOR: u32 = 8;
const QUIET_MIN: Duration = Duration::from_millis(2);
/// How many pauses are skipped after one that batched no events. The number doubles with each such
/// pause.
const SKIPS_MIN: u32 = 4;
const SKIPS_MAX: u32 = 32;

/// The credit that the reader of one watch has yet to return.
#[derive(Clone, Copy, Debug)]
pub struct Credit {
    batch: u32,
    consumed: u32,
}

impl Credit {
    /// Returns credit once `batch` is consumed. That must not exceed the watch's initial credit, or
    /// the watch would stall.
    #[must_use]
    pub const fn new(batch: u32) -> Self {
        Self { batch, consumed: 0 }
    }

    /// Counts events that were read, and returns the credit to grant now.
    pub fn consume(&mut self, cost: u32) -> Option<u32> {
        self.consumed = self.consumed.saturating_add(cost);
        (self.consumed >= self.batch).then(|| mem::take(&mut self.consumed))
    }
}

/// The items that wait for one receiver: a v2 watch or a v3 stream. Credit bounds them.
#[derive(Clone, Debug)]
pub struct Outbox<T> {
    queued: Vec<T>,
    used: u32,
    /// The receiver's initial credit. Items wait only while they use less than half of it.
    credit: u32,
    is_listed: bool,
}

impl<T> Outbox<T> {
    /// An empty outbox for watches with this initial credit.
    #[must_use]
    pub const fn new(credit: u32) -> Self {
        Self {
            queued: Vec::new(),
            used: 0,
            credit,
            is_listed: false,
        }
    }

    /// Takes the items of a receiver that [`Pacer::poll`] has returned.
    pub fn take_due(&mut self) -> Drain<'_, T> {
        self.is_listed = false;
        self.take()
    }

    /// Takes the queued items followed by `item`, which must not wait.
    pub fn take_with(&mut self, item: T) -> Drain<'_, T> {
        self.queued.push(item);
        self.take()
    }

    fn take(&mut self) -> Drain<'_, T> {
        self.used = 0;
        self.queued.drain(..)
    }
}

/// Decides when a member's outboxes are delivered. `K` identifies a receiver.
#[derive(Clone, Debug)]
pub struct Pacer<K> {
    pause_per_message: Duration,
    listed: Vec<K>,
    gathered: Gathered,
    paused_until: Instant,
    /// Until then, the last delivery may be the reason that no event arrives.
    busy_until: Instant,
    quiet: Duration,
    skips: u32,
    backoff: u32,
}

#[derive(Clone, Copy, Debug, Default)]
struct Gathered {
    changes: u32,
    /// The index or revision of the latest change, when it arrived, and its items so far.
    latest_change: u64,
    latest_at: Instant,
    latest_items: usize,
    /// The most items of one change. A v3 stream has a message for each.
    widest: usize,
    /// Whether a change arrived more than `quiet` before the end of a pause. If no other change
    /// followed it, the pause has delayed it for nothing.
    has_waited: bool,
}

impl<K> Default for Pacer<K> {
    fn default() -> Self {
        Self::new(PAUSE_PER_MESSAGE)
    }
}

impl<K> Pacer<K> {
    /// A pacer that pauses this long for each message of a delivery.
    #[must_use]
    pub fn new(pause_per_message: Duration) -> Self {
        Self {
            pause_per_message,
            listed: Vec::new(),
            gathered: Gathered::default(),
            paused_until: Instant::default(),
            busy_until: Instant::default(),
            quiet: Duration::ZERO,
            skips: 0,
            backoff: 0,
        }
    }

    /// Announces that the next `items` are events of one change, named by its index or revision.
    pub fn on_change(&mut self, now: Instant, change: u64, items: usize) {
        let gathered = &mut self.gathered;
        if gathered.changes == 0 || gathered.latest_change != change {
            gathered.changes = gathered.changes.saturating_add(1);
            gathered.latest_items = 0;
        }
        (gathered.latest_change, gathered.latest_at) = (change, now);
        gathered.latest_items += items;
        gathered.widest = gathered.widest.max(gathered.latest_items);
        gathered.has_waited |= now + self.quiet < self.paused_until;
    }

    /// Queues an item that uses `cost` credit, and returns the items to deliver at once.
    pub fn push<'a, T>(
        &mut self,
        receiver: K,
        outbox: &'a mut Outbox<T>,
        item: T,
        cost: u32,
    ) -> Option<Drain<'a, T>> {
        outbox.used = outbox.used.saturating_add(cost);
        // Waiting longer would exhaust the credit, and so limit the receiver's event rate.
        if outbox.used >= outbox.credit.div_ceil(2) {
            return Some(outbox.take_with(item));
        }
        outbox.queued.push(item);
        if !outbox.is_listed {
            outbox.is_listed = true;
            self.listed.push(receiver);
        }
        None
    }

    /// The receivers whose outboxes are due, unless the pause after the last delivery is running.
    pub fn poll(&mut self, now: Instant) -> Option<Drain<'_, K>> {
        if self.deadline()? > now {
            return None;
        }
        let gathered = mem::take(&mut self.gathered);
        let messages = u32::try_from(self.listed.len().max(gathered.widest)).unwrap_or(u32::MAX);
        let pause = (self.pause_per_message * messages).min(PAUSE_MAX);
        if pause >= PAUSE_MIN {
            // If the last pause batched several changes, keep pausing. If it only delayed one, back
            // off.
            if gathered.changes > 1 {
                (self.skips, self.backoff) = (0, 0);
            } else if gathered.has_waited {
                self.backoff = (2 * self.backoff).clamp(SKIPS_MIN, SKIPS_MAX);
                self.skips = self.backoff;
            }
            self.paused_until = if self.skips == 0 { now + pause } else { now };
            self.busy_until = now + pause * BUSY_PERCENT / 100;
            self.quiet = QUIET_MIN.max(pause / QUIET_DIVISOR);
            self.skips = self.skips.saturating_sub(1);
        }
        Some(self.listed.drain(..))
    }

    /// When to call [`poll`](Self::poll) next.
    #[must_use]
    pub fn deadline(&self) -> Option<Instant> {
        let early_end = self.busy_until.max(self.gathered.latest_at + self.quiet);
        (!self.listed.is_empty()).then(|| self.paused_until.min(early_end))
    }
}

impl Pacer<u64> {
    /// As [`push`](Self::push), for a v3 stream. Other updates are delivered at once: they use no
    /// credit, so nothing would bound their number in the outbox.
    pub fn push_v3<'a>(
        &mut self,
        now: Instant,
        outbox: &'a mut Outbox<Notification>,
        notification: Notification,
    ) -> Option<Drain<'a, Notification>> {
        let WatchUpdate::Events(batch) = &notification.update else {
            return Some(outbox.take_with(notification));
        };
        self.on_change(now, batch.revision().cast_unsigned(), 1);
        if batch.exhausts_credit {
            // The watch gets no more events until its reader has read this batch and returned
            // credit. Holding the batch back would slow a burst by one pause for each such round.
            return Some(outbox.take_with(notification));
        }
        let cost = batch.credit();
        self.push(notification.stream, outbox, notification, cost)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn publish(pacer: &mut Pacer<usize>, outboxes: &mut [Outbox<u64>], now: Instant, change: u64) {
        pacer.on_change(now, change, outboxes.len());
        for (receiver, outbox) in outboxes.iter_mut().enumerate() {
            assert!(pacer.push(receiver, outbox, change, 1).is_none());
        }
    }

    /// Delivers at the deadline. Returns that time and the number of events per receiver.
    fn deliver(
        pacer: &mut Pacer<usize>,
        outboxes: &mut [Outbox<u64>],
        now: Instant,
    ) -> (Instant, usize) {
        let due = pacer.deadline().expect("events are queued").max(now);
        let receivers = pacer.poll(due).expect("events are due at the deadline");
        let counts = receivers.map(|receiver| outboxes[receiver].take_due().len());
        (due, counts.max().unwrap_or(0))
    }

    #[test]
    fn changes_that_keep_arriving_are_batched_for_a_whole_pause() {
        let (mut pacer, mut outboxes) = (Pacer::default(), alloc::vec![Outbox::new(64); 100]);
        let start = Instant(1);
        publish(&mut pacer, &mut outboxes, start, 0);
        assert_eq!(deliver(&mut pacer, &mut outboxes, start), (start, 1));
        for change in 1..10 {
            let now = start + PAUSE_MIN / 10 * change;
            publish(&mut pacer, &mut outboxes, now, change.into());
            assert!(pacer.poll(now).is_none());
        }
        let delivery = deliver(&mut pacer, &mut outboxes, start);
        assert_eq!(delivery, (start + PAUSE_MIN, 9));
    }

    #[test]
    fn a_writer_that_is_delayed_by_the_delivery_does_not_end_the_pause() {
        let (mut pacer, mut outboxes) = (Pacer::default(), alloc::vec![Outbox::new(64); 500]);
        let start = Instant(1);
        publish(&mut pacer, &mut outboxes, start, 0);
        deliver(&mut pacer, &mut outboxes, start);
        // The reply to the first of these writes is queued behind the 500 messages.
        for (change, millis) in [(1, 1), (2, 8), (3, 9)] {
            let now = start + Duration::from_millis(millis);
            assert!(pacer.poll(now).is_none());
            publish(&mut pacer, &mut outboxes, now, change);
        }
        assert_eq!(deliver(&mut pacer, &mut outboxes, start).1, 3);
    }

    #[test]
    fn a_writer_that_waits_for_each_delivery_is_rarely_delayed() {
        let (mut pacer, mut outboxes) = (Pacer::default(), alloc::vec![Outbox::new(64); 100]);
        let (mut now, mut delays) = (Instant(1), 0);
        for change in 0..1000 {
            publish(&mut pacer, &mut outboxes, now, change);
            let (due, _) = deliver(&mut pacer, &mut outboxes, now);
            assert!(due.since(now) <= QUIET_MIN);
            delays += u32::from(due > now);
            now = due + PAUSE_MIN / 10;
        }
        assert!(delays < 40, "{delays} of 1000 deliveries were delayed");
    }

    #[test]
    fn events_do_not_wait_once_they_use_half_the_credit() {
        let (mut pacer, mut outbox) = (Pacer::default(), Outbox::new(6));
        assert!(pacer.push(0, &mut outbox, 'b', 2).is_none());
        let urgent = pacer.push(0, &mut outbox, 'c', 1);
        assert!(urgent.is_some_and(|items| items.eq(['b', 'c'])));
    }
}
