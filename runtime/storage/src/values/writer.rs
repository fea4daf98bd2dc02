//! Writes new value files.
//!
//! A file is written under a temporary name: first its values, then the list of them. It is then
//! synced, renamed, and added to the in-memory index of [`Values`].

use std::collections::HashSet;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use quorate_core::store::{NodeState, RowKind};

use super::packed::pack;
use super::{ValueId, ValueRef, Values, file};
use crate::disk::{Disk, File, Mode};

/// The most unsynced bytes, so that the WAL's syncs never queue behind a large one.
const SYNC_BYTES: u64 = 2 << 20;

/// Appends values to new value files. They are all durable only once `finish` has succeeded.
#[derive(Debug)]
pub struct Writer {
    values: Arc<Values>,
    open: Option<OpenFile>,
    /// The first error. Later values are ignored, and `finish` reports it.
    error: Option<io::Error>,
    written: u64,
    /// After `retain_all`, the values that need no further lookup.
    known: Option<HashSet<ValueId>>,
}

/// An unfinished file, which is removed on drop.
#[derive(Debug)]
struct OpenFile {
    disk: Disk,
    number: u32,
    path: PathBuf,
    file: Box<dyn File>,
    piece: Vec<u8>,
    /// The size of the values added, including those still in `piece`.
    bytes: u64,
    /// The value of `bytes` at the last sync.
    synced: u64,
    contents: Vec<ValueRef>,
    ids: HashSet<ValueId>,
}

impl Writer {
    /// A writer that has added nothing.
    pub fn new(values: &Arc<Values>) -> Self {
        Self {
            values: Arc::clone(values),
            open: None,
            error: None,
            written: 0,
            known: None,
        }
    }

    /// Returns `row` with references in place of its large values, and adds those that are new.
    pub(crate) fn pack(&mut self, kind: RowKind, row: Vec<u8>) -> Vec<u8> {
        let bytes_min = self.values.disk.limits().value_bytes_min;
        let packed = pack(kind, &row, bytes_min, |it, value| self.add(it, value));
        packed.unwrap_or(row)
    }

    /// Adds the value of `node`, if that is large.
    pub(crate) fn add_value_of(&mut self, node: &NodeState) {
        if let Some((reference, value)) = self.large_value(node) {
            self.add(reference, value);
        }
    }

    /// Looks up the values of `nodes` ahead of their rows, which come in another order than the
    /// files' lists, and would each read one. Calls `on_step` twice for each large value.
    pub(crate) fn retain_all<'a>(
        &mut self,
        nodes: impl Iterator<Item = &'a NodeState>,
        mut on_step: impl FnMut(),
    ) {
        let values = nodes.filter_map(|node| self.large_value(node));
        let mut ids = Vec::from_iter(values.inspect(|_| on_step()).map(|(it, _)| it.id));
        ids.sort_unstable();
        let (mut known, mut last) = (HashSet::with_capacity(ids.len()), None);
        let ids = ids.into_iter().inspect(|_| on_step());
        known.extend(ids.filter(|&id| self.values.retain(id, &mut last)));
        self.known = Some(known);
    }

    fn large_value<'a>(&self, node: &'a NodeState) -> Option<(ValueRef, &'a [u8])> {
        let bytes_min = self.values.disk.limits().value_bytes_min;
        let value = node.value.as_ref().filter(|it| it.len() >= bytes_min)?;
        Some((ValueRef::new(node.modified.revision.0, value)?, value))
    }

    /// Adds a value, unless it is stored already.
    pub(crate) fn add(&mut self, reference: ValueRef, value: &[u8]) {
        if self
            .known
            .as_mut()
            .is_some_and(|it| !it.insert(reference.id))
        {
            return;
        }
        let is_open = |open: &OpenFile| open.ids.contains(&reference.id);
        // If a finished file has the value, `retain` also keeps a garbage collection from deleting
        // it.
        if !self.open.as_ref().is_some_and(is_open) && !self.values.retain(reference.id, &mut None)
        {
            self.append(reference, value);
        }
    }

    /// Adds a value, even if it is stored already.
    pub(crate) fn append(&mut self, reference: ValueRef, value: &[u8]) {
        if self.error.is_none() {
            self.error = self.try_append(reference, value).err();
            self.written += value.len() as u64;
        }
    }

    pub(crate) const fn written(&self) -> u64 {
        self.written
    }

    /// Makes all values durable, and returns their size.
    pub(crate) fn finish(mut self) -> io::Result<u64> {
        if let Some(error) = self.error.take() {
            return Err(error);
        }
        self.finish_file()?;
        Ok(self.written)
    }

    fn try_append(&mut self, reference: ValueRef, value: &[u8]) -> io::Result<()> {
        assert_eq!(
            value.len(),
            reference.length as usize,
            "the reference is to another value"
        );
        let limits = self.values.disk.limits();
        let open = match &mut self.open {
            Some(open) => open,
            None => self.open.insert(OpenFile::create(&self.values)?),
        };
        open.piece.extend_from_slice(value);
        open.bytes += value.len() as u64;
        open.contents.push(reference);
        open.ids.insert(reference.id);
        if open.bytes >= limits.value_file_bytes {
            return self.finish_file();
        }
        if open.piece.len() >= limits.piece_bytes {
            open.file.append(&open.piece)?;
            open.piece.clear();
            if open.bytes - open.synced >= SYNC_BYTES {
                open.file.sync_data()?;
                open.synced = open.bytes;
            }
        }
        Ok(())
    }

    fn finish_file(&mut self) -> io::Result<()> {
        let Some(mut open) = self.open.take() else {
            return Ok(());
        };
        let contents = file::Contents::new(std::mem::take(&mut open.contents));
        assert_eq!(contents.bytes, open.bytes, "the list has other values");
        contents.encode(open.number, &mut open.piece);
        open.file.append(&open.piece)?;
        open.file.sync_data()?;
        let path = self.values.path(open.number);
        open.disk.rename(&open.path, &path)?;
        if let Err(error) = open.disk.sync_directory(&self.values.directory) {
            // Collections must know the file, or a purge would miss its values.
            self.values
                .lock()
                .add_file(open.number, open.bytes, contents.file_bytes());
            return Err(error);
        }
        let mut state = self.values.lock();
        state.index_file(open.number, &contents, true, open.disk.limits());
        Ok(())
    }
}

impl OpenFile {
    fn create(values: &Values) -> io::Result<Self> {
        let disk = &values.disk;
        if values.lock().files.is_empty() || !disk.exists(&values.directory)? {
            // Fail if the tables' directory is gone. `make_directory` must not recreate it empty.
            let tables = values.directory.parent().unwrap_or(&values.directory);
            disk.metadata(tables)?;
            disk.make_directory(&values.directory)?;
            disk.sync_directory(tables)?;
        }
        let number = values.next_file();
        let path = values.directory.join(file::name(number) + file::UNFINISHED);
        Ok(Self {
            number,
            disk: disk.clone(),
            file: disk.open(&path, Mode::CreateNew)?,
            path,
            piece: Vec::new(),
            bytes: 0,
            synced: 0,
            contents: Vec::new(),
            ids: HashSet::new(),
        })
    }
}

impl Drop for OpenFile {
    fn drop(&mut self) {
        // A finished file has been renamed, so this does not affect it. If removing an unfinished
        // one fails, the next start removes it.
        let _ = self.disk.remove_file(&self.path);
    }
}
