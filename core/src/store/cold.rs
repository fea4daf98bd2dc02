//! A bounded cache of history slices read from disk for lagging watches.
//!
//! Watches share one read per slice. A slice stays cached while a watch reads it, so watches at
//! different positions cannot evict each other's slices. Other watches wait for a free slot.
//!
//! One revision can make a slice of any size, so the cache has a limit in bytes too. Beyond that,
//! it loads nothing more until watches have left the slices that it holds.
//!
//! The driver can choose to read only the values that the waiting watches need. If another watch
//! needs others, the slice is read again for all its readers. The earlier ones continue meanwhile,
//! so that a stream of new watches cannot hold them up.

use alloc::collections::{BTreeMap, BTreeSet, VecDeque};
use alloc::sync::Arc;
use alloc::vec::Vec;

use super::history::{SliceEvents, SliceId};
use super::v3::KeyRange;
use crate::ids::WatchId;
use crate::time::{Duration, Instant};

/// The limit in bytes is this much for each slot, which is twice the usual size of a slice.
pub(super) const SLOT_BYTES: usize = 16 << 20;

/// The most recent slice may exceed the limit for this long after its use. Its watch may only be
/// waiting for credit, and would otherwise read it again for each batch. The same goes for a slice
/// that was dropped and needed again, since a v2 client opens a new watch for each event.
const LINGER: Duration = Duration::from_secs(2);

/// Invariant: a needed slice is either in `queue` or in one of at most `slots_max` slots. Only
/// slots without readers are evicted.
#[derive(Clone, Debug)]
pub(super) struct ColdSlices {
    slots_max: usize,
    slots: BTreeMap<SliceId, Slot>,
    readers: BTreeMap<SliceId, BTreeSet<WatchId>>,
    queue: VecDeque<SliceId>,
    /// The slices that must be read again, until that is requested. They keep their slots.
    reloads: BTreeSet<SliceId>,
    uses: u64,
    /// The last `slots_max` slices that were dropped for their bytes.
    dropped: VecDeque<SliceId>,
    /// When the next slice that lingers is dropped.
    deadline: Option<Instant>,
}

#[derive(Clone, Debug)]
pub(super) struct Loaded {
    pub(super) events: SliceEvents,
    /// `None` if the events have all their values.
    pub(super) coverage: Option<Coverage>,
    pub(super) bytes: usize,
}

/// The keys whose events have their values, and those that have their previous values too, as
/// [`outermost`] orders them.
#[derive(Clone, Debug)]
pub(super) struct Coverage {
    pub(super) keys: Arc<[KeyRange]>,
    pub(super) previous: Arc<[KeyRange]>,
}

#[derive(Clone, Debug, Default)]
struct Slot {
    /// `None` until the first read has finished.
    loaded: Option<Loaded>,
    is_loading: bool,
    used: u64,
    lingers_until: Option<Instant>,
}

impl ColdSlices {
    pub(super) fn new(slots_max: usize) -> Self {
        assert!(slots_max > 0, "nothing could be read");
        Self {
            slots_max,
            slots: BTreeMap::new(),
            readers: BTreeMap::new(),
            queue: VecDeque::new(),
            reloads: BTreeSet::new(),
            uses: 0,
            dropped: VecDeque::new(),
            deadline: None,
        }
    }

    /// Slots beyond a lower limit are freed before the next load.
    pub(super) const fn set_slots_max(&mut self, slots_max: usize) {
        self.slots_max = slots_max;
    }

    /// Registers `watch` as a reader of `keys` in `slice`. Returns the events, or `None` if they
    /// must be loaded first.
    pub(super) fn read(
        &mut self,
        slice: SliceId,
        watch: WatchId,
        keys: &KeyRange,
        needs_previous: bool,
    ) -> Option<SliceEvents> {
        self.readers.entry(slice).or_default().insert(watch);
        self.uses += 1;
        match self.slots.get_mut(&slice) {
            Some(slot) => {
                (slot.used, slot.lingers_until) = (self.uses, None);
                let is_covered = |it: &Coverage| {
                    covers(
                        if needs_previous {
                            &it.previous
                        } else {
                            &it.keys
                        },
                        keys,
                    )
                };
                if let Some(loaded) = &slot.loaded
                    && loaded.coverage.as_ref().is_none_or(is_covered)
                {
                    return Some(loaded.events.clone());
                }
                // After a read that is in flight, the watch calls this again.
                if !slot.is_loading {
                    slot.is_loading = true;
                    self.reloads.insert(slice);
                }
                None
            }
            None => {
                if !self.queue.contains(&slice) {
                    self.queue.push_back(slice);
                }
                None
            }
        }
    }

    /// Whether `slice` was read for some keys, and has no event for any of them.
    pub(super) fn is_skipped(&self, slice: SliceId) -> bool {
        let loaded = self.slots.get(&slice).and_then(|slot| slot.loaded.as_ref());
        loaded.is_some_and(|it| it.coverage.is_some() && it.events.is_empty())
    }

    pub(super) fn readers(&self, slice: SliceId) -> impl Iterator<Item = &WatchId> {
        self.readers.get(&slice).into_iter().flatten()
    }

    pub(super) fn leave(&mut self, slice: SliceId, watch: WatchId) {
        if let Some(readers) = self.readers.get_mut(&slice) {
            readers.remove(&watch);
            if readers.is_empty() {
                self.readers.remove(&slice);
                self.queue.retain(|&queued| queued != slice);
            }
        }
    }

    /// Returns the next slice that the driver should load, if a slot is free or can be evicted.
    pub(super) fn next_to_load(&mut self) -> Option<SliceId> {
        if let Some(slice) = self.reloads.pop_first() {
            return Some(slice);
        }
        let &slice = self.queue.front()?;
        // A slice that lingers does not count, or one slow watch could hold up all others.
        if self.exceeds_limit(|slice| self.readers.contains_key(slice)) {
            return None;
        }
        while self.slots.len() >= self.slots_max {
            let oldest = *self.unread().first()?;
            self.slots.remove(&oldest);
        }
        self.queue.pop_front();
        let old = self.slots.insert(
            slice,
            Slot {
                used: self.uses,
                is_loading: true,
                ..Slot::default()
            },
        );
        assert!(old.is_none(), "slice {slice} is requested twice");
        Some(slice)
    }

    /// Removes a slice that no watch reads, if the cache exceeds its limit in bytes.
    pub(super) fn take_excess(&mut self, now: Instant) -> Option<(SliceId, SliceEvents)> {
        self.deadline = None;
        if self.slots.is_empty() || !self.exceeds_limit(|_| true) {
            return None;
        }
        for slice in self.unread() {
            let slot = self.slots.get_mut(&slice)?;
            let until = *slot.lingers_until.get_or_insert(now + LINGER);
            if now < until && (slot.used == self.uses || self.dropped.contains(&slice)) {
                self.deadline = Some(self.deadline.map_or(until, |it| it.min(until)));
                continue;
            }
            self.dropped.push_front(slice);
            self.dropped.truncate(self.slots_max);
            return Some((slice, self.slots.remove(&slice)?.loaded?.events));
        }
        None
    }

    pub(super) fn deadline(&self) -> Option<Instant> {
        self.deadline
    }

    fn exceeds_limit(&self, counts: impl Fn(&SliceId) -> bool) -> bool {
        let slots = self.slots.iter().filter(|(slice, _)| counts(slice));
        let sizes = slots.filter_map(|(_, slot)| Some(slot.loaded.as_ref()?.bytes));
        sizes.sum::<usize>() > self.slots_max.saturating_mul(SLOT_BYTES)
    }

    /// The loaded slices without readers, from the least recently used.
    fn unread(&self) -> Vec<SliceId> {
        let mut slots: Vec<_> = self.slots.iter().collect();
        slots.retain(|(slice, slot)| !slot.is_loading && !self.readers.contains_key(slice));
        slots.sort_by_key(|(_, slot)| slot.used);
        slots.into_iter().map(|(&slice, _)| slice).collect()
    }

    /// Stores the result of a load, which is `None` on failure. Returns the readers.
    pub(super) fn arrived(&mut self, slice: SliceId, loaded: Option<Loaded>) -> BTreeSet<WatchId> {
        match (self.slots.get_mut(&slice), loaded) {
            (Some(slot), Some(loaded)) => {
                (slot.loaded, slot.is_loading) = (Some(loaded), false);
            }
            (Some(_), None) => {
                self.slots.remove(&slice);
            }
            // A stale result, requested before a snapshot replaced the store.
            (None, _) => return BTreeSet::new(),
        }
        self.readers.get(&slice).cloned().unwrap_or_default()
    }

    pub(super) fn needed(&self) -> usize {
        self.readers.len()
    }

    /// Drops the loaded slices before `first`. Their readers end when they next scan.
    pub(super) fn forget_before(&mut self, first: SliceId) {
        self.slots
            .retain(|&id, slot| id >= first || slot.is_loading);
        for (_, slot) in self.slots.range_mut(..first) {
            slot.loaded = None;
        }
    }

    /// Empties the cache. Results of loads in flight will be ignored.
    pub(super) fn clear(&mut self) {
        *self = Self::new(self.slots_max);
    }
}

/// Sorts `ranges`, and drops those that are empty or within an earlier one. Of the rest that begin
/// at or before a key, the last then reaches furthest.
pub(super) fn outermost(mut ranges: Vec<KeyRange>) -> Arc<[KeyRange]> {
    ranges.retain(|range| !range.is_empty());
    ranges.sort_unstable_by(|a, b| a.key.cmp(&b.key));
    ranges.dedup_by(|later, earlier| earlier.covers(later));
    ranges.into()
}

fn covers(ranges: &[KeyRange], keys: &KeyRange) -> bool {
    let begun = &ranges[..ranges.partition_point(|it| it.key <= keys.key)];
    keys.is_empty() || begun.last().is_some_and(|it| it.covers(keys))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::{ChangeId, V2Index};

    const SLOTS: usize = 4;

    fn slice(revision: u64) -> SliceId {
        ChangeId::first_of(V2Index(revision))
    }

    fn watch(id: u64) -> WatchId {
        WatchId(id)
    }

    fn loaded(bytes: usize, keys: Option<Arc<[KeyRange]>>) -> Loaded {
        let coverage = keys.map(|keys| Coverage {
            previous: keys.clone(),
            keys,
        });
        Loaded {
            events: [].into(),
            coverage,
            bytes,
        }
    }

    #[test]
    fn a_slice_beyond_the_limit_in_bytes_is_dropped_soon_after_its_use() {
        let (mut cold, start) = (ColdSlices::new(SLOTS), Instant::default());
        assert!(
            cold.read(slice(1), watch(1), &KeyRange::all(), true)
                .is_none()
        );
        assert_eq!(cold.next_to_load(), Some(slice(1)));
        cold.arrived(slice(1), Some(loaded(SLOTS * SLOT_BYTES + 1, None)));
        assert!(
            cold.read(slice(2), watch(2), &KeyRange::all(), true)
                .is_none()
        );
        assert!(
            cold.read(slice(1), watch(1), &KeyRange::all(), true)
                .is_some()
        );
        assert!(cold.next_to_load().is_none() && cold.take_excess(start).is_none());
        cold.leave(slice(1), watch(1));
        assert_eq!(cold.next_to_load(), Some(slice(2)));
        assert!(cold.take_excess(start).is_none());
        assert_eq!(cold.deadline(), Some(start + LINGER));
        assert!(cold.take_excess(start + LINGER).is_some());
    }

    #[test]
    fn two_large_slices_that_are_read_in_turn_stay_until_both_are_idle() {
        let (mut cold, start, mut loads) = (ColdSlices::new(SLOTS), Instant::default(), 0);
        for id in [slice(1), slice(2)].repeat(10) {
            cold.read(id, watch(1), &KeyRange::all(), true);
            if let Some(id) = cold.next_to_load() {
                cold.arrived(id, Some(loaded(SLOTS * SLOT_BYTES + 1, None)));
                loads += 1;
            }
            cold.leave(id, watch(1));
            while cold.take_excess(start).is_some() {}
        }
        assert_eq!(loads, 4);
        while cold.take_excess(start + LINGER).is_some() {}
        assert!(cold.slots.is_empty());
    }

    #[test]
    fn a_slice_is_read_once_for_all_waiting_watches() {
        let mut cold = ColdSlices::new(SLOTS);
        assert!(
            cold.read(slice(1), watch(1), &KeyRange::all(), true)
                .is_none()
        );
        assert!(
            cold.read(slice(1), watch(2), &KeyRange::all(), true)
                .is_none()
        );
        assert_eq!(cold.next_to_load(), Some(slice(1)));
        assert_eq!(cold.next_to_load(), None);
        let woken = cold.arrived(slice(1), Some(loaded(0, None)));
        assert_eq!(woken, BTreeSet::from([watch(1), watch(2)]));
        assert!(
            cold.read(slice(1), watch(1), &KeyRange::all(), true)
                .is_some()
        );
        assert!(
            cold.arrived(slice(9), Some(loaded(0, None))).is_empty(),
            "no watch waits for this slice"
        );
    }

    #[test]
    fn a_slice_being_read_is_not_evicted() {
        let mut cold = ColdSlices::new(SLOTS);
        let last = SLOTS as u64 + 1;
        for id in 1..=last {
            assert!(
                cold.read(slice(id), watch(id), &KeyRange::all(), true)
                    .is_none()
            );
        }
        let requested: Vec<_> = core::iter::from_fn(|| cold.next_to_load()).collect();
        assert_eq!(
            requested.len(),
            SLOTS,
            "the last slice waits for a free slot"
        );
        for &id in &requested {
            cold.arrived(id, Some(loaded(0, None)));
        }
        assert_eq!(cold.next_to_load(), None, "every slot is in use by a watch");
        cold.leave(slice(2), watch(2));
        assert_eq!(cold.next_to_load(), Some(slice(last)));
        assert!(
            cold.read(slice(1), watch(1), &KeyRange::all(), true)
                .is_some()
        );
        assert!(
            cold.read(slice(2), watch(2), &KeyRange::all(), true)
                .is_none(),
            "the slice that its watch left was evicted"
        );
    }

    #[test]
    fn a_slice_that_was_read_for_other_keys_is_read_again_while_its_readers_continue() {
        let (mut cold, id) = (ColdSlices::new(SLOTS), slice(1));
        let (first, second) = (KeyRange::new(b"a", b"c"), KeyRange::new(b"b", b"d"));
        assert!(cold.read(id, watch(1), &first, true).is_none());
        assert_eq!(cold.next_to_load(), Some(id));
        cold.arrived(id, Some(loaded(0, Some([first.clone()].into()))));
        assert!(cold.read(id, watch(1), &first, true).is_some() && cold.is_skipped(id));
        assert!(cold.read(id, watch(2), &second, true).is_none());
        assert_eq!((cold.next_to_load(), cold.next_to_load()), (Some(id), None));
        assert!(cold.read(id, watch(1), &first, true).is_some());
        let (inner, empty) = (KeyRange::new(b"b", b""), KeyRange::new(b"z", b"a"));
        let all = [inner, second, empty, first];
        cold.arrived(id, Some(loaded(0, Some(outermost(all.to_vec())))));
        assert!(
            all.iter()
                .all(|it| cold.read(id, watch(2), it, true).is_some())
        );
    }

    #[test]
    fn no_slice_is_read_for_a_watch_that_has_left() {
        let mut cold = ColdSlices::new(SLOTS);
        assert!(
            cold.read(slice(1), watch(1), &KeyRange::all(), true)
                .is_none()
        );
        cold.leave(slice(1), watch(1));
        assert_eq!(cold.next_to_load(), None);
    }
}
