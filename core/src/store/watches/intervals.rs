//! Finds the watches whose range contains a key.
//!
//! A range is filed under the longest common prefix of its bounds, which all its keys share. A
//! lookup therefore visits only the prefixes of the key, and only those of a length that is in use.

use alloc::collections::{BTreeMap, BTreeSet};

use crate::ids::WatchId;
use crate::store::Value;
use crate::store::v3::KeyRange;

type Bucket = BTreeMap<KeyRange, BTreeSet<WatchId>>;

/// Buckets by prefix length, then by prefix. No map or set in it is empty.
#[derive(Clone, Debug, Default)]
pub(super) struct Intervals(BTreeMap<usize, BTreeMap<Value, Bucket>>);

/// The level of single keys, which match only as a whole.
const EXACT: usize = usize::MAX;

impl Intervals {
    pub(super) fn insert(&mut self, range: &KeyRange, watch: WatchId) {
        let (level, prefix) = slot(range);
        let bucket = self
            .0
            .entry(level)
            .or_default()
            .entry(Value::new(prefix))
            .or_default();
        bucket.entry(range.clone()).or_default().insert(watch);
    }

    pub(super) fn remove(&mut self, range: &KeyRange, watch: WatchId) {
        let (level, prefix) = slot(range);
        if let Some(buckets) = self.0.get_mut(&level)
            && let Some(bucket) = buckets.get_mut(prefix)
            && let Some(watches) = bucket.get_mut(range)
        {
            watches.remove(&watch);
            if watches.is_empty() {
                bucket.remove(range);
            }
            if bucket.is_empty() {
                buckets.remove(prefix);
            }
            if buckets.is_empty() {
                self.0.remove(&level);
            }
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn containing(&self, key: &[u8]) -> impl Iterator<Item = WatchId> {
        let levels = self
            .0
            .range(..=key.len())
            .chain(self.0.get_key_value(&EXACT));
        levels
            .filter_map(move |(&level, buckets)| buckets.get(key.get(..level).unwrap_or(key)))
            .flatten()
            .filter(move |(range, _)| range.contains(key))
            .flat_map(|(_, watches)| watches.iter().copied())
    }

    /// The watches whose range overlaps `first..=last`. Visits every range.
    pub(super) fn overlapping(&self, first: &[u8], last: &[u8]) -> impl Iterator<Item = WatchId> {
        let ranges = self.0.values().flat_map(BTreeMap::values).flatten();
        ranges
            .filter(move |(range, _)| *range.key <= *last && range.reaches(first))
            .flat_map(|(_, watches)| watches.iter().copied())
    }
}

fn slot(range: &KeyRange) -> (usize, &[u8]) {
    let length = match &*range.end {
        [] => return (EXACT, &range.key),
        [0] => 0,
        end => range
            .key
            .iter()
            .zip(end)
            .take_while(|(a, b)| a == b)
            .count(),
    };
    (length, &range.key[..length])
}
