//! A Bloom filter of the keys that a slice changes, with which a read of one key skips the others.

use alloc::sync::Arc;
use alloc::vec;

use xxhash_rust::xxh3::xxh3_64;

/// Sixteen bits per row give about one false match in two hundred slices.
const ROWS_PER_WORD: usize = 4;

/// Each key sets four bits in one word. It is local to a member, and not stored.
#[derive(Clone, Debug)]
pub(in crate::store) struct KeyFilter(Arc<[u64]>);

impl KeyFilter {
    pub(in crate::store) fn hash(key: &[u8]) -> u64 {
        xxh3_64(key)
    }

    pub(super) fn new(hashes: &[u64]) -> Self {
        let mut words = vec![0; hashes.len().div_ceil(ROWS_PER_WORD).max(1)];
        for &hash in hashes {
            let (word, bits) = position(hash, words.len());
            words[word] |= bits;
        }
        Self(words.into())
    }

    pub(in crate::store) fn may_contain(&self, hash: u64) -> bool {
        let (word, bits) = position(hash, self.0.len());
        self.0[word] & bits == bits
    }
}

fn position(hash: u64, words: usize) -> (usize, u64) {
    let bits = (0..4).fold(0, |bits, n| bits | 1 << (hash >> (6 * n) & 63));
    ((hash >> 32) as usize % words, bits)
}

#[cfg(test)]
mod tests {
    use alloc::vec::Vec;

    use super::*;

    #[test]
    fn it_contains_its_keys_and_few_others() {
        let hash = |n: u32| KeyFilter::hash(&n.to_be_bytes());
        let hashes: Vec<_> = (0..10_000).map(hash).collect();
        let filter = KeyFilter::new(&hashes);
        assert!(hashes.iter().all(|&hash| filter.may_contain(hash)));
        let others = (10_000..20_000).filter(|&n| filter.may_contain(hash(n)));
        assert!(others.count() < 100);
    }
}
