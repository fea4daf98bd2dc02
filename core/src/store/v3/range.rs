//! Selects, sorts and limits the keys of a v3 range.

use alloc::vec::Vec;
use core::cmp::Ordering;

use super::partial::{Collected, Loading, Partial};
use super::{Error, KeyValue, OpResult, Range, SortBy};
use crate::ids::V3Revision;
use crate::store::Value;
use crate::store::key::{Key, Keys};
use crate::store::value_source::next_chunk;

impl Range {
    /// Reads the range from `keys`. In key order and without filters, it costs O(log n + limit). To
    /// sort by value, none of the range's values may be cold.
    pub(super) fn evaluate(&self, keys: &Keys, revision: V3Revision) -> Partial {
        if self.keys.end.is_empty() {
            let key = keys.get(&self.keys.key);
            let found = key.filter(|key| !self.count_only && self.admits(key));
            return self.result(
                revision,
                key.is_some().into(),
                found.map(|key| (&self.keys.key, key)).as_slice(),
            );
        }
        self.result(revision, keys.count(&self.keys), &self.select(keys))
    }

    /// Sorts by value, with only the best keys so far and one chunk of values in memory.
    pub(super) fn evaluate_by_value(
        &self,
        keys: &Keys,
        revision: V3Revision,
        loading: Loading<'_>,
    ) -> Result<OpResult, Error> {
        let mut admitted = keys
            .range(&self.keys)
            .filter(|it| self.admits(&it.1))
            .peekable();
        let (mut best, wanted) = (Vec::new(), self.max_keys().saturating_add(1));
        while admitted.peek().is_some() {
            let chunk = next_chunk(&mut admitted, usize::MAX, |(_, key)| key.value.len());
            let values = loading.values(chunk.iter().map(|(_, key)| key))?;
            best.extend(values.into_iter().zip(chunk));
            if best.len() > wanted || admitted.peek().is_none() {
                best.sort_by(|a, b| {
                    if self.descending {
                        b.0.cmp(&a.0)
                    } else {
                        a.0.cmp(&b.0)
                    }
                });
                best.truncate(wanted);
            }
        }
        let (mut found, more) = (Collected::default(), best.len() > self.max_keys());
        for (value, (name, key)) in best.into_iter().take(self.max_keys()) {
            found.push_with(
                name,
                key,
                if self.keys_only {
                    Value::default()
                } else {
                    value
                },
            );
        }
        let partial = found.into_range(revision, keys.count(&self.keys), more);
        partial.finish(loading)
    }

    pub(super) fn sorts_by_value(&self) -> bool {
        self.sort_by == SortBy::Value && !self.count_only && !self.keys.end.is_empty()
    }

    /// The size of the cold values that reading the range holds in memory together.
    pub(super) fn cold_bytes(&self, keys: &Keys) -> u64 {
        self.sum_of_returned(keys, |key| {
            key.value.cold().map_or(0, |it| it.length.into())
        })
    }

    /// An upper bound on the sum of `size` over the keys whose values the range returns.
    pub(super) fn sum_of_returned(&self, keys: &Keys, size: impl Fn(&Key) -> u64) -> u64 {
        if self.sorts_by_value() {
            let sizes = keys.range(&self.keys).map(|(_, key)| size(key));
            let (sum, largest) = sizes.fold((0, 0), |(sum, max), it| (sum + it, it.max(max)));
            return sum.min(largest.saturating_mul(self.max_keys() as u64));
        }
        let found = if self.keys_only {
            Vec::new()
        } else {
            self.select(keys)
        };
        (found.iter().take(self.max_keys()))
            .map(|(_, key)| size(key))
            .sum()
    }

    /// The keys to return in order, and possibly more after them.
    fn select<'a>(&self, keys: &'a Keys) -> Vec<(&'a Value, &'a Key)> {
        // One key beyond the limit shows whether there are `more`.
        let wanted = self.max_keys().saturating_add(1);
        let count = keys.count(&self.keys);
        // Only the last `tail` keys of the range can be returned: none for a count, the last
        // `wanted` for a descending read that can stop at its limit, and otherwise all of them.
        let tail = if self.count_only {
            0
        } else if self.descending && self.stops_early() {
            wanted
        } else {
            count
        };
        let admitted = keys
            .tail(&self.keys, tail)
            .map(|(name, key)| (name, key))
            .filter(|it| self.admits(it.1));
        let is_sorted = self.sort_by == SortBy::Key && !self.descending;
        let mut found: Vec<_> = admitted
            .take(if is_sorted { wanted } else { count })
            .collect();
        if !is_sorted {
            found.sort_by(|&a, &b| self.order(a, b));
        }
        found
    }

    pub(super) fn cost(&self, keys: &Keys) -> usize {
        if self.count_only || self.keys.end.is_empty() {
            1
        } else if self.stops_early() {
            keys.count(&self.keys).min(self.max_keys())
        } else {
            keys.count(&self.keys)
        }
    }

    /// The memory that [`evaluate`](Self::evaluate) frees before it returns, roughly.
    pub(super) fn temporary_bytes(&self, keys: &Keys) -> usize {
        self.cost(keys) * size_of::<(&Value, &Key)>()
    }

    pub(super) fn result_bytes(&self, keys: &Keys) -> usize {
        self.cost(keys).min(self.max_keys()) * size_of::<KeyValue>()
    }

    pub(super) fn is_page(&self, keys: &Keys) -> bool {
        self.limit > 0
            && !self.keys.end.is_empty()
            && self.sort_by == SortBy::Key
            && !self.count_only
            && keys.count(&self.keys) > self.max_keys()
    }

    fn result(&self, revision: V3Revision, count: usize, found: &[(&Value, &Key)]) -> Partial {
        let returned = &found[..found.len().min(self.max_keys())];
        let mut kvs = Collected::with_capacity(returned.len());
        let blank = self.keys_only.then(Value::default);
        for &(name, key) in returned {
            if let Some(blank) = &blank {
                kvs.push_with(name, key, blank.clone());
            } else {
                kvs.push(name, key);
            }
        }
        kvs.into_range(revision, count, found.len() > returned.len())
    }

    fn max_keys(&self) -> usize {
        usize::try_from(self.limit)
            .ok()
            .filter(|&limit| limit > 0)
            .unwrap_or(usize::MAX)
    }

    /// Whether the read can stop at its limit: it is in key order, and has no revision filter.
    fn stops_early(&self) -> bool {
        self.sort_by == SortBy::Key
            && (self.min_mod_revision, self.max_mod_revision) == (0, 0)
            && (self.min_create_revision, self.max_create_revision) == (0, 0)
    }

    /// Whether a key passes the revision filters, in which a maximum of 0 means none.
    fn admits(&self, key: &Key) -> bool {
        let is_within = |revision, min, max| revision >= min && (max == 0 || revision <= max);
        let meta = key.meta();
        is_within(
            meta.mod_revision,
            self.min_mod_revision,
            self.max_mod_revision,
        ) && is_within(
            meta.create_revision,
            self.min_create_revision,
            self.max_create_revision,
        )
    }

    fn order(&self, a: (&Value, &Key), b: (&Value, &Key)) -> Ordering {
        let (a, b) = if self.descending { (b, a) } else { (a, b) };
        match self.sort_by {
            SortBy::Key => a.0.cmp(b.0),
            SortBy::Version => a.1.meta().version.cmp(&b.1.meta().version),
            SortBy::Create => a.1.meta().create_revision.cmp(&b.1.meta().create_revision),
            SortBy::Mod => a.1.meta().mod_revision.cmp(&b.1.meta().mod_revision),
            SortBy::Value => a.1.value.bytes().cmp(&b.1.value.bytes()),
        }
    }
}
