//! The deterministic priority queue of pending events.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

use crate::env::clock::Time;
use crate::trace::event::Event;

/// Ordered by time, kind, node and insertion, so that simultaneous events replay alike.
#[derive(Debug)]
pub(crate) struct Queue<E> {
    heap: BinaryHeap<Reverse<HeapEntry>>,
    /// Events are large, so the heap holds only their slot numbers.
    slots: Vec<Option<E>>,
    free: Vec<usize>,
    inserted: u64,
}

/// Orders events that are due at the same instant.
pub(crate) trait Ranked {
    /// The rank of the event's kind and of its node.
    fn rank(&self) -> (u8, u8);
}

impl Ranked for Event {
    fn rank(&self) -> (u8, u8) {
        let (kind, subject) = self.kind_and_subject();
        // Remaining ties are broken by insertion order.
        (kind, u8::try_from(subject).unwrap_or(u8::MAX))
    }
}

#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct HeapEntry {
    time: Time,
    /// Kind, node and insertion number, from the highest bits down.
    tie_breaker: u64,
    slot: usize,
}

impl<E: Ranked> Queue<E> {
    /// Creates an empty queue.
    #[must_use]
    pub(crate) fn new() -> Self {
        Self {
            heap: BinaryHeap::new(),
            slots: Vec::new(),
            free: Vec::new(),
            inserted: 0,
        }
    }

    /// Schedules `event` at `time`.
    pub(crate) fn push(&mut self, time: Time, event: E) {
        self.push_ranked(time, event.rank(), event);
    }

    /// Schedules `event` at `time`, ahead of the events scheduled for then with `push`.
    pub(crate) fn push_first(&mut self, time: Time, event: E) {
        self.push_ranked(time, (0, 0), event);
    }

    fn push_ranked(&mut self, time: Time, (kind, node): (u8, u8), event: E) {
        self.inserted += 1;
        assert!(self.inserted < 1 << 48, "event counter overflow");
        let tie_breaker = u64::from(kind) << 56 | u64::from(node) << 48 | self.inserted;
        let slot = self.free.pop().unwrap_or_else(|| {
            self.slots.push(None);
            self.slots.len() - 1
        });
        self.slots[slot] = Some(event);
        self.heap.push(Reverse(HeapEntry {
            time,
            tie_breaker,
            slot,
        }));
    }

    /// Removes and returns the earliest event.
    pub(crate) fn pop(&mut self) -> Option<(Time, E)> {
        let Reverse(entry) = self.heap.pop()?;
        self.free.push(entry.slot);
        let event = self.slots[entry.slot]
            .take()
            .expect("a heap entry has a slot");
        Some((entry.time, event))
    }
}

impl<E: Ranked> Default for Queue<E> {
    fn default() -> Self {
        Self::new()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    impl Ranked for (u8, u8, char) {
        fn rank(&self) -> (u8, u8) {
            (self.0, self.1)
        }
    }

    #[test]
    fn ties_are_broken_by_kind_then_node_then_insertion() {
        let mut queue = Queue::new();
        queue.push(Time(2), (0, 0, 'f'));
        queue.push(Time(1), (1, 0, 'd'));
        queue.push(Time(1), (0, 1, 'b'));
        queue.push(Time(1), (0, 1, 'c'));
        queue.push(Time(1), (0, 0, 'a'));
        queue.push(Time(1), (1, 1, 'e'));
        let order: String = std::iter::from_fn(|| queue.pop())
            .map(|(_, e)| e.2)
            .collect();
        assert_eq!(order, "abcdef");
    }

    #[test]
    fn prioritized_events_keep_their_order() {
        let mut queue = Queue::new();
        queue.push(Time(1), (0, 1, 'c'));
        queue.push_first(Time(1), (9, 9, 'a'));
        queue.push_first(Time(1), (1, 0, 'b'));
        let order: String = std::iter::from_fn(|| queue.pop())
            .map(|(_, e)| e.2)
            .collect();
        assert_eq!(order, "abc");
    }
}
