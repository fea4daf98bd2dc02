//! Records each row change in the state hash and in the changes for the next checkpoint.

use alloc::collections::BTreeMap;
use alloc::vec::Vec;
use core::mem;

use super::key::Key;
use super::record::Record;
use super::row::{Row, RowKey, hash_and_size};
use super::valued::{Scheme, SplitRow, Valued};

const SCRATCH_MAX: usize = 1 << 16;
const ERASED_PART_ROWS: usize = 1024;

/// Tracks the state hash and the rows changed since the last checkpoint.
///
/// Invariant: `hash` is the wrapping sum of the hashes of all rows, including retained history
/// events that are only on disk.
#[derive(Clone, Debug, Default)]
pub(super) struct ChangeTracker {
    hash: u128,
    scheme: Scheme,
    /// Until the scheme is `Digests`: what switching to it adds to the keys' part of `hash`.
    /// Hashing all keys again at that moment would take so long that the member missed heartbeats.
    switch: u128,
    bytes: u64,
    changed: ChangedRows,
    scratch: Vec<u8>,
}

/// The contribution of keys to the state hash under each scheme, and their encoded size.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct KeySums {
    of_bytes: u128,
    of_digests: u128,
    bytes: u64,
}

impl KeySums {
    /// The sums of one key, for a store whose scheme is `scheme` or a later one.
    pub(super) fn of(name: &RowKey, key: &Key, scheme: Scheme, scratch: &mut Vec<u8>) -> Self {
        let (of_digests, bytes) = key.hash(name, Scheme::Digests, scratch);
        let of_bytes = match scheme {
            Scheme::Bytes => key.hash(name, scheme, scratch).0,
            Scheme::Digests => 0,
        };
        Self {
            of_bytes,
            of_digests,
            bytes,
        }
    }

    pub(super) const fn add(&mut self, other: Self) {
        self.of_bytes = self.of_bytes.wrapping_add(other.of_bytes);
        self.of_digests = self.of_digests.wrapping_add(other.of_digests);
        self.bytes += other.bytes;
    }

    const fn by(self, scheme: Scheme) -> u128 {
        match scheme {
            Scheme::Bytes => self.of_bytes,
            Scheme::Digests => self.of_digests,
        }
    }

    const fn switch(self, scheme: Scheme) -> u128 {
        self.of_digests.wrapping_sub(self.by(scheme))
    }
}

/// The rows to write and to delete.
#[derive(Clone, Debug, Default)]
pub struct ChangedRows {
    written: BTreeMap<RowKey, Written>,
    /// The deleted rows, unsorted and with duplicates. One that is in `written` was written again.
    ///
    /// A map would take more memory than a deleted key frees. The list is in parts, so that growing
    /// it never copies much.
    erased: Vec<Vec<RowKey>>,
}

/// The new content of a row.
#[derive(Clone, Debug)]
pub(crate) enum Written {
    Row(Row),
    /// A key from cluster format 3 on, as the record that wrote it.
    Key(Record),
}

impl Written {
    pub(super) fn split(&self) -> SplitRow {
        match self {
            Self::Row(row) => row.encode().into(),
            Self::Key(record) => {
                let key = record.event().key_after();
                key.expect("the record is tagged").split()
            }
        }
    }
}

impl ChangedRows {
    /// The changes, sorted by key and without duplicates. `None` deletes a row.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (&RowKey, Option<&Written>)> {
        let mut erased = Vec::with_capacity(self.erased.iter().map(Vec::len).sum());
        erased.extend(self.erased.iter().flatten());
        // A range delete leaves them nearly sorted, which only the stable sort makes use of.
        erased.sort();
        erased.dedup();
        let mut erased = erased.into_iter().peekable();
        let mut written = self.written.iter().peekable();
        core::iter::from_fn(move || {
            match erased.next_if(|&key| written.peek().is_none_or(|it| key < it.0)) {
                Some(key) => Some((key, None)),
                None => written.next().map(|(key, row)| {
                    erased.next_if_eq(&key);
                    (key, Some(row))
                }),
            }
        })
    }

    /// The number of changes. It sorts the deletions.
    #[must_use]
    pub fn len(&self) -> usize {
        self.iter().count()
    }

    /// Whether no row has changed.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.written.is_empty() && self.erased.is_empty()
    }

    pub(super) fn write(&mut self, key: RowKey, row: Row) {
        self.written.insert(key, Written::Row(row));
    }

    fn erase(&mut self, key: RowKey) {
        self.written.remove(&key);
        match self.erased.last_mut() {
            Some(part) if part.len() < ERASED_PART_ROWS => part.push(key),
            Some(_) | None => self.erased.push(alloc::vec![key]),
        }
    }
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
        match new {
            Some(row) => self.changed.write(key, row),
            None => self.erase(key),
        }
        (old_bytes, new_bytes)
    }

    pub(super) fn add_key(&mut self, name: &RowKey, key: &Key) {
        let sums = self.hash_key(name, key);
        self.add_hashed(sums);
    }

    /// Adds keys whose hashes are already known, without queuing them.
    pub(super) fn add_hashed(&mut self, sums: KeySums) {
        self.add(sums.by(self.scheme));
        self.switch = self.switch.wrapping_add(sums.switch(self.scheme));
        self.bytes += sums.bytes;
    }

    pub(super) fn subtract_key(&mut self, name: &RowKey, key: &Key) {
        let sums = self.hash_key(name, key);
        self.subtract(sums.by(self.scheme));
        self.switch = self.switch.wrapping_sub(sums.switch(self.scheme));
        self.bytes = self.bytes.saturating_sub(sums.bytes);
    }

    fn hash_key(&mut self, name: &RowKey, key: &Key) -> KeySums {
        KeySums::of(name, key, self.scheme, &mut self.scratch)
    }

    pub(super) const fn scheme(&self) -> Scheme {
        self.scheme
    }

    /// Hashes keys and further events by their digests. The open slice must be empty.
    pub(super) fn switch_to_digests(&mut self) {
        self.hash = self.hash.wrapping_add(mem::take(&mut self.switch));
        self.scheme = Scheme::Digests;
    }

    pub(super) fn save(&mut self, key: RowKey, row: Written) {
        self.changed.written.insert(key, row);
    }

    /// Adds a row to the hash without queuing it, and returns its encoded size.
    pub(super) fn hash_add(&mut self, key: &RowKey, row: &Row) -> u64 {
        let (hash, length) = self.hash_and_size(key, row);
        self.hash = self.hash.wrapping_add(hash);
        self.bytes += length;
        length
    }

    fn hash_and_size(&mut self, key: &RowKey, row: &Row) -> (u128, u64) {
        let result = hash_and_size(key, row, &mut self.scratch);
        self.trim_scratch();
        result
    }

    /// A record's contribution to the state hash, and its encoded size.
    pub(super) fn hash_record(&mut self, record: &Record) -> (u128, u64) {
        let event = record.event();
        let result = event.hash(&RowKey::Event(event.id), self.scheme, &mut self.scratch);
        self.trim_scratch();
        result
    }

    fn trim_scratch(&mut self) {
        if self.scratch.capacity() > SCRATCH_MAX {
            self.scratch = Vec::new();
        }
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
        self.changed.erase(key);
    }

    pub(super) fn hash(&self) -> u128 {
        self.hash
    }

    pub(super) const fn bytes(&self) -> u64 {
        self.bytes
    }

    pub(super) fn take(&mut self) -> ChangedRows {
        mem::take(&mut self.changed)
    }

    /// Requeues the changes of a failed checkpoint. Newer changes take precedence.
    pub(super) fn merge_back(&mut self, older: ChangedRows) {
        let newer = mem::replace(&mut self.changed, older);
        for key in newer.erased.into_iter().flatten() {
            self.erase(key);
        }
        self.changed.written.extend(newer.written);
    }

    /// Subtracts a row from the hash without queuing its deletion, and returns its encoded size.
    pub(super) fn hash_remove(&mut self, key: &RowKey, row: &Row) -> u64 {
        let (hash, length) = self.hash_and_size(key, row);
        self.hash = self.hash.wrapping_sub(hash);
        self.bytes = self.bytes.saturating_sub(length);
        length
    }
}
