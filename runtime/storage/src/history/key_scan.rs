//! Adds up the stored records by key, in key order, by merging the indexes of the slices.
//!
//! Each slice has a cursor, and the one that is furthest behind reads its next batch of keys. The
//! sum of a key is final once every cursor has passed it. So besides the records that were in
//! memory anyway, a scan holds at most one batch per slice, however many keys there are.

use std::collections::{BTreeMap, BTreeSet};

use quorate_core::store::v3::HistoryView;
use quorate_core::store::{SliceId, Value};

use super::SliceFiles;
use super::index::KeyBatch;

/// A pass ends once it has read and reported this much. Rebuilding an index ends it too. It is
/// a few hundred reads, which fit a request's timeout even on a slow disk.
const PASS_BYTES: usize = 1 << 20;

/// A scan in progress.
#[derive(Debug, Default)]
pub struct KeyScan {
    prefix: Vec<u8>,
    batch_bytes: usize,
    /// For each unfinished slice, the key at which its next batch starts.
    cursors: BTreeSet<(Vec<u8>, SliceId)>,
    rebuilt: BTreeSet<SliceId>,
    /// The number and size of the records so far, for the keys that have not been reported.
    sums: BTreeMap<Value, (u64, u64)>,
    has_gap: bool,
}

impl KeyScan {
    /// Starts a scan of the records with `prefix` after a revision, or of all if `after` is -1.
    /// Reads at most one slice.
    #[must_use]
    pub fn new(files: &SliceFiles, view: &HistoryView, after: i64, prefix: &[u8]) -> Self {
        let (mut scan, mut slices) = (Self::default(), Vec::new());
        let mut reader = files.reader(&|| true);
        let visited = view.visit_records(after, &mut reader, &mut slices, &mut |key, bytes| {
            if key.starts_with(prefix) {
                scan.add(key.clone(), 1, bytes as u64);
            }
        });
        let share = files.directory.disk().limits().key_scan_bytes / slices.len().max(1);
        Self {
            prefix: prefix.to_vec(),
            batch_bytes: share.min(PASS_BYTES),
            cursors: slices.into_iter().map(|id| (prefix.to_vec(), id)).collect(),
            has_gap: visited.is_err(),
            ..scan
        }
    }

    /// Runs one pass, which reports the next keys, each with the number and size of its records.
    pub fn advance(&mut self, files: &SliceFiles, report: &mut dyn FnMut(&[u8], u64, u64)) {
        let mut work = 0;
        while work < PASS_BYTES && !self.is_finished() {
            if let Some(first) = self.sums.first_entry()
                && (self.cursors.first()).is_none_or(|(from, _)| first.key()[..] < from[..])
            {
                let (key, (changes, bytes)) = first.remove_entry();
                report(&key, changes, bytes);
                work += KeyBatch::entry_bytes(&key);
            } else if let Some((from, id)) = self.cursors.pop_first() {
                work += self.read_batch(files, id, &from);
            }
        }
    }

    /// Whether every key has been reported.
    #[must_use]
    pub fn is_finished(&self) -> bool {
        self.cursors.is_empty() && self.sums.is_empty()
    }

    /// Whether a slice was not counted in full, because it is corrupt or has left the history.
    #[must_use]
    pub const fn has_gap(&self) -> bool {
        self.has_gap
    }

    /// Returns the work that it has done.
    fn read_batch(&mut self, files: &SliceFiles, id: SliceId, from: &[u8]) -> usize {
        let Ok(batch) = files.key_batch(id, &self.prefix, from, self.batch_bytes) else {
            self.has_gap = true;
            return PASS_BYTES;
        };
        match batch.next {
            // The disk has no space for the index, so every batch would read the whole slice.
            Some(_) if batch.is_rebuilt && !self.rebuilt.insert(id) => self.has_gap = true,
            next => self.cursors.extend(next.map(|from| (from, id))),
        }
        for (key, changes, bytes) in batch.keys {
            self.add(key, changes, bytes);
        }
        if batch.is_rebuilt {
            PASS_BYTES
        } else {
            self.batch_bytes
        }
    }

    fn add(&mut self, key: Value, changes: u64, bytes: u64) {
        let sum = self.sums.entry(key).or_default();
        *sum = (sum.0 + changes, sum.1 + bytes);
    }
}
