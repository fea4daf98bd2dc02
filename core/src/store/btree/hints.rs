//! Search hints, which find a byte string in a tree node without reading the node's keys.
//!
//! Each key has its own allocation, so a plain binary search misses the CPU cache at every
//! comparison. A node therefore copies its keys' common prefix, and the next eight bytes of each
//! key, its *head*. Only keys with equal heads have to be compared in full.

use core::ops::Range;

use super::FANOUT;

/// Keys with a longer common prefix have equal heads more often, which only costs time.
const PREFIX_MAX: usize = if cfg!(test) { 4 } else { 64 };

pub(in crate::store) trait SortKey: Ord {
    /// The bytes that determine its order, if it is a byte string. Other keys get no hints.
    fn sort_bytes(&self) -> Option<&[u8]> {
        None
    }
}

impl SortKey for [u8] {
    #[inline]
    fn sort_bytes(&self) -> Option<&[u8]> {
        Some(self)
    }
}

/// The hints for a sorted list of items, which the caller passes in.
///
/// Invariant: each item's key starts with the prefix, and `heads` has its head at its position.
#[derive(Clone, Debug)]
pub(super) struct Hints {
    prefix_len: usize,
    prefix: [u8; PREFIX_MAX],
    heads: [u64; FANOUT],
}

impl Hints {
    pub(super) fn new<K: SortKey, T>(items: &[(K, T)]) -> Self {
        let mut keys = items.iter().map_while(|item| item.0.sort_bytes());
        let first = keys.next().unwrap_or_default();
        // The keys are sorted, so a prefix of both the first and the last is common to all.
        let last = keys.clone().last().unwrap_or(first);
        let common = first.iter().zip(last).take_while(|(a, b)| a == b);
        let mut hints = Self {
            prefix_len: common.take(PREFIX_MAX).count(),
            prefix: [0; PREFIX_MAX],
            heads: [0; FANOUT],
        };
        hints.prefix[..hints.prefix_len].copy_from_slice(&first[..hints.prefix_len]);
        for (slot, key) in hints.heads.iter_mut().zip([first].into_iter().chain(keys)) {
            *slot = head(&key[hints.prefix_len..]);
        }
        hints
    }

    /// The positions at which `key` may be, in a node with `len` items. Items before this range are
    /// less than `key`, and those after it are greater. The caller compares the others in full.
    #[inline(always)]
    pub(super) fn candidates(&self, key: &(impl SortKey + ?Sized), len: usize) -> Range<usize> {
        let Some(key) = key.sort_bytes() else {
            return 0..len;
        };
        let Some(rest) = key.strip_prefix(self.prefix()) else {
            return if key < self.prefix() { 0..0 } else { len..len };
        };
        let (heads, wanted) = (&self.heads[..len], head(rest));
        // A scan loads the cache lines in parallel, where a binary search would wait for each.
        let start = heads.iter().position(|&it| it >= wanted).unwrap_or(len);
        let equal = heads[start..].iter().position(|&it| it != wanted);
        start..equal.map_or(len, |count| start + count)
    }

    pub(super) fn insert<K: SortKey, T>(&mut self, items: &[(K, T)], at: usize) {
        let Some(key) = items[at].0.sort_bytes() else {
            return;
        };
        match key.strip_prefix(self.prefix()) {
            Some(rest) => {
                self.heads.copy_within(at..items.len() - 1, at + 1);
                self.heads[at] = head(rest);
            }
            None => *self = Self::new(items),
        }
    }

    pub(super) fn remove(&mut self, at: usize, count: usize) {
        self.heads.copy_within(at + count.., at);
    }

    #[inline]
    fn prefix(&self) -> &[u8] {
        &self.prefix[..self.prefix_len]
    }
}

/// The first eight bytes, padded with zeros. A lower head means a lower key.
#[inline]
fn head(bytes: &[u8]) -> u64 {
    if let Some(first) = bytes.first_chunk() {
        return u64::from_be_bytes(*first);
    }
    let padded = bytes.iter().zip((0..8).rev());
    padded.fold(0, |head, (&byte, at)| head | u64::from(byte) << (8 * at))
}
