//! Builds the index of a slice from its records.
//!
//! The keys of a large delete can be most of the store, so the file is produced in pieces.

use quorate_core::store::{SliceId, Value};
use quorate_core::wal::WalError;
use tracing::debug;
use xxhash_rust::xxh3::xxh3_64;

use super::{HEADER_BYTES, MAGIC, Pointer, Summary, Target, file_name};
use crate::disk::{File, Limits, Mode, read_range};
use crate::files::Directory;
use crate::history::file::{HEADER_MARKER, SliceHash, visit_records};
use crate::values::ValueRef;
use crate::values::packed::{Packed, decode_event};

pub(in crate::history) struct Builder {
    id: SliceId,
    limits: Limits,
    events: Vec<(Value, u64)>,
    /// The values that were written before the slice.
    references: Vec<ValueRef>,
    changes_ttl: bool,
    replaced_bytes: u64,
    has_invalid_record: bool,
}

/// The sorted contents of an index, and the hash of its slice.
pub(crate) struct Built(Builder, SliceHash);

/// Takes a piece of the file, and its offset.
type Sink<'a> = &'a mut dyn FnMut(&[u8], u64);

/// Collects the pages into pieces.
struct Output<'a> {
    sink: Sink<'a>,
    limits: &'a Limits,
    /// The first piece, once it is full. It goes last, because its header points to the end.
    first: Option<Vec<u8>>,
    piece: Vec<u8>,
    offset: u64,
}

impl Builder {
    pub(in crate::history) fn new(files: &Directory, id: SliceId) -> Self {
        Self {
            id,
            limits: *files.disk().limits(),
            events: Vec::new(),
            references: Vec::new(),
            changes_ttl: false,
            replaced_bytes: 0,
            has_invalid_record: false,
        }
    }

    pub(in crate::history) fn add(&mut self, record: &[u8]) {
        if record.starts_with(&HEADER_MARKER) {
            return;
        }
        let packed = Packed::parse(record);
        for (reference, is_previous) in packed.iter().flat_map(Packed::event_references) {
            if is_previous {
                self.replaced_bytes += u64::from(reference.length);
            }
            if reference.index() < self.id.revision.0 {
                self.references.push(reference);
            }
        }
        let Some(event) = decode_event(record) else {
            self.has_invalid_record = true;
            return;
        };
        self.changes_ttl |= event.changes_ttl();
        let bytes = event.payload_bytes() as u64;
        self.events.push((event.path.as_key().clone(), bytes));
    }

    pub(in crate::history) fn finish(mut self, slice_hash: SliceHash) -> Built {
        self.events.sort_unstable();
        self.references.sort_unstable();
        Built(self, slice_hash)
    }
}

impl Built {
    /// Builds the index from the file of the slice, and also passes each record to `visit`.
    pub(crate) fn read(
        files: &Directory,
        id: SliceId,
        mut visit: impl FnMut(&[u8]),
    ) -> Result<Self, WalError> {
        let mut builder = Builder::new(files, id);
        let hash = visit_records(files, id, |record| {
            builder.add(record);
            visit(record);
        })?;
        Ok(builder.finish(hash))
    }

    /// Whether all records were events. If not, the slice gets no index.
    pub(super) const fn is_valid(&self) -> bool {
        !self.0.has_invalid_record
    }

    /// Writes the index if that is possible, and returns the disk space that it has taken.
    pub(crate) fn write(&self, files: &Directory, id: SliceId) -> u64 {
        if !self.is_valid() {
            return 0;
        }
        let (disk, path) = (files.disk(), files.path().join(file_name(id)));
        let written = disk.open(&path, Mode::Truncate).and_then(|file| {
            let mut result = Ok(());
            let bytes = self.encode(&mut |piece, offset| {
                if result.is_ok() {
                    result = file.write_at(piece, offset);
                }
            });
            result.map(|()| bytes)
        });
        written.unwrap_or_else(|error| {
            debug!(slice = %id, %error, "cannot write the index of a history slice");
            let _ = disk.remove_file(&path);
            0
        })
    }

    /// Whether `file` has exactly this index.
    pub(super) fn is_in(&self, file: &dyn File) -> bool {
        let mut is_equal = true;
        let bytes = self.encode(&mut |piece, offset| {
            let range = offset..offset + piece.len() as u64;
            is_equal = is_equal && read_range(file, range).is_ok_and(|it| it == piece);
        });
        is_equal && file.length().is_ok_and(|length| length == bytes)
    }

    pub(super) fn to_vec(&self) -> Option<Vec<u8>> {
        let mut pieces = Vec::new();
        self.encode(&mut |piece, _| pieces.push(piece.to_vec()));
        pieces.rotate_right(1);
        self.is_valid().then(|| pieces.concat())
    }

    /// Passes the file to `sink`, in order except that the first piece comes last. Returns its
    /// size.
    fn encode(&self, sink: Sink<'_>) -> u64 {
        let Self(index, slice_hash) = self;
        let keys = index.events.chunk_by(|a, b| a.0 == b.0).map(|same| {
            let (changes, bytes) = (same.len() as u64, same.iter().map(|it| it.1).sum());
            (&*same[0].0, Target::Key { changes, bytes })
        });
        let values = index.references.iter();
        let values = values.map(|it| (it.index().to_be_bytes(), Target::Value(*it)));
        let mut output = Output {
            sink,
            limits: &index.limits,
            first: None,
            piece: vec![0; HEADER_BYTES],
            offset: 0,
        };
        let summary = Summary {
            slice_hash: *slice_hash,
            changes_ttl: index.changes_ttl,
            replaced_bytes: index.replaced_bytes,
            keys: output.append_tree(keys),
            values: output.append_tree(values),
            oldest_value: index.references.first().map(ValueRef::index),
        };
        let summary = output.append(&postcard::to_allocvec(&summary).expect("plain data encodes"));
        let bytes = summary.offset + summary.length as u64;
        output.flush();
        let mut first = output.first.unwrap_or_default();
        postcard::to_slice(&(MAGIC, summary), &mut first).expect("the header fits its space");
        (output.sink)(&first, 0);
        bytes
    }
}

impl Output<'_> {
    /// Appends the pages for the sorted `entries`, level by level. Returns the root.
    fn append_tree<K: AsRef<[u8]> + Copy>(
        &mut self,
        mut entries: impl Iterator<Item = (K, Target)>,
    ) -> Pointer {
        assert!(
            self.limits.index_page_keys >= 2,
            "the levels would not shrink"
        );
        let mut level = self.append_level(&mut entries);
        while level.len() > 1 {
            let mut pages = level.into_iter().map(|(key, it)| (key, Target::Page(it)));
            level = self.append_level(&mut pages);
        }
        level.pop().map_or_else(|| self.append(&[]), |(_, it)| it)
    }

    /// Appends the pages of one level, and returns each with its last key.
    fn append_level<K: AsRef<[u8]> + Copy>(
        &mut self,
        entries: &mut dyn Iterator<Item = (K, Target)>,
    ) -> Vec<(K, Pointer)> {
        let mut pages = Vec::new();
        loop {
            let page = Vec::from_iter(entries.take(self.limits.index_page_keys));
            let Some(&(last, _)) = page.last() else {
                return pages;
            };
            pages.push((last, self.append(&encode_page(&page))));
        }
    }

    fn append(&mut self, bytes: &[u8]) -> Pointer {
        if self.piece.len() >= self.limits.piece_bytes {
            self.flush();
        }
        let offset = self.offset + self.piece.len() as u64;
        self.piece.extend_from_slice(bytes);
        Pointer {
            offset,
            length: bytes.len(),
            hash: xxh3_64(bytes),
        }
    }

    fn flush(&mut self) {
        let piece = std::mem::take(&mut self.piece);
        let end = self.offset + piece.len() as u64;
        match self.first {
            None => self.first = Some(piece),
            Some(_) => (self.sink)(&piece, self.offset),
        }
        self.offset = end;
    }
}

fn encode_page<K: AsRef<[u8]>>(entries: &[(K, Target)]) -> Vec<u8> {
    let (mut page, mut previous) = (Vec::new(), &[][..]);
    for (key, target) in entries {
        let key = key.as_ref();
        assert!(previous <= key, "the keys of an index are out of order");
        let shared = key.iter().zip(previous).take_while(|(a, b)| a == b).count();
        let entry = (shared, &key[shared..], target);
        page = postcard::to_extend(&entry, page).expect("plain data encodes");
        previous = key;
    }
    page
}
