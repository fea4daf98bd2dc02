//! The index of a slice: a file with its keys in order, so that a read can skip the slice, and with
//! the older values that it refers to, so that a collection need not read it.
//!
//! ```text
//! file    = magic "qri1" | pointer to the summary | zeros to 32 bytes | pages | summary
//! pointer = offset | length | XXH3 of those bytes: u64
//! page    = entries: length of the prefix shared with the key before | rest of the key | target
//! ```
//!
//! The pages form two trees. An inner page has the last key of each of its children, so a search
//! reads one page of each level.
//!
//! An index is derived from its slice, and is neither synced nor needed. It cannot give a wrong
//! result, because the summary has the hash of the slice's file, and each pointer that of its
//! target. A client's read that finds a mismatch goes to the slice, and leaves the index for the
//! scrub to rebuild. A collection or a scan of all keys needs the index, and rebuilds it itself.

mod builder;

use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use quorate_core::store::v3::KeyRange;
use quorate_core::store::{KeyVisitor, SliceId, Value};
use quorate_core::wal::{Files as _, WalError, slice};
use serde::{Deserialize, Serialize};
use tracing::warn;
use xxhash_rust::xxh3::xxh3_64;

pub(super) use self::builder::Builder;
pub(crate) use self::builder::Built;
use super::SliceFiles;
use super::file::SliceHash;
use crate::disk::{File, Mode};
use crate::files::Directory;
use crate::sync::lock;
use crate::values::ValueRef;

const MAGIC: [u8; 4] = *b"qri1";
/// Enough for the magic and any pointer.
const HEADER_BYTES: usize = 32;
/// Identifies the summary in the cache, where a page is identified by its hash.
const CACHED_SUMMARY: u64 = 0;
const CACHED_PAGE_BYTES: usize = 192;

#[derive(Clone, Copy, Serialize, Deserialize)]
struct Pointer {
    offset: u64,
    length: usize,
    #[serde(with = "postcard::fixint::le")]
    hash: u64,
}

#[derive(Serialize, Deserialize)]
struct Summary {
    slice_hash: SliceHash,
    changes_ttl: bool,
    /// The size of the values in value files that the events have overwritten or deleted.
    replaced_bytes: u64,
    keys: Pointer,
    /// The root of the tree of the values that were written before the slice, by big-endian v2
    /// index.
    values: Pointer,
    /// The first v2 index in that tree, which usually saves reading it.
    oldest_value: Option<u64>,
}

#[derive(Clone, Copy, Serialize, Deserialize)]
enum Target {
    Page(Pointer),
    /// The number of the key's events, and the size of their keys and values.
    Key {
        changes: u64,
        bytes: u64,
    },
    Value(ValueRef),
}

/// Consecutive keys of an index.
#[derive(Default)]
pub(super) struct KeyBatch {
    /// Each with the number and size of its events.
    pub(super) keys: Vec<(Value, u64, u64)>,
    /// The first key of the next batch, if there is one.
    pub(super) next: Option<Vec<u8>>,
    /// Whether the slice had to be read.
    pub(super) is_rebuilt: bool,
}

impl KeyBatch {
    /// The memory of a key and its sums, roughly.
    pub(super) const fn entry_bytes(key: &[u8]) -> usize {
        64 + key.len()
    }
}

/// The name of the index of a slice. It is that of a slice that cannot exist, since all start at
/// position 0 of their command. Releases without indexes therefore delete the file when they start,
/// and a purge by one of them leaves no key behind.
pub(crate) fn file_name(id: SliceId) -> String {
    slice::file_name(SliceId { sub: 1, ..id })
}

/// Decodes the next entry of a page. Its key replaces `key`, which is that of the entry before.
fn take_entry(rest: &mut &[u8], key: &mut Vec<u8>) -> Option<Target> {
    let (shared, suffix, target): (usize, &[u8], Target);
    ((shared, suffix, target), *rest) = postcard::take_from_bytes(rest).ok()?;
    key.truncate(shared);
    key.extend_from_slice(suffix);
    Some(target)
}

pub(crate) fn file_bytes(files: &Directory, id: SliceId) -> u64 {
    files.len(&file_name(id)).unwrap_or(0)
}

impl SliceFiles {
    /// Whether the slice has an event for one of `ranges`, which are sorted by their first key.
    /// True if it cannot be read.
    pub(super) fn may_change(&self, id: SliceId, ranges: &[KeyRange]) -> bool {
        assert!(ranges.is_sorted_by_key(|it| &it.key), "unsorted ranges");
        let found = self.query_stored(id, |index| {
            let root = index.cached_summary()?.keys;
            let mut next: Option<Vec<u8>> = None;
            for range in ranges {
                if next.as_deref().is_none_or(|key| *key < *range.key) {
                    next = None;
                    index.scan(root, &range.key, &mut |key, _| {
                        next = Some(key.to_vec());
                        false
                    })?;
                }
                match &next {
                    Some(key) if !range.contains(key) => {}
                    Some(_) | None => return Some(next.is_some()),
                }
            }
            Some(false)
        });
        found.unwrap_or(true)
    }

    /// Shows `visitor` the keys of the slice that it wants. False if the index cannot be read.
    pub(super) fn visit_keys(&self, id: SliceId, visitor: &mut KeyVisitor<'_>) -> bool {
        let visited = self.query_stored(id, |index| {
            let root = index.cached_summary()?.keys;
            index.visit_keys(root, visitor)
        });
        visited.is_some()
    }

    /// Whether the slice has an event for a key in `range` that `is_wanted`. True if it cannot be
    /// read.
    pub(super) fn may_change_wanted(
        &self,
        id: SliceId,
        range: &KeyRange,
        is_wanted: &dyn Fn(&[u8]) -> bool,
    ) -> bool {
        let found = self.query_stored(id, |index| {
            let root = index.cached_summary()?.keys;
            let mut is_found = false;
            index.scan(root, &range.key, &mut |key, _| {
                is_found = range.contains(key) && is_wanted(key);
                range.contains(key) && !is_found
            })?;
            Some(is_found)
        });
        found.unwrap_or(true)
    }

    /// Whether the slice has an event that changes a TTL. True if it cannot be read.
    pub(super) fn may_change_ttl(&self, id: SliceId) -> bool {
        let found = self.query_stored(id, |index| Some(index.cached_summary()?.changes_ttl));
        found.unwrap_or(true)
    }

    /// The slice's keys with `prefix`, from the key `from` on, until they exceed `bytes_max`.
    pub(super) fn key_batch(
        &self,
        id: SliceId,
        prefix: &[u8],
        from: &[u8],
        bytes_max: usize,
    ) -> Result<KeyBatch, WalError> {
        self.query(id, |index| {
            let (root, mut batch, mut size) =
                (index.cached_summary()?.keys, KeyBatch::default(), 0);
            index.scan(root, from, &mut |key, target| match target {
                Target::Key { changes, bytes } if key.starts_with(prefix) => {
                    if size > bytes_max {
                        batch.next = Some(key.to_vec());
                        return false;
                    }
                    size += KeyBatch::entry_bytes(key);
                    batch.keys.push((Value::new(key), changes, bytes));
                    true
                }
                Target::Key { .. } | Target::Value(_) | Target::Page(_) => false,
            })?;
            batch.is_rebuilt = index.rebuilt.is_some();
            Some(batch)
        })
    }

    /// The values with a v2 index in `written` that the slice refers to, and the size of all values
    /// that its events have replaced. The range must lie before the slice.
    pub(crate) fn old_values(
        &self,
        id: SliceId,
        written: Range<u64>,
    ) -> Result<(Vec<ValueRef>, u64), WalError> {
        let Range { start, end } = written;
        assert!(end <= id.revision.0, "a slice's own values are not indexed");
        self.query(id, |index| {
            // A cached summary might describe a file with the same events but other references.
            let summary: Summary = postcard::from_bytes(&index.read_summary()?).ok()?;
            let mut found = Vec::new();
            if summary.oldest_value.is_some_and(|oldest| oldest < end) {
                index.scan(
                    summary.values,
                    &start.to_be_bytes(),
                    &mut |_, target| match target {
                        Target::Value(value) if value.index() < end => {
                            found.push(value);
                            true
                        }
                        Target::Value(_) | Target::Key { .. } | Target::Page(_) => false,
                    },
                )?;
            }
            Some((found, summary.replaced_bytes))
        })
    }

    /// Writes `index`, that of the slice `id`, unless its file is intact.
    pub(crate) fn repair_index(&self, id: SliceId, index: &Built) {
        let (files, _guard) = (&self.directory, lock(&self.index_writes));
        let path = files.path().join(file_name(id));
        let stored = files.disk().open(&path, Mode::Read);
        let is_wanted = !self.is_low_on_space.load(Ordering::Relaxed)
            && files.len(&slice::file_name(id)).is_ok();
        if is_wanted && index.is_valid() && !stored.as_ref().is_ok_and(|it| index.is_in(&**it)) {
            if !stored.is_err_and(|error| error.kind() == io::ErrorKind::NotFound) {
                warn!(?path, "rebuilding a corrupt or outdated index of history");
            }
            index.write(files, id);
        }
    }

    /// Runs `read` on the index of a slice. If that fails, asks the scrub to rebuild it.
    fn query_stored<T>(
        &self,
        id: SliceId,
        read: impl FnOnce(&mut Reader<'_>) -> Option<T>,
    ) -> Option<T> {
        let found = read(&mut Reader::new(self, id));
        if found.is_none() && !self.is_low_on_space.load(Ordering::Relaxed) {
            self.request_scrub(id);
        }
        found
    }

    /// Runs `read` on the index of a slice. If that fails, runs it again on a rebuilt one.
    fn query<T>(
        &self,
        id: SliceId,
        read: impl Fn(&mut Reader<'_>) -> Option<T>,
    ) -> Result<T, WalError> {
        let mut reader = Reader::new(self, id);
        if let Some(found) = read(&mut reader) {
            return Ok(found);
        }
        let index = Built::read(&self.directory, id, |_| {})?;
        self.repair_index(id, &index);
        reader.rebuilt = index.to_vec();
        read(&mut reader).ok_or_else(|| WalError::Damaged {
            file: slice::file_name(id),
            offset: 0,
            what: "it contains an invalid event record",
        })
    }
}

/// Reads one index. Its methods return `None` if that is missing, corrupt or outdated.
struct Reader<'a> {
    files: &'a SliceFiles,
    id: SliceId,
    /// Opened by the first read that the cache cannot serve.
    file: Option<Box<dyn File>>,
    /// Takes the place of the file, which the disk may have had no space for.
    rebuilt: Option<Vec<u8>>,
}

impl<'a> Reader<'a> {
    const fn new(files: &'a SliceFiles, id: SliceId) -> Self {
        Self {
            files,
            id,
            file: None,
            rebuilt: None,
        }
    }

    /// Visits the entries under `page` in order, from the key `from` on, while `visit` returns
    /// true. Returns whether it has reached their end.
    fn scan(
        &mut self,
        page: Pointer,
        from: &[u8],
        visit: &mut dyn FnMut(&[u8], Target) -> bool,
    ) -> Option<bool> {
        let bytes = self.cached(page.hash, |it| it.read_verified(page))?;
        let (mut rest, mut key) = (&bytes[..], Vec::new());
        while !rest.is_empty() {
            let target = take_entry(&mut rest, &mut key)?;
            let continues = match target {
                _ if *key < *from => true,
                Target::Page(child) => self.scan(child, from, visit)?,
                Target::Key { .. } | Target::Value(_) => visit(&key, target),
            };
            if !continues {
                return Some(false);
            }
        }
        Some(true)
    }

    /// Like `scan`, but skips ahead after each key to the next that `visitor` wants.
    fn visit_keys(&mut self, page: Pointer, visitor: &mut KeyVisitor<'_>) -> Option<()> {
        let bytes = self.cached(page.hash, |it| it.read_verified(page))?;
        let (mut rest, mut key) = (&bytes[..], Vec::new());
        while let Some(wanted) = visitor.next_wanted().filter(|_| !rest.is_empty()) {
            match take_entry(&mut rest, &mut key)? {
                _ if *key < *wanted => {}
                Target::Page(child) => self.visit_keys(child, visitor)?,
                Target::Key { .. } | Target::Value(_) => visitor.visit(&key),
            }
        }
        Some(())
    }

    fn cached_summary(&mut self) -> Option<Summary> {
        postcard::from_bytes(&self.cached(CACHED_SUMMARY, Self::read_summary)?).ok()
    }

    /// The cached bytes, or else those that `read` returns. A rebuilt index replaces cached ones.
    fn cached(
        &mut self,
        number: u64,
        read: impl FnOnce(&mut Self) -> Option<Vec<u8>>,
    ) -> Option<Arc<[u8]>> {
        let (cache, key) = (&self.files.index_pages, (self.id, number));
        if let Some(bytes) = cache.get(key).filter(|_| self.rebuilt.is_none()) {
            return Some(bytes);
        }
        let bytes = Arc::<[u8]>::from(read(self)?);
        cache.insert(key, Arc::clone(&bytes), CACHED_PAGE_BYTES + bytes.len());
        Some(bytes)
    }

    /// The encoded summary, if it belongs to the slice's file.
    fn read_summary(&mut self) -> Option<Vec<u8>> {
        let header = self.read(0, HEADER_BYTES)?;
        let (magic, pointer): ([u8; 4], Pointer) = postcard::from_bytes(&header).ok()?;
        let summary = self.read_verified(pointer).filter(|_| magic == MAGIC)?;
        if self.rebuilt.is_some() {
            return Some(summary);
        }
        let (file, mut hash) = (self.open(&slice::file_name(self.id))?, SliceHash::default());
        let offset = file.length().ok()?.checked_sub(hash.len() as u64)?;
        file.read_at(&mut hash, offset).ok()?;
        summary.starts_with(&hash).then_some(summary)
    }

    fn read_verified(&mut self, pointer: Pointer) -> Option<Vec<u8>> {
        let bytes = self.read(pointer.offset, pointer.length)?;
        (xxh3_64(&bytes) == pointer.hash).then_some(bytes)
    }

    fn read(&mut self, offset: u64, length: usize) -> Option<Vec<u8>> {
        if let Some(index) = &self.rebuilt {
            let rest = index.get(usize::try_from(offset).ok()?..)?;
            return rest.get(..length).map(<[u8]>::to_vec);
        }
        if self.file.is_none() {
            self.file = self.open(&file_name(self.id));
        }
        let file = self.file.as_ref()?;
        // No checksum covers the header, so its length must not decide the size of the buffer.
        let fits = length as u64 <= file.length().ok()?.checked_sub(offset)?;
        let mut bytes = fits.then(|| vec![0; length])?;
        file.read_at(&mut bytes, offset).ok().map(|()| bytes)
    }

    fn open(&self, name: &str) -> Option<Box<dyn File>> {
        let files = &self.files.directory;
        files.disk().open(&files.path().join(name), Mode::Read).ok()
    }
}
