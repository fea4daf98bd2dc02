//! A bounded buffer of the most recent timeline items.

use std::collections::VecDeque;

/// Items kept of each kind: enough for minutes, and few enough for the page to open quickly.
const KEPT: usize = 40_000;

/// The most recent items of one kind.
#[derive(Clone, Debug)]
pub struct Ring<T> {
    kept: VecDeque<T>,
    dropped: u64,
    max: usize,
}

impl<T> Default for Ring<T> {
    fn default() -> Self {
        Self::new(KEPT)
    }
}

impl<T> Ring<T> {
    pub(super) const fn new(max: usize) -> Self {
        Self {
            kept: VecDeque::new(),
            dropped: 0,
            max,
        }
    }

    pub(super) fn push(&mut self, item: T) {
        if self.kept.len() == self.max {
            self.kept.pop_front();
            self.dropped += 1;
        }
        self.kept.push_back(item);
    }

    /// The retained items, oldest first.
    pub fn iter(&self) -> impl Iterator<Item = &T> {
        self.kept.iter()
    }

    /// The number of older items that were dropped.
    #[must_use]
    pub const fn dropped(&self) -> u64 {
        self.dropped
    }
}
