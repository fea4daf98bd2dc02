//! A Bloom filter of the keys that a history slice changes. A read of one key uses it to skip the
//! slices that do not change that key.

use alloc::boxed::Box;
use alloc::sync::Arc;
use core::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use xxhash_rust::xxh3::xxh3_64;

/// Sixteen bits per row give about one false match in two hundred slices.
const ROWS_PER_WORD: usize = 4;

/// Limits the allocation for a number of rows that comes from the disk.
const WORDS_MAX: usize = 1 << 20;

/// Each key sets four bits in one word. The filter is local to a member, and not stored: after a
/// restart, the first read that loads a slice fills its filter, on any thread. Clones share the
/// bits.
#[derive(Clone, Debug)]
pub(in crate::store) struct KeyFilter(Arc<Bits>);

#[derive(Debug)]
struct Bits {
    words: Box<[AtomicU64]>,
    is_filled: AtomicBool,
}

impl KeyFilter {
    pub(in crate::store) fn hash(key: &[u8]) -> u64 {
        xxh3_64(key)
    }

    pub(super) fn new(hashes: &[u64]) -> Self {
        let filter = Self::unfilled(hashes.len() as u64);
        filter.fill(hashes.iter().copied());
        filter
    }

    /// A filter for this many rows, which matches every key until it is filled.
    pub(super) fn unfilled(rows: u64) -> Self {
        let words = usize::try_from(rows).map_or(WORDS_MAX, |it| it.div_ceil(ROWS_PER_WORD));
        let words = (0..words.clamp(1, WORDS_MAX)).map(|_| AtomicU64::new(0));
        Self(Arc::new(Bits {
            words: words.collect(),
            is_filled: AtomicBool::new(false),
        }))
    }

    /// Adds the hashes of all keys in the slice, unless that has been done.
    pub(in crate::store) fn fill(&self, hashes: impl Iterator<Item = u64>) {
        if self.0.is_filled.load(Ordering::Acquire) {
            return;
        }
        for hash in hashes {
            let (word, bits) = position(hash, self.0.words.len());
            self.0.words[word].fetch_or(bits, Ordering::Relaxed);
        }
        // A reader that sees this also sees every bit, so it cannot skip a slice with its key.
        self.0.is_filled.store(true, Ordering::Release);
    }

    pub(in crate::store) fn may_contain(&self, hash: u64) -> bool {
        let (word, bits) = position(hash, self.0.words.len());
        !self.0.is_filled.load(Ordering::Acquire)
            || self.0.words[word].load(Ordering::Relaxed) & bits == bits
    }
}

/// The word that a key uses, and its four bits there, each chosen by six bits of the hash.
fn position(hash: u64, words: usize) -> (usize, u64) {
    let bits = (0..4).fold(0, |bits, n| bits | 1 << (hash >> (6 * n) & 63));
    ((hash >> 32) as usize % words, bits)
}

#[cfg(test)]
mod tests {
    use alloc::vec::Vec;

    use super::*;

    #[test]
    fn the_filter_has_no_false_negatives_and_few_false_positives() {
        let hash = |n: u32| KeyFilter::hash(&n.to_be_bytes());
        let hashes: Vec<_> = (0..10_000).map(hash).collect();
        let filter = KeyFilter::new(&hashes);
        assert!(hashes.iter().all(|&hash| filter.may_contain(hash)));
        let false_positives = (10_000..20_000).filter(|&n| filter.may_contain(hash(n)));
        assert!(false_positives.count() < 100);
    }
}
