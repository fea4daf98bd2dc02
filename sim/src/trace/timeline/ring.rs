//! A bounded buffer of the most recent timeline items.

use std::collections::VecDeque;

/// Items kept of each kind: enough for minutes, and few enough for the page to open quickly.
const CAPACITY: usize = 40_000;

/// The most recent items of one kind.
#[derive(Clone, Debug)]
pub struct Ring<T> {
    items: VecDeque<T>,
    dropped: u64,
    capacity: usize,
}

impl<T> Default for Ring<T> {
    fn default() -> Self {
        Self::new(CAPACITY)
    }
}

impl<T> Ring<T> {
    pub(super) const fn new(capacity: usize) -> Self {
        Self {
            items: VecDeque::new(),
            dropped: 0,
            capacity,
        }
    }

    pub(super) fn push(&mut self, item: T) {
        if self.items.len() == self.capacity {
            self.items.pop_front();
            self.dropped += 1;
        }
        self.items.push_back(item);
    }

    /// The retained items, oldest first.
    pub(crate) fn iter(&self) -> impl Iterator<Item = &T> {
        self.items.iter()
    }

    /// The number of older items that were dropped.
    #[must_use]
    pub(crate) const fn dropped(&self) -> u64 {
        self.dropped
    }
}
