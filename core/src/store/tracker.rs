//! Records each row change in the state hash and in the changes for the next checkpoint.

use alloc::collections::BTreeMap;
use alloc::vec::Vec;
use core::mem;

use super::key::Key;
use super::row::{Row, RowKey, hash_and_size, hash_and_size_with};

const SCRATCH_MAX: usize = 1 << 16;

/// Tracks the state hash and the rows changed since the last checkpoint.
///
/// Invariant: `hash` is the wrapping sum of the hashes of all rows, including retained history
/// events that are only on disk.
#[derive(Clone, Debug, Default)]
pub(super) struct ChangeTracker {
    hash: u128,
    bytes: u64,
    rows: BTreeMap<RowKey, Option<Row>>,
    scratch: Vec<u8>,
}

impl ChangeTracker {
    /// Records that the row `key` changed from `old` to `new`. Returns the encoded size of each, or
    /// zero for `None`.
    pub(super) fn change(&mut self, key: RowKey, old: Option<Row>, new: Option<Row>) -> (u64, u64) {
        assert!(
            old.is_some() || new.is_some(),
            "no row, before or after: {key:?}"
        );
        let old_bytes = old.map_or(0, |row| self.hash_remove(&key, &row));
        let new_bytes = new.as_ref().map_or(0, |row| self.hash_add(&key, row));
        self.rows.insert(key, new);
        (old_bytes, new_bytes)
    }

    pub(super) fn add_key(&mut self, name: &RowKey, key: &Key) {
        let (hash, length) =
            hash_and_size_with(name, &mut self.scratch, |bytes| key.encode_into(bytes));
        self.add(hash);
        self.bytes += length;
    }

    /// Adds a row of `bytes` whose hash is already known, without queuing it.
    pub(super) fn add_hashed(&mut self, hash: u128, bytes: u64) {
        self.add(hash);
        self.bytes += bytes;
    }

    pub(super) fn subtract_key(&mut self, name: &RowKey, key: &Key) {
        let (hash, length) =
            hash_and_size_with(name, &mut self.scratch, |bytes| key.encode_into(bytes));
        self.subtract(hash);
        self.bytes = self.bytes.saturating_sub(length);
    }

    pub(super) fn save(&mut self, key: RowKey, row: Row) {
        self.rows.insert(key, Some(row));
    }

    /// Adds a row to the hash without queuing it, and returns its encoded size.
    pub(super) fn hash_add(&mut self, key: &RowKey, row: &Row) -> u64 {
        let (hash, length) = self.hash_and_size(key, row);
        self.hash = self.hash.wrapping_add(hash);
        self.bytes += length;
        length
    }

    pub(super) fn hash_and_size(&mut self, key: &RowKey, row: &Row) -> (u128, u64) {
        let result = hash_and_size(key, row, &mut self.scratch);
        if self.scratch.capacity() > SCRATCH_MAX {
            self.scratch = Vec::new();
        }
        result
    }

    pub(super) fn add(&mut self, hash: u128) {
        self.hash = self.hash.wrapping_add(hash);
    }

    pub(super) fn subtract(&mut self, hash: u128) {
        self.hash = self.hash.wrapping_sub(hash);
    }

    /// Queues a row's deletion for the next checkpoint, without changing the hash. The row need not
    /// exist on disk.
    pub(super) fn erase(&mut self, key: RowKey) {
        self.rows.insert(key, None);
    }

    pub(super) fn hash(&self) -> u128 {
        self.hash
    }

    pub(super) const fn bytes(&self) -> u64 {
        self.bytes
    }

    pub(super) fn take(&mut self) -> BTreeMap<RowKey, Option<Row>> {
        mem::take(&mut self.rows)
    }

    /// Requeues the changes of a failed checkpoint. Newer changes take precedence.
    pub(super) fn merge_back(&mut self, mut older: BTreeMap<RowKey, Option<Row>>) {
        older.extend(mem::take(&mut self.rows));
        self.rows = older;
    }

    /// Subtracts a row from the hash without queuing its deletion, and returns its encoded size.
    pub(super) fn hash_remove(&mut self, key: &RowKey, row: &Row) -> u64 {
        let (hash, length) = self.hash_and_size(key, row);
        self.hash = self.hash.wrapping_sub(hash);
        self.bytes = self.bytes.saturating_sub(length);
        length
    }
}
