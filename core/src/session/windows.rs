//! Divides the flow-control credit of a v3 stream, in bytes, between its watches.
//!
//! A watch's *window* is its credit plus its unread events, and a *full* one has the largest size.
//! It starts small, so that a watch that is not read costs little more than its cursor, and grows
//! by what the watch reads. After each period, a window shrinks to what its watch has read in that
//! period. A period ends when the stream has read one full window, so all windows together exceed
//! their minimum sizes by about two full windows, however many watches the stream has.

use alloc::collections::{BTreeMap, BTreeSet};
use core::mem;

use crate::ids::WatchId;

const GROWTH_MAX: u32 = 512;

#[derive(Clone, Debug)]
pub(super) struct Windows {
    smallest: u32,
    largest: u32,
    watches: BTreeMap<WatchId, Window>,
    /// The watches whose window is above the smallest, and the sum of those differences.
    grown: BTreeSet<WatchId>,
    growth: usize,
    pub(super) may_grow: bool,
    /// The number of the current period, and the bytes that all watches have read in it.
    period: u64,
    read_in_period: u32,
}

#[derive(Clone, Copy, Debug)]
struct Window {
    size: u32,
    /// Read, but not yet returned as credit.
    unreturned: u32,
    /// The last period in which the watch was read, and the bytes read in that period.
    read_period: u64,
    read_bytes: u32,
}

impl Windows {
    pub(super) fn new(largest: u32) -> Self {
        Self {
            smallest: (largest / GROWTH_MAX).max(1),
            largest,
            watches: BTreeMap::new(),
            grown: BTreeSet::new(),
            growth: 0,
            may_grow: true,
            period: 0,
            read_in_period: 0,
        }
    }

    pub(super) const fn initial(&self) -> u32 {
        self.smallest
    }

    pub(super) const fn growth(&self) -> usize {
        self.growth
    }

    pub(super) fn insert(&mut self, watch: WatchId) {
        let window = Window {
            size: self.smallest,
            unreturned: 0,
            read_period: self.period,
            read_bytes: 0,
        };
        self.watches.insert(watch, window);
    }

    pub(super) fn remove(&mut self, watch: WatchId) {
        if let Some(window) = self.watches.remove(&watch) {
            self.growth -= (window.size - self.smallest) as usize;
            self.grown.remove(&watch);
        }
        let has_grown = !self.grown.is_empty();
        assert_eq!(
            has_grown,
            self.growth > 0,
            "only grown windows have extra credit"
        );
    }

    pub(super) fn read(
        &mut self,
        watch: WatchId,
        bytes: u32,
        mut adjust: impl FnMut(WatchId, i64),
    ) {
        let Some(window) = self.watches.get_mut(&watch) else {
            return;
        };
        let read = window.read_in(self.period).saturating_add(bytes);
        (window.read_period, window.read_bytes) = (self.period, read);
        window.unreturned = window.unreturned.saturating_add(bytes);
        // Credit is returned in batches of half a window, rather than for each read.
        if window.unreturned >= window.size.div_ceil(2) {
            // A watch that has read less than its window in this period does not need more.
            let size = match self.may_grow && read >= window.size {
                true => window.size.saturating_add(window.unreturned),
                false => window.size,
            };
            adjust(watch, self.resize(watch, size));
        }
        self.read_in_period = self.read_in_period.saturating_add(bytes);
        if self.read_in_period >= self.largest {
            self.end_period(adjust);
        }
    }

    /// Shrinks each grown window to what its watch has read in this period, and begins the next.
    pub(super) fn end_period(&mut self, mut adjust: impl FnMut(WatchId, i64)) {
        for watch in self.grown.clone() {
            let window = self.watches[&watch];
            let needed = self.smallest.saturating_add(window.read_in(self.period));
            if needed < window.size {
                adjust(watch, self.resize(watch, needed));
            }
        }
        self.period += 1;
        self.read_in_period = 0;
    }

    /// Resizes a window, and returns the resulting change of credit. That includes all bytes read,
    /// so a watch without unread events is left with its whole window, and cannot stall.
    fn resize(&mut self, watch: WatchId, size: u32) -> i64 {
        let window = self.watches.get_mut(&watch).expect("the watch is open");
        let size = size.min(self.largest).max(self.smallest);
        let old = mem::replace(&mut window.size, size);
        self.growth = self.growth + size as usize - old as usize;
        if size > self.smallest {
            self.grown.insert(watch);
        } else {
            self.grown.remove(&watch);
        }
        i64::from(mem::take(&mut window.unreturned)) + i64::from(size) - i64::from(old)
    }
}

impl Window {
    const fn read_in(&self, period: u64) -> u32 {
        if self.read_period == period {
            self.read_bytes
        } else {
            0
        }
    }
}

#[cfg(test)]
mod tests {
    use alloc::vec;

    use proptest::prelude::*;

    use super::*;

    const WINDOW_BYTES_MAX: u32 = 1 << 20;

    fn open(watches: u64) -> Windows {
        let mut windows = Windows::new(WINDOW_BYTES_MAX);
        (0..watches).for_each(|watch| windows.insert(WatchId(watch)));
        windows
    }

    #[test]
    fn credit_moves_from_idle_watches_to_a_busy_one() {
        let mut windows = open(1000);
        for watch in (0..1000).map(WatchId) {
            (0..100).for_each(|_| windows.read(watch, 1000, |_, _| {}));
        }
        (0..4000).for_each(|_| windows.read(WatchId(0), 1000, |_, _| {}));
        assert_eq!(windows.watches[&WatchId(0)].size, WINDOW_BYTES_MAX);
        assert_eq!(windows.grown.len(), 1);
        (0..2).for_each(|_| windows.end_period(|_, _| {}));
        assert_eq!(windows.growth(), 0);
    }

    proptest! {
        #[test]
        fn credit_is_conserved_and_bounded(
            reads in prop::collection::vec((0..20_u8, 1..200_000_u32), 0..400)
        ) {
            let mut windows = open(20);
            let mut credit = vec![i64::from(windows.initial()); 20];
            for (watch, bytes) in reads {
                credit[usize::from(watch)] -= i64::from(bytes);
                let adjust = |watch: WatchId, change| {
                    credit[usize::try_from(watch.0).unwrap()] += change;
                };
                windows.read(WatchId(watch.into()), bytes, adjust);
                for (window, &credit) in windows.watches.values().zip(&credit) {
                    prop_assert!(credit > 0);
                    prop_assert_eq!(credit + i64::from(window.unreturned), i64::from(window.size));
                }
                prop_assert!(windows.growth() <= 3 * WINDOW_BYTES_MAX as usize);
            }
        }
    }
}
