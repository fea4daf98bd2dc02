//! A bounded cache of history slices read from disk for lagging watches.
//!
//! Watches share one read per slice. A slice stays cached while a watch reads it, so watches at
//! different positions cannot evict each other's slices. Other watches wait for a free slot.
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
}

#[derive(Clone, Debug, Default)]
struct Slot {
    /// `None` until the first read has finished.
    events: Option<SliceEvents>,
    /// The keys whose events have their values, as [`outermost`] orders them; `None` for all.
    keys: Option<Arc<[KeyRange]>>,
    is_loading: bool,
    used: u64,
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
    ) -> Option<SliceEvents> {
        self.readers.entry(slice).or_default().insert(watch);
        self.uses += 1;
        match self.slots.get_mut(&slice) {
            Some(slot) => {
                slot.used = self.uses;
                if slot.events.is_some() && slot.keys.as_deref().is_none_or(|it| covers(it, keys)) {
                    return slot.events.clone();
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
        let slot = self.slots.get(&slice).filter(|slot| slot.keys.is_some());
        slot.is_some_and(|slot| slot.events.as_ref().is_some_and(|it| it.is_empty()))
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
        while self.slots.len() >= self.slots_max {
            let held = self.slots.iter().filter(|(_, slot)| !slot.is_loading);
            let unread = held.filter(|(slice, _)| !self.readers.contains_key(slice));
            let (&oldest, _) = unread.min_by_key(|(_, slot)| slot.used)?;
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

    /// Stores the result of a load for `keys`, which is `None` on failure. Returns the readers.
    pub(super) fn arrived(
        &mut self,
        slice: SliceId,
        keys: Option<Arc<[KeyRange]>>,
        events: Option<SliceEvents>,
    ) -> BTreeSet<WatchId> {
        match (self.slots.get_mut(&slice), events) {
            (Some(slot), Some(events)) => {
                (slot.events, slot.keys, slot.is_loading) = (Some(events), keys, false);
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
            slot.events = None;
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

    #[test]
    fn a_slice_is_read_once_for_all_waiting_watches() {
        let mut cold = ColdSlices::new(SLOTS);
        assert!(cold.read(slice(1), watch(1), &KeyRange::all()).is_none());
        assert!(cold.read(slice(1), watch(2), &KeyRange::all()).is_none());
        assert_eq!(cold.next_to_load(), Some(slice(1)));
        assert_eq!(cold.next_to_load(), None);
        let woken = cold.arrived(slice(1), None, Some([].into()));
        assert_eq!(woken, BTreeSet::from([watch(1), watch(2)]));
        assert!(cold.read(slice(1), watch(1), &KeyRange::all()).is_some());
        assert!(
            cold.arrived(slice(9), None, Some([].into())).is_empty(),
            "no watch waits for this slice"
        );
    }

    #[test]
    fn a_slice_being_read_is_not_evicted() {
        let mut cold = ColdSlices::new(SLOTS);
        let last = SLOTS as u64 + 1;
        for id in 1..=last {
            assert!(cold.read(slice(id), watch(id), &KeyRange::all()).is_none());
        }
        let requested: Vec<_> = core::iter::from_fn(|| cold.next_to_load()).collect();
        assert_eq!(
            requested.len(),
            SLOTS,
            "the last slice waits for a free slot"
        );
        for &id in &requested {
            cold.arrived(id, None, Some([].into()));
        }
        assert_eq!(cold.next_to_load(), None, "every slot is in use by a watch");
        cold.leave(slice(2), watch(2));
        assert_eq!(cold.next_to_load(), Some(slice(last)));
        assert!(cold.read(slice(1), watch(1), &KeyRange::all()).is_some());
        assert!(
            cold.read(slice(2), watch(2), &KeyRange::all()).is_none(),
            "the slice that its watch left was evicted"
        );
    }

    #[test]
    fn a_slice_that_was_read_for_other_keys_is_read_again_while_its_readers_continue() {
        let (mut cold, id) = (ColdSlices::new(SLOTS), slice(1));
        let (first, second) = (KeyRange::new(b"a", b"c"), KeyRange::new(b"b", b"d"));
        assert!(cold.read(id, watch(1), &first).is_none());
        assert_eq!(cold.next_to_load(), Some(id));
        cold.arrived(id, Some([first.clone()].into()), Some([].into()));
        assert!(cold.read(id, watch(1), &first).is_some() && cold.is_skipped(id));
        assert!(cold.read(id, watch(2), &second).is_none());
        assert_eq!((cold.next_to_load(), cold.next_to_load()), (Some(id), None));
        assert!(cold.read(id, watch(1), &first).is_some());
        let (inner, empty) = (KeyRange::new(b"b", b""), KeyRange::new(b"z", b"a"));
        let all = [inner, second, empty, first];
        cold.arrived(id, Some(outermost(all.to_vec())), Some([].into()));
        assert!(all.iter().all(|it| cold.read(id, watch(2), it).is_some()));
    }

    #[test]
    fn no_slice_is_read_for_a_watch_that_has_left() {
        let mut cold = ColdSlices::new(SLOTS);
        assert!(cold.read(slice(1), watch(1), &KeyRange::all()).is_none());
        cold.leave(slice(1), watch(1));
        assert_eq!(cold.next_to_load(), None);
    }
}
