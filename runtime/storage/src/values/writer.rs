//! Writes new value files.
//!
//! A file is written under a temporary name: first its values, then the list of them. It is then
//! synced, renamed, and added to the in-memory index of [`Values`].

use std::collections::HashSet;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use quorate_core::store::{RowKind, SplitRow, Stored};

use super::packed::{pack, pack_split};
use super::{Reader, ValueId, ValueRef, Values, file, is_corruption};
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
    /// The cold values that something refers to, though they are unreadable.
    lost: HashSet<ValueId>,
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
            lost: HashSet::new(),
        }
    }

    /// Returns `row` with references in place of its large values, and adds those that are new.
    pub(crate) fn pack(&mut self, kind: RowKind, row: SplitRow) -> Vec<u8> {
        if row.values.is_empty() {
            let bytes_min = self.values.disk.limits().value_bytes_min;
            let packed = pack(kind, &row.rest, bytes_min, |it, value| self.add(it, value));
            return packed.unwrap_or(row.rest);
        }
        row.values.iter().for_each(|it| self.add_stored(&it.1));
        pack_split(&row)
    }

    /// Adds `value`, if it is large.
    pub(crate) fn add_stored(&mut self, value: &Stored) {
        match (value.reference(), value.bytes()) {
            (Some(reference), Some(bytes)) => self.add(reference, bytes),
            (Some(reference), None) => self.keep(reference),
            (None, _) => {}
        }
    }

    /// Looks up `references` ahead of their rows, which come in another order than the files'
    /// lists, and would each read one. Calls `on_step` twice for each.
    pub(crate) fn retain_all(
        &mut self,
        references: impl Iterator<Item = ValueRef>,
        mut on_step: impl FnMut(),
    ) {
        let mut ids = Vec::from_iter(references.inspect(|_| on_step()).map(|it| it.id));
        ids.sort_unstable();
        let (mut known, mut last) = (HashSet::with_capacity(ids.len()), None);
        let ids = ids.into_iter().inspect(|_| on_step());
        known.extend(ids.filter(|&id| self.values.retain(id, &mut last)));
        self.known = Some(known);
    }

    /// Adds a value, unless it is stored already.
    pub(crate) fn add(&mut self, reference: ValueRef, value: &[u8]) {
        if !self.has(reference.id) {
            self.lost.remove(&reference.id);
            self.append(reference, value);
        }
    }

    /// Makes sure that a cold value stays. If its file is corrupt, this copies it.
    fn keep(&mut self, reference: ValueRef) {
        let (values, id) = (Arc::clone(&self.values), reference.id);
        if self.lost.contains(&id) || self.has(id) {
            return;
        }
        // `has` knows only the files that are indexed.
        if matches!(values.locate(&reference), Ok(Some(_))) && values.retain(id, &mut None) {
            return;
        }
        match Reader::new(&values).read(&reference) {
            Ok(value) => self.append(reference, value),
            Err(error) if is_corruption(&error) => {
                self.known
                    .iter_mut()
                    .for_each(|known| _ = known.remove(&id));
                self.lost.insert(id);
            }
            Err(error) => _ = self.error.get_or_insert(error),
        }
    }

    /// Whether the value needs no further copy. If not, the caller must add one.
    fn has(&mut self, id: ValueId) -> bool {
        // If a finished file has the value, `retain` also keeps a garbage collection from deleting
        // it.
        self.known.as_mut().is_some_and(|it| !it.insert(id))
            || self.open.as_ref().is_some_and(|it| it.ids.contains(&id))
            || self.values.retain(id, &mut None)
    }

    /// Whether any of the cold values so far was unreadable. They are then forgotten.
    pub(crate) fn take_has_lost_value(&mut self) -> bool {
        !std::mem::take(&mut self.lost).is_empty()
    }

    /// Adds a value, even if it is stored already.
    pub(crate) fn append(&mut self, reference: ValueRef, value: &[u8]) {
        if self.error.is_none() {
            self.error = self.try_append(reference, value).err();
            self.written += value.len() as u64;
        }
    }

    pub(crate) const fn has_failed(&self) -> bool {
        self.error.is_some()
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
        self.values.lock().lost_values.extend(self.lost.drain());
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
