//! A queue of the revisions that wait for their replay. A long one overflows to files without
//! names, which vanish with the process.

use std::collections::VecDeque;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use prost::Message as _;
use quorate_proto as pb;

use super::revision::Revision;
use super::source_watch::revision_of;

/// A batch ends with the revision that takes it beyond this size.
const BATCH_BYTES: usize = 256 << 10;

/// A file's space is freed once all its batches have been taken.
const FILE_BYTES: u64 = 64 << 20;

pub(super) struct Spool {
    directory: PathBuf,
    stored: VecDeque<Batch>,
    /// The encoded events after the stored ones.
    tail: Vec<u8>,
    /// The size of the stored batches.
    pub(super) bytes: u64,
    /// The last revision that was added.
    pub(super) last: i64,
}

struct Batch {
    file: Arc<File>,
    offset: u64,
    length: usize,
}

impl Spool {
    /// An empty queue for the revisions after `last`.
    pub(super) fn new(directory: &Path, last: i64) -> Self {
        Self {
            directory: directory.to_owned(),
            stored: VecDeque::new(),
            tail: Vec::new(),
            bytes: 0,
            last,
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.stored.is_empty() && self.tail.is_empty()
    }

    /// Fails only for the first event of a revision, so no revision is left incomplete.
    pub(super) fn push(&mut self, event: &pb::Event) -> io::Result<()> {
        if revision_of(event) != self.last && self.tail.len() >= BATCH_BYTES {
            self.store_tail()?;
        }
        self.last = revision_of(event);
        Ok(event.encode_length_delimited(&mut self.tail)?)
    }

    /// Adds a queue that begins where this one ends.
    pub(super) fn append(&mut self, mut later: Self) -> io::Result<()> {
        self.store_tail()?;
        self.stored.append(&mut later.stored);
        self.bytes += later.bytes;
        (self.tail, self.last) = (later.tail, later.last);
        Ok(())
    }

    /// Takes the oldest batch. After an error, it is still there.
    pub(super) fn pop(&mut self) -> io::Result<Vec<Revision>> {
        let Some(batch) = self.stored.front() else {
            return decode(std::mem::take(&mut self.tail).into());
        };
        let mut bytes = vec![0; batch.length];
        batch.file.read_exact_at(&mut bytes, batch.offset)?;
        let revisions = decode(bytes.into())?;
        self.bytes -= batch.length as u64;
        self.stored.pop_front();
        Ok(revisions)
    }

    fn store_tail(&mut self) -> io::Result<()> {
        if self.tail.is_empty() {
            return Ok(());
        }
        let (file, offset) = match self.stored.back().filter(|it| it.offset < FILE_BYTES) {
            Some(last) => (Arc::clone(&last.file), last.offset + last.length as u64),
            None => (Arc::new(tempfile::tempfile_in(&self.directory)?), 0),
        };
        file.write_all_at(&self.tail, offset)?;
        let length = std::mem::take(&mut self.tail).len();
        self.bytes += length as u64;
        self.stored.push_back(Batch {
            file,
            offset,
            length,
        });
        Ok(())
    }
}

fn decode(mut bytes: Bytes) -> io::Result<Vec<Revision>> {
    let mut outcome = Ok(());
    let events = std::iter::from_fn(|| {
        let event = (!bytes.is_empty()).then(|| pb::Event::decode_length_delimited(&mut bytes))?;
        event.map_err(|error| outcome = Err(error.into())).ok()
    });
    let revisions = Revision::group(events);
    outcome.map(|()| revisions)
}
