//! Flow control and pacing of watch events, for both APIs.
//!
//! Waking a receiver costs a socket write, however many events it finds. After a delivery to many
//! receivers, the next one therefore waits a few times as long as their writes take. Requests run
//! meanwhile, and the events that they cause share one write per receiver.

use alloc::vec::{Drain, Vec};
use core::mem;

use crate::store::v3::{Notification, WatchUpdate};
use crate::time::{Duration, Instant};

/// The pause after a delivery, for each receiver that it woke.
const PAUSE_PER_RECEIVER: Duration = Duration::from_micros(25);
/// Shorter pauses, for fewer than a hundred receivers, are skipped.
const PAUSE_MIN: Duration = Duration::from_micros(2500);
const PAUSE_MAX: Duration = Duration::from_millis(50);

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
    /// The credit that the queued items use.
    used: u32,
    credit: u32,
    /// Whether the pacer lists this receiver.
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

/// Decides when the outboxes of a member, named by `K`, are delivered.
#[derive(Clone, Debug)]
pub struct Pacer<K> {
    pause_per_receiver: Duration,
    listed: Vec<K>,
    paused_until: Instant,
}

impl<K> Default for Pacer<K> {
    fn default() -> Self {
        Self::new(PAUSE_PER_RECEIVER)
    }
}

impl<K> Pacer<K> {
    /// A pacer that pauses this long for each receiver that it has woken.
    #[must_use]
    pub fn new(pause_per_receiver: Duration) -> Self {
        Self {
            pause_per_receiver,
            listed: Vec::new(),
            paused_until: Instant::default(),
        }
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
        if !mem::replace(&mut outbox.is_listed, true) {
            self.listed.push(receiver);
        }
        None
    }

    /// The receivers whose outboxes are due, unless the pause after the last delivery is running.
    pub fn poll(&mut self, now: Instant) -> Option<Drain<'_, K>> {
        self.deadline().filter(|&at| at <= now)?;
        let receivers = u32::try_from(self.listed.len()).unwrap_or(u32::MAX);
        let pause = (self.pause_per_receiver * receivers).min(PAUSE_MAX);
        if pause >= PAUSE_MIN {
            self.paused_until = now + pause;
        }
        Some(self.listed.drain(..))
    }

    /// When [`poll`](Self::poll) has work.
    #[must_use]
    pub fn deadline(&self) -> Option<Instant> {
        (!self.listed.is_empty()).then_some(self.paused_until)
    }
}

impl Pacer<u64> {
    /// As [`push`](Self::push), for a v3 stream. Only events wait, because credit bounds only them.
    pub fn push_v3<'a>(
        &mut self,
        outbox: &'a mut Outbox<Notification>,
        notification: Notification,
    ) -> Option<Drain<'a, Notification>> {
        let WatchUpdate::Events(batch) = &notification.update else {
            return Some(outbox.take_with(notification));
        };
        let cost = batch.credit();
        self.push(notification.stream, outbox, notification, cost)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wide_delivery_delays_the_next_one_until_half_the_credit_is_used() {
        let (mut pacer, start) = (Pacer::default(), Instant(0));
        let mut outboxes = alloc::vec![Outbox::new(6); 100];
        for (receiver, outbox) in outboxes.iter_mut().enumerate() {
            assert!(pacer.push(receiver, outbox, 'a', 1).is_none());
        }
        for receiver in pacer.poll(start).expect("nothing was delivered before") {
            assert!(outboxes[receiver].take_due().eq(['a']));
        }
        assert!(pacer.push(0, &mut outboxes[0], 'b', 2).is_none());
        assert_eq!(pacer.deadline(), Some(start + PAUSE_MIN));
        assert!(pacer.poll(start).is_none());
        let urgent = pacer.push(0, &mut outboxes[0], 'c', 1);
        assert!(urgent.is_some_and(|items| items.eq(['b', 'c'])));
    }
}
