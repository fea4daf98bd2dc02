//! Value files, which hold each large value once, however many rows and history events contain it.
//!
//! From cluster format 5 on, they are stored packed, and refer to the value by its `ValueId`. An
//! index maps IDs to files, so a collection moves a value without rewriting anything that refers to
//! it.
//!
//! Each file ends with a *list* of its values. To *index* a file is to read that list into the
//! index, which happens on demand, so that startup reads only the lists that it needs.
//!
//! Invariants:
//! - A file is immutable, and enters the index only once it is durable.
//! - A checkpoint finishes its files before the tables refer to them.
//! - A file is deleted only if each of its values was copied, or was unreferenced when the
//!   collection began and has not been referenced since. Views of the store that are older than
//!   the checkpoint can still read it: see `retired`.

mod file;
mod index;
pub(crate) mod packed;
mod reader;
mod retired;
mod writer;

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::io::{self, ErrorKind};
use std::mem;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};

use file::Contents;
use index::{Entries, Index, Run};
use quorate_core::space::ValueFile;
use quorate_core::store::OlderViews;
pub(crate) use quorate_core::store::{ValueId, ValueRef};
pub(crate) use reader::Reader;
use retired::Retired;
use tracing::error;
pub use writer::Writer;
use xxhash_rust::xxh3::xxh3_64;

use crate::disk::{Disk, File, Limits, Mode, read_range, unless_missing};
use crate::sync::lock;

/// The subdirectory of the tables that has the value files. It is created with the first of them.
pub const DIRECTORY: &str = "values";

/// Files are worth combining if this many fit into one. With the default limits, all small ones do.
const COMBINED_FILES_MIN: u64 = 32;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Location {
    pub(crate) file: u32,
    offset: u32,
}

/// The file from which a series of lookups has last read a list, and its number.
type LastFile = Option<(u32, Box<dyn File>)>;

/// The value files of one directory of tables; installing a snapshot creates another. Its methods
/// block.
pub struct Values {
    disk: Disk,
    directory: PathBuf,
    state: Mutex<State>,
    has_unpacked_rows: AtomicBool,
}

#[derive(Default)]
struct State {
    index: Index,
    files: BTreeMap<u32, FileState>,
    /// The files that are not indexed yet, as (v2 index of the first value, file number).
    unindexed: BTreeSet<(u64, u32)>,
    next_file: u32,
    /// During a collection, the existing values that checkpoints have referred to since it began,
    /// by file.
    referenced: Option<BTreeMap<u32, HashSet<ValueId>>>,
    /// The files in which a read has found corruption. Nothing new refers to their values.
    corrupt_files: BTreeSet<u32>,
    is_history_suspect: bool,
    are_rows_suspect: bool,
    /// The unreadable cold values that writers have had to refer to.
    lost_values: HashSet<ValueId>,
    /// Whether a snapshot has replaced these files, which are then deleted.
    is_replaced: bool,
    retired: Vec<Arc<Retired>>,
    read_error: Option<String>,
    open_error: Option<String>,
    unreported_files: u64,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct FileState {
    /// The size of its values.
    pub(crate) bytes: u64,
    /// The length of the whole file, with its list.
    file_bytes: u64,
    /// The range of its values' v2 indexes; `None` while the file is not indexed.
    pub(crate) indexes: Option<RangeInclusive<u64>>,
}

/// The corruption that a collection must repair.
#[derive(Clone, Debug)]
pub(crate) struct Corruption {
    pub(crate) files: BTreeSet<u32>,
    /// Whether any slice may be corrupt, or lack a value.
    pub(crate) is_history_suspect: bool,
    /// Whether a row may refer to a value that is missing.
    pub(crate) are_rows_suspect: bool,
}

impl Values {
    /// Opens the value files of the tables in `tables`, and removes unfinished ones.
    pub(crate) fn open(disk: &Disk, tables: &Path) -> io::Result<Self> {
        let values = Self::open_read_only(disk, tables)?;
        values.remove_unfinished()?;
        for name in values.names()? {
            let marked = name.strip_suffix(file::LOST).and_then(file::number_of);
            marked
                .into_iter()
                .for_each(|it| values.note_corrupt_file(it));
        }
        // The previous process may have created the subdirectory, and been killed before it synced
        // the parent. A power loss could then still remove the subdirectory.
        if disk.exists(&values.directory)? {
            disk.sync_directory(tables)?;
        }
        Ok(values)
    }

    /// Durably removes the files that a crashed or failed writer has left. No writer may be open.
    pub(crate) fn remove_unfinished(&self) -> io::Result<()> {
        let names = self.names()?;
        for name in names.iter().filter(|name| name.ends_with(file::UNFINISHED)) {
            self.disk.remove_file(&self.directory.join(name))?;
        }
        if self.disk.exists(&self.directory)? {
            self.disk.sync_directory(&self.directory)?;
        }
        Ok(())
    }

    /// Like `open`, but changes nothing. The result is only for reading. The values
    /// of a file whose list is corrupt count as missing.
    pub fn open_read_only(disk: &Disk, tables: &Path) -> io::Result<Self> {
        let values = Self {
            disk: disk.clone(),
            directory: tables.join(DIRECTORY),
            state: Mutex::default(),
            has_unpacked_rows: AtomicBool::new(false),
        };
        for number in values.names()?.iter().filter_map(|it| file::number_of(it)) {
            let (bytes, first) = match file::peek(disk, &values.path(number)) {
                // Register the file with size 0 and first v2 index 0. The corruption is reported
                // later, when the file is indexed.
                Err(error) if is_corruption(&error) => (0, 0),
                peeked => peeked?,
            };
            let found = unless_missing(disk.metadata(&values.path(number)))?;
            let mut state = values.lock();
            state.add_file(number, bytes, found.map_or(0, |it| it.length));
            state.unindexed.insert((first, number));
        }
        Ok(values)
    }

    pub(crate) const fn disk(&self) -> &Disk {
        &self.disk
    }

    /// The first corruption found while indexing a file, which explains why values are missing.
    pub(crate) fn open_error(&self) -> Option<String> {
        self.lock().open_error.clone()
    }

    pub(crate) fn numbers(&self) -> Vec<u32> {
        self.lock().files.keys().copied().collect()
    }

    /// A hash of the numbers and sizes of the files.
    pub(crate) fn fingerprint(&self) -> u64 {
        let state = self.lock();
        let files = state
            .files
            .iter()
            .map(|(&number, it)| [number.into(), it.file_bytes]);
        xxh3_64(&Vec::from_iter(files.flatten().flat_map(u64::to_le_bytes)))
    }

    pub(crate) fn contents(&self, number: u32) -> io::Result<Vec<ValueRef>> {
        Ok(file::read_contents(&self.disk, &self.path(number), number)?.values)
    }

    pub(crate) fn evict_from_cache(&self, number: u32) {
        self.disk.evict_from_cache(&self.path(number));
    }

    /// Notes each file as corrupt that has disappeared or has another length. No collection may be
    /// in progress.
    pub(crate) fn check_presence(&self) -> io::Result<()> {
        for number in self.numbers() {
            let found = unless_missing(self.disk.metadata(&self.path(number)))?;
            let is_intact = found.is_some_and(|it| it.length == self.describe(number).file_bytes);
            if !is_intact && !self.disk.is_lost() {
                self.note_corrupt_file(number);
            }
        }
        Ok(())
    }

    /// The number of corrupt files that await repair, and of those found since the last call.
    pub(crate) fn report_corruption(&self) -> (usize, u64) {
        let mut state = self.lock();
        let found = mem::take(&mut state.unreported_files);
        (state.corrupt_files.len(), found)
    }

    fn names(&self) -> io::Result<Vec<String>> {
        Ok(unless_missing(self.disk.names(&self.directory))?.unwrap_or_default())
    }

    /// Finds a value, and indexes further files if necessary. A corrupt list of values is noted.
    pub(crate) fn locate(&self, value: &ValueRef) -> io::Result<Option<Location>> {
        loop {
            let found = self.locate_indexed(value.id, &mut None)?;
            if found.is_some() {
                return Ok(found);
            }
            if !self.index_next(value.id.index)? {
                // Another thread may have indexed the last file meanwhile.
                return self.locate_indexed(value.id, &mut None);
            }
        }
    }

    /// Like [`locate`](Self::locate), but returns `None` if the file's list of values is corrupt.
    pub(crate) fn locate_intact(&self, value: &ValueRef) -> io::Result<Option<Location>> {
        match self.locate(value) {
            Err(error) if is_corruption(&error) => Ok(None),
            located => located,
        }
    }

    fn locate_indexed(&self, id: ValueId, last: &mut LastFile) -> io::Result<Option<Location>> {
        loop {
            // The index has an entry for the value itself (`other`), or for a `run` of adjacent
            // values that may include it, or both. A run's part of the list must be searched.
            let (run, other) = self.lock().index.get(id);
            let Some(run) = run else {
                return Ok(other);
            };
            let file = run.start.file;
            match self.entries(&run, last) {
                Ok(entries) => {
                    let found = entries.binary_search_by_key(&id, |(id, _)| *id).ok();
                    let found = found.map(|at| Location {
                        file,
                        offset: entries[at].1,
                    });
                    return Ok(found.or(other));
                }
                // A collection has just deleted the file, so look the value up again.
                Err(_) if !self.lock().is_indexed(file) => {}
                // A corrupt list must not hide a value that another file has. A collection would
                // leave that value unmarked, and delete it.
                Err(error) if is_corruption(&error) && other.is_some() => {
                    self.note_corrupt_file(file);
                    return Ok(other);
                }
                Err(error) => return Err(self.failed(file, &error)),
            }
        }
    }

    fn entries(&self, run: &Run, last: &mut LastFile) -> io::Result<Entries> {
        if let Some(entries) = &run.entries {
            return Ok(Entries::clone(entries));
        }
        let number = run.start.file;
        let file = match last.take() {
            Some((open, file)) if open == number => file,
            Some(_) | None => self.disk.open(&self.path(number), Mode::Read)?,
        };
        let list = read_range(&*file, run.list.clone())?;
        *last = Some((number, file));
        let entries = run.decode(&list).ok_or_else(file::corrupt_list)?;
        self.lock().index.cache(run, &entries, self.disk.limits());
        Ok(entries)
    }

    fn failed(&self, number: u32, error: &io::Error) -> io::Error {
        let error = file::at(&self.path(number), error);
        if is_corruption(&error) {
            self.note_corrupt_file(number);
        }
        error
    }

    /// Indexes one more file: the one most likely to have the value written at the v2 index `near`.
    /// Returns `false` if all files were already indexed.
    pub(crate) fn index_next(&self, near: u64) -> io::Result<bool> {
        let state = self.lock();
        let before = state.unindexed.range(..=(near, u32::MAX)).next_back();
        let Some(&(first, number)) = before.or(state.unindexed.first()) else {
            return Ok(false);
        };
        drop(state);
        let (contents, corruption) =
            match file::read_contents(&self.disk, &self.path(number), number) {
                Ok(contents) => (contents, None),
                Err(error) if is_corruption(&error) => {
                    (Contents::default(), Some(error.to_string()))
                }
                Err(error) => return Err(error),
            };
        let mut state = self.lock();
        // Another thread may have indexed the file while the lock was released.
        if state.unindexed.remove(&(first, number)) {
            let is_new = false;
            state.index_file(number, &contents, is_new, self.disk.limits());
            if let Some(error) = corruption {
                state.open_error.get_or_insert(error);
                drop(state);
                self.note_corrupt_file(number);
            }
        }
        Ok(true)
    }

    #[cfg(all(test, feature = "os"))]
    pub(crate) fn index_len(&self) -> usize {
        self.lock().index.len()
    }

    /// The size of all values in the files, and the number of small files that a collection would
    /// combine. Counting any others would start one collection after the other.
    pub fn usage(&self) -> (u64, usize) {
        let limits = self.disk.limits();
        let combined_bytes = limits.value_file_bytes.min(limits.collection_batch_bytes);
        let state = self.lock();
        let sizes = state.files.values().map(|file| file.bytes);
        let small = sizes.clone().filter(|bytes| ValueFile::is_small(*bytes));
        let small = small.filter(|bytes| *bytes < combined_bytes / COMBINED_FILES_MIN);
        (sizes.sum(), small.count())
    }

    pub(crate) fn note_unpacked_row(&self) {
        self.has_unpacked_rows.store(true, Ordering::Relaxed);
    }

    pub(crate) fn take_has_unpacked_rows(&self) -> bool {
        self.has_unpacked_rows.swap(false, Ordering::Relaxed)
    }

    /// Asks the next collection to verify all history slices and the values they refer to.
    pub(crate) fn suspect_history(&self) {
        self.lock().is_history_suspect = true;
    }

    /// Asks for a collection that checks whether the values of all rows exist.
    pub(crate) fn suspect_rows(&self) {
        self.lock().are_rows_suspect = true;
    }

    pub(crate) fn are_rows_suspect(&self) -> bool {
        self.lock().are_rows_suspect
    }

    /// The unreadable values that writers have referred to since the last call.
    pub(crate) fn take_lost_values(&self) -> HashSet<ValueId> {
        mem::take(&mut self.lock().lost_values)
    }

    /// Leaves a marker beside each corrupt file. A start reads no value, and would otherwise be
    /// healthy until something needs the lost one again.
    pub(crate) fn mark_corrupt_files(&self) -> io::Result<()> {
        let numbers = self.lock().corrupt_files.clone();
        for number in numbers {
            let marker = self.marker(number);
            if self.disk.exists(&self.path(number))? && !self.disk.exists(&marker)? {
                self.disk.open(&marker, Mode::CreateNew)?;
                self.disk.sync_directory(&self.directory)?;
            }
        }
        Ok(())
    }

    /// Why the latest read of a cold value has failed. It names the file.
    pub fn read_error(&self) -> Option<String> {
        self.lock().read_error.clone()
    }

    /// Whether the replica has switched to the store of a snapshot.
    pub(crate) fn is_replaced(&self) -> bool {
        self.lock().is_replaced
    }

    /// Asks the next collection to repair the value file `number`.
    pub(crate) fn note_corrupt_file(&self, number: u32) {
        let mut state = self.lock();
        if !state.is_replaced
            && state.files.contains_key(&number)
            && state.corrupt_files.insert(number)
        {
            state.unreported_files += 1;
            let path = self.path(number);
            error!(?path, "found a corrupt value file; check the disk");
        }
    }

    pub(crate) fn needs_repair(&self) -> bool {
        let state = self.lock();
        state.is_history_suspect || !state.corrupt_files.is_empty()
    }

    /// Takes the request for a repair, if any. The files count as corrupt until they are removed.
    pub(crate) fn take_corruption(&self) -> Option<Corruption> {
        let mut state = self.lock();
        let found = Corruption {
            files: state.corrupt_files.clone(),
            is_history_suspect: mem::take(&mut state.is_history_suspect),
            are_rows_suspect: mem::take(&mut state.are_rows_suspect),
        };
        let is_suspect = found.is_history_suspect || found.are_rows_suspect;
        (is_suspect || !found.files.is_empty()).then_some(found)
    }

    pub(crate) fn is_corrupt(&self, number: u32) -> bool {
        self.lock().corrupt_files.contains(&number)
    }

    /// Begins a collection, and returns the files that it may remove. No checkpoint may be in
    /// progress.
    pub(crate) fn begin_collection(&self) -> Vec<u32> {
        let mut state = self.lock();
        let running = state.referenced.replace(BTreeMap::new());
        assert!(running.is_none(), "two collections run at once");
        state.files.keys().copied().collect()
    }

    pub(crate) fn describe(&self, number: u32) -> FileState {
        self.lock().files.get(&number).cloned().unwrap_or_default()
    }

    pub(crate) fn end_collection(&self) {
        self.lock().referenced = None;
    }

    /// Durably deletes a file of which the collection has `copied` the live values. Returns `false`
    /// instead if a checkpoint has referred to another of its values meanwhile. While `views` are
    /// open, they can still read the file.
    pub(crate) fn remove(
        &self,
        number: u32,
        copied: &[ValueRef],
        views: &OlderViews,
    ) -> io::Result<bool> {
        let contents = match self.contents(number) {
            Ok(contents) => Some(contents),
            // The file is corrupt, or an earlier attempt deleted it but could not sync that.
            Err(error) if is_corruption(&error) => None,
            Err(error) => return Err(error),
        };
        let retired = match contents
            .as_ref()
            .filter(|it| it.len() > copied.len() && views.are_open())
        {
            Some(contents) => Retired::open(self, number, contents, views)?,
            None => None,
        };
        let copied = HashSet::from_iter(copied.iter().map(|value| value.id));
        let mut state = self.lock();
        let Some(referenced) = &state.referenced else {
            // No collection is in progress, so new references have not been tracked.
            return Ok(false);
        };
        let needed = referenced.get(&number);
        if needed.is_some_and(|ids| !ids.is_subset(&copied)) {
            return Ok(false);
        }
        state.retired.extend(retired.map(Arc::new));
        // Take the file out of the index before unlocking, so that no checkpoint can refer to it.
        if let Some(indexes) = state
            .files
            .get_mut(&number)
            .and_then(|it| it.indexes.take())
        {
            state.index.remove(number, indexes, contents.as_deref());
        }
        let is_corrupt = state.corrupt_files.contains(&number);
        drop(state);
        if is_corrupt {
            unless_missing(self.disk.remove_file(&self.marker(number)))?;
        }
        unless_missing(self.disk.remove_file(&self.path(number)))?;
        unless_missing(self.disk.sync_directory(&self.directory))?;
        let mut state = self.lock();
        state.files.remove(&number);
        state.corrupt_files.remove(&number);
        Ok(true)
    }

    /// Whether the value is known to be stored. If so, a collection in progress keeps it. If not,
    /// the caller writes it, and a second copy does no harm.
    fn retain(&self, id: ValueId, last: &mut LastFile) -> bool {
        let Ok(Some(Location { file, .. })) = self.locate_indexed(id, last) else {
            return false;
        };
        let mut state = self.lock();
        let is_stored = state.is_indexed(file) && !state.corrupt_files.contains(&file);
        if is_stored && let Some(referenced) = &mut state.referenced {
            referenced.entry(file).or_default().insert(id);
        }
        is_stored
    }

    /// `is_collecting` is whether a collection is in progress.
    pub(crate) fn check_invariants(&self, is_collecting: bool) {
        let state = self.lock();
        state
            .index
            .check_invariants(&state.files, self.disk.limits());
        assert_eq!(
            state.referenced.is_some(),
            is_collecting,
            "new references are tracked exactly during a collection"
        );
        for (_, number) in &state.unindexed {
            assert!(
                state.files.contains_key(number),
                "a deleted file awaits indexing"
            );
            assert!(!state.is_indexed(*number), "a file would be indexed twice");
        }
        assert!(
            state
                .corrupt_files
                .iter()
                .all(|it| state.files.contains_key(it)),
            "a deleted file awaits repair"
        );
        assert!(
            state.files.keys().all(|number| *number < state.next_file),
            "a file's number would be used again"
        );
    }

    fn next_file(&self) -> u32 {
        let mut state = self.lock();
        let mut number = state.next_file;
        while state.files.contains_key(&number) {
            number = number.wrapping_add(1);
        }
        state.next_file = number.wrapping_add(1);
        number
    }

    fn path(&self, number: u32) -> PathBuf {
        self.directory.join(file::name(number))
    }

    fn marker(&self, number: u32) -> PathBuf {
        self.directory.join(file::name(number) + file::LOST)
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        lock(&self.state)
    }
}

impl State {
    fn add_file(&mut self, number: u32, bytes: u64, file_bytes: u64) {
        let indexes = None;
        self.files.insert(
            number,
            FileState {
                bytes,
                file_bytes,
                indexes,
            },
        );
        self.next_file = self.next_file.max(number.wrapping_add(1));
    }

    fn index_file(&mut self, number: u32, contents: &Contents, is_new: bool, limits: &Limits) {
        assert!(!self.is_indexed(number), "a file is indexed twice");
        self.index.add(number, contents, is_new, limits);
        let indexes = contents.values.iter().map(ValueRef::index);
        let indexes = indexes.clone().min().zip(indexes.max());
        let file = FileState {
            bytes: contents.bytes,
            file_bytes: contents.file_bytes(),
            indexes: indexes.map(|(first, last)| first..=last),
        };
        self.files.insert(number, file);
    }

    fn is_indexed(&self, number: u32) -> bool {
        self.files
            .get(&number)
            .is_some_and(|it| it.indexes.is_some())
    }
}

impl std::fmt::Debug for Values {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Values({})", self.directory.display())
    }
}

/// Whether a read has failed because of the file, rather than for lack of memory or descriptors.
pub(crate) fn is_corruption(error: &io::Error) -> bool {
    use ErrorKind::{InvalidData, NotFound, UnexpectedEof};
    matches!(error.kind(), InvalidData | NotFound | UnexpectedEof)
}
