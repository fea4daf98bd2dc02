//! Adds up sorted keys by prefix, in one pass and with bounded memory.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

use quorate_core::store::Usage;
use serde::{Deserialize, Serialize};

use super::names::escape;
use super::rules::RuleUse;

/// A longer prefix counts only toward its parents, which bounds the size of a report.
const PREFIX_BYTES_MAX: usize = 512;

const LARGEST_KEYS: usize = 10;

/// Selects the prefixes of a [`Breakdown`].
#[derive(Clone, Debug)]
pub struct SpaceQuery {
    /// Only keys that start with this are counted.
    pub prefix: Vec<u8>,
    /// How many further slashes a listed prefix may have. A key's leading slash does not count.
    pub depth: usize,
    /// How many prefixes are listed.
    pub limit: usize,
}

/// The response of `/admin/du`.
#[derive(Debug, Default, Deserialize, Serialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Space {
    /// The current keys.
    pub keys: Breakdown,
    /// The member's quota, if it has one.
    pub quota_bytes: Option<u64>,
    /// The quotas of the prefixes that overlap the requested one.
    pub limits: Vec<RuleUse>,
    /// The retained changes, if they were requested and could be read.
    pub history: Option<HistorySpace>,
    /// Why they could not be read.
    pub history_error: Option<String>,
}

/// The changes in history, each with the size of its key and of its new and old value.
#[derive(Debug, Default, Deserialize, Serialize)]
#[serde(default, rename_all = "camelCase")]
pub struct HistorySpace {
    /// The numbers and sizes of the changes.
    #[serde(flatten)]
    pub changes: Breakdown,
    /// Whether a part of the history is missing from them.
    pub is_estimate: bool,
}

/// Keys or changes below a prefix.
#[derive(Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub struct Breakdown {
    /// The number of all of them.
    pub count: u64,
    /// The size of all of them.
    pub bytes: u64,
    /// The largest prefixes first. Each comes after its parent, which includes it.
    pub prefixes: Vec<Entry>,
    /// The largest single keys first.
    pub largest: Vec<Entry>,
}

/// One prefix or key.
#[derive(Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub struct Entry {
    /// With `\xNN` for invisible bytes, and doubled backslashes.
    pub name: String,
    /// Its keys or changes.
    pub count: u64,
    /// Their size.
    pub bytes: u64,
}

/// Builds a [`Breakdown`] from keys in ascending order.
#[derive(Debug)]
pub struct Tally {
    query: SpaceQuery,
    total: Sum,
    /// The longest listed prefix of the last key.
    path: Vec<u8>,
    /// For each listed prefix of the last key: its length, and the total before its first key.
    open: Vec<(usize, Sum)>,
    prefixes: Largest,
    keys: Largest,
}

#[derive(Clone, Copy, Debug, Default)]
struct Sum {
    count: u64,
    bytes: u64,
}

/// The largest entries so far, as bytes, name and count. The heap's top is the next one to drop.
#[derive(Debug, Default)]
struct Largest(BinaryHeap<(Reverse<u64>, Vec<u8>, u64)>);

impl Tally {
    /// Starts without keys.
    #[must_use]
    pub fn new(query: SpaceQuery) -> Self {
        Self {
            query,
            total: Sum::default(),
            path: Vec::new(),
            open: Vec::new(),
            prefixes: Largest::default(),
            keys: Largest::default(),
        }
    }

    /// Counts a key as the quota does, unless it lacks the query's prefix.
    pub fn add_key(&mut self, key: &[u8], value_length: usize) {
        if key.starts_with(&self.query.prefix) {
            let bytes = (key.len() + value_length) as u64 + Usage::OVERHEAD_BYTES;
            self.add(key, 1, bytes);
        }
    }

    /// Adds a key to the total. Keys are sorted, so a prefix's sum is the growth of the total
    /// between its first and last key. This closes the prefixes that `key` has left, and opens its
    /// own.
    pub fn add(&mut self, key: &[u8], count: u64, bytes: u64) {
        self.keys.offer(key, Sum { count, bytes }, LARGEST_KEYS);
        while !key.starts_with(&self.path) {
            self.close();
        }
        let start = self.path.len().max(self.query.prefix.len()).max(1);
        let rest = key.get(start..key.len().min(PREFIX_BYTES_MAX));
        let slashes = memchr::memchr_iter(b'/', rest.unwrap_or_default());
        for slash in slashes.take(self.query.depth - self.open.len()) {
            self.path.extend(&key[self.path.len()..=start + slash]);
            self.open.push((self.path.len(), self.total));
        }
        self.total.count += count;
        self.total.bytes += bytes;
    }

    /// The result.
    #[must_use]
    pub fn finish(mut self) -> Breakdown {
        while !self.open.is_empty() {
            self.close();
        }
        Breakdown {
            count: self.total.count,
            bytes: self.total.bytes,
            prefixes: self.prefixes.into_entries(),
            largest: self.keys.into_entries(),
        }
    }

    fn close(&mut self) {
        if let Some((_, before)) = self.open.pop() {
            let sum = Sum {
                count: self.total.count - before.count,
                bytes: self.total.bytes - before.bytes,
            };
            self.prefixes.offer(&self.path, sum, self.query.limit);
        }
        let parent = self.open.last().map_or(0, |&(length, _)| length);
        self.path.truncate(parent);
    }
}

impl Largest {
    fn offer(&mut self, name: &[u8], Sum { count, bytes }: Sum, limit: usize) {
        if self.0.len() == limit {
            let smallest = self.0.peek();
            // Sizes are reversed, so `<` means that even the smallest kept entry outranks the new
            // one.
            if smallest.is_none_or(|(size, other, _)| (*size, &**other) < (Reverse(bytes), name)) {
                return;
            }
            self.0.pop();
        }
        self.0.push((Reverse(bytes), name.to_vec(), count));
    }

    fn into_entries(self) -> Vec<Entry> {
        let entry = |(Reverse(bytes), name, count): (_, Vec<u8>, _)| Entry {
            name: escape(&name),
            count,
            bytes,
        };
        self.0.into_sorted_vec().into_iter().map(entry).collect()
    }
}
