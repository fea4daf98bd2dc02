//! Indexes of history slices by key, which lagging watches share.
//!
//! Without them, each of many watches that resume from history would scan all of it. An index costs
//! several scans to build, so a slice gets one only after watches have wasted that much on it.

use alloc::collections::{BTreeSet, VecDeque};
use alloc::vec::Vec;

use crate::ids::ChangeId;
use crate::store::{Record, SliceId, Value};
use crate::work::{self, Meter};

/// Watches that catch up together move through the slices together, so few are in use at once.
const INDEXES_MAX: usize = 8;

#[derive(Clone, Debug, Default)]
pub(super) struct KeyIndexes(VecDeque<KeyIndex>);

#[derive(Clone, Debug)]
pub(super) struct KeyIndex {
    slice: SliceId,
    records: BTreeSet<(Value, ChangeId)>,
    /// The records that watches have visited without a match since the index was last complete.
    pub(super) wasted: u64,
}

impl KeyIndexes {
    pub(super) fn forget_before(&mut self, first: SliceId) {
        self.0.retain(|index| index.slice >= first);
    }

    pub(super) fn forget(&mut self, slice: SliceId) {
        self.0.retain(|index| index.slice != slice);
    }

    /// The index of `slice`, which is empty if it is new. The least recently used one makes way.
    pub(super) fn of(&mut self, slice: SliceId) -> &mut KeyIndex {
        let found = self.0.iter().rposition(|it| it.slice == slice);
        let index = found.and_then(|at| self.0.remove(at));
        if self.0.len() == INDEXES_MAX {
            self.0.pop_front();
        }
        self.0.push_back(index.unwrap_or(KeyIndex {
            slice,
            records: BTreeSet::new(),
            wasted: 0,
        }));
        self.0.back_mut().expect("it was just added")
    }
}

impl KeyIndex {
    /// Whether to use this index: it is complete, or scans of `slice` have visited `ratio` times as
    /// many records as it would take to complete it.
    pub(super) fn is_worthwhile(&self, slice: &[Record], ratio: u64) -> bool {
        let missing = slice.len().saturating_sub(self.records.len());
        self.wasted >= missing as u64 * ratio
    }

    /// Adds the missing records of `slice` while there is budget. Returns whether it covers them
    /// all.
    pub(super) fn complete(&mut self, slice: &[Record], work: &mut Meter) -> bool {
        for record in slice.iter().skip(self.records.len()) {
            if !work.has_budget() {
                return false;
            }
            work.add(work::LOOKUP);
            self.records.insert((record.key(), record.id()));
        }
        self.wasted = 0;
        true
    }

    /// Selects the `records` whose key is `first` or a later one that `is_within` accepts, in
    /// order. `None` if the index has more than `limit` matches, which can include records before
    /// `records`.
    pub(super) fn select(
        &self,
        records: &[Record],
        first: &Value,
        is_within: impl Fn(&[u8]) -> bool,
        limit: usize,
    ) -> Option<Vec<Record>> {
        let entries = self.records.range((first.clone(), records.first()?.id())..);
        let entries = entries.take_while(|(key, _)| is_within(key));
        let mut ids: Vec<_> = entries.take(limit + 1).map(|&(_, id)| id).collect();
        if ids.len() > limit {
            return None;
        }
        ids.sort_unstable();
        let found = |id| records.binary_search_by_key(id, Record::id).ok();
        Some(
            ids.iter()
                .filter_map(found)
                .map(|at| records[at].clone())
                .collect(),
        )
    }
}
