//! Value files, which hold each large value once, however many rows and history events contain it.
//!
//! From cluster format 5 on, such rows and events are stored *packed*: they refer to the
//! value by its `ValueId`. An index in memory maps IDs to files, so collecting garbage moves a
//! value without rewriting anything that refers to it.
//!
//! Invariants:
//! - A file is immutable, and enters the index only once it is durable.
//! - A checkpoint finishes its files before the tables refer to them.
//! - A file is deleted only if each of its values was copied, or was unreferenced when the
//!   collection began and has not been referenced since.

mod file;
pub(crate) mod packed;
mod reader;
mod writer;

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::io::{self, ErrorKind};
use std::mem;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};

use quorate_core::space::ValueFile;
pub(crate) use reader::Reader;
use serde::{Deserialize, Serialize};
use tracing::error;
pub use writer::Writer;
use xxhash_rust::xxh3::xxh3_64;

use crate::disk::{Disk, Mode, unless_missing};

/// The subdirectory of the tables that has the value files. It is created with the first of them.
pub const DIRECTORY: &str = "values";

/// Identifies a value. Each write has an index of its own, so clients cannot make two IDs collide.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub(crate) struct ValueId {
    /// The v2 index of the write.
    index: u64,
    /// The XXH3 of the value, which also serves as its checksum.
    #[serde(with = "postcard::fixint::le")]
    hash: u64,
}

/// The reference that replaces a value in a packed row.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct ValueRef {
    id: ValueId,
    pub(crate) length: u32,
}

impl ValueRef {
    fn new(index: u64, value: &[u8]) -> Option<Self> {
        let hash = xxh3_64(value);
        Some(Self {
            id: ValueId { index, hash },
            length: value.len().try_into().ok()?,
        })
    }

    /// Whether this refers to `value`.
    pub(crate) fn matches(&self, value: &[u8]) -> bool {
        value.len() == self.length as usize && xxh3_64(value) == self.id.hash
    }
}

/// Where a value is stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Location {
    pub(crate) file: u32,
    offset: u32,
}

/// The value files of one generation of tables. Its methods block.
pub struct Values {
    disk: Disk,
    directory: PathBuf,
    state: Mutex<State>,
    /// Whether the tables may have rows that could be packed, but are not.
    has_unpacked_rows: AtomicBool,
}

#[derive(Default)]
struct State {
    index: HashMap<ValueId, Location>,
    /// The size of the values in each file.
    files: BTreeMap<u32, u64>,
    next_file: u32,
    /// During a collection, the existing values that checkpoints have referred to since it began.
    referenced: Option<HashSet<ValueId>>,
    /// The files in which a read has found corruption. Nothing new refers to their values.
    corrupt_files: BTreeSet<u32>,
    /// Whether history may be corrupt.
    is_history_suspect: bool,
    /// Why a file could not be indexed when the files were opened.
    open_error: Option<String>,
    /// The number of files that were found corrupt since the last report.
    unreported_files: u64,
}

impl Values {
    /// Opens the value files of the tables in `tables`, and removes unfinished ones.
    pub(crate) fn open(disk: &Disk, tables: &Path) -> io::Result<Self> {
        let values = Self::open_read_only(disk, tables)?;
        let names = values.names()?;
        for name in names.iter().filter(|name| name.ends_with(file::UNFINISHED)) {
            disk.remove_file(&values.directory.join(name))?;
        }
        // The previous process may have been killed before it synced a name.
        if disk.exists(&values.directory)? {
            disk.sync_directory(&values.directory)?;
            disk.sync_directory(tables)?;
        }
        Ok(values)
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
        // A collection that was interrupted leaves two copies of a value, and the newer one counts.
        for number in values.names()?.iter().filter_map(|it| file::number_of(it)) {
            match values.contents(number) {
                Ok(contents) => values.publish(number, &contents),
                Err(error) if is_corruption(&error) => {
                    values.publish(number, &[]);
                    values.note_corruption(Some(number));
                    values.lock().open_error.get_or_insert(error.to_string());
                }
                Err(error) => return Err(error),
            }
        }
        Ok(values)
    }

    pub(crate) const fn disk(&self) -> &Disk {
        &self.disk
    }

    /// Why some values are missing, if the reason is known.
    pub(crate) fn open_error(&self) -> Option<String> {
        self.lock().open_error.clone()
    }

    /// The numbers of the files.
    pub(crate) fn numbers(&self) -> Vec<u32> {
        self.lock().files.keys().copied().collect()
    }

    /// Lists the values of a file, in order.
    pub(crate) fn contents(&self, number: u32) -> io::Result<Vec<ValueRef>> {
        file::read_contents(&self.disk, &self.path(number), number)
    }

    /// Drops a file from the page cache.
    pub(crate) fn evict_from_cache(&self, number: u32) {
        if let Ok(file) = self.disk.open(&self.path(number), Mode::Read) {
            file.evict_from_cache();
        }
    }

    /// Notes each file that has disappeared as corrupt. No collection may be in progress.
    pub(crate) fn check_presence(&self) -> io::Result<()> {
        let (numbers, names) = (self.numbers(), self.names()?);
        let is_missing = |number: &u32| names.binary_search(&file::name(*number)).is_err();
        for number in numbers.into_iter().filter(is_missing) {
            self.note_corruption(Some(number));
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

    pub(crate) fn locate(&self, value: &ValueRef) -> Option<Location> {
        self.lock().index.get(&value.id).copied()
    }

    /// The size of all values in the files, and the number of small files.
    pub fn usage(&self) -> (u64, usize) {
        let state = self.lock();
        let sizes = state.files.values();
        let small = sizes.clone().filter(|bytes| ValueFile::is_small(**bytes));
        (sizes.sum(), small.count())
    }

    /// Notes that the tables have a row that could be packed.
    pub(crate) fn note_unpacked_row(&self) {
        self.has_unpacked_rows.store(true, Ordering::Relaxed);
    }

    /// Whether such a row was noted since the last call.
    pub(crate) fn take_has_unpacked_rows(&self) -> bool {
        self.has_unpacked_rows.swap(false, Ordering::Relaxed)
    }

    /// Asks the next collection to check history, and to repair the value file `number`.
    pub(crate) fn note_corruption(&self, number: Option<u32>) {
        let mut state = self.lock();
        match number {
            None => state.is_history_suspect = true,
            Some(number) => {
                if state.files.contains_key(&number) && state.corrupt_files.insert(number) {
                    state.unreported_files += 1;
                    let path = self.path(number);
                    error!(?path, "replacing a corrupt value file; check the disk");
                }
            }
        }
    }

    pub(crate) fn needs_repair(&self) -> bool {
        let state = self.lock();
        state.is_history_suspect || !state.corrupt_files.is_empty()
    }

    /// The corrupt files, if a repair is needed. They count as corrupt until they are removed.
    pub(crate) fn take_corruption(&self) -> Option<BTreeSet<u32>> {
        let mut state = self.lock();
        let is_needed = mem::take(&mut state.is_history_suspect) || !state.corrupt_files.is_empty();
        is_needed.then(|| state.corrupt_files.clone())
    }

    /// Begins a collection, and returns the size of the values in each file that it may remove. No
    /// checkpoint may be in progress.
    pub(crate) fn begin_collection(&self) -> BTreeMap<u32, u64> {
        let mut state = self.lock();
        state.referenced = Some(HashSet::new());
        state.files.clone()
    }

    pub(crate) fn end_collection(&self) {
        self.lock().referenced = None;
    }

    /// Durably deletes a file whose live values the collection has copied. Returns `false` instead
    /// if a checkpoint has referred to another of its values meanwhile.
    pub(crate) fn remove(&self, number: u32) -> io::Result<bool> {
        let contents = match self.contents(number) {
            Ok(contents) => Some(contents),
            // It is also gone if an earlier attempt could not sync the deletion.
            Err(error) if is_corruption(&error) => None,
            Err(error) => return Err(error),
        };
        let mut state = self.lock();
        let ids = match contents {
            Some(contents) => Vec::from_iter(contents.iter().map(|value| value.id)),
            None => Vec::from_iter(state.index.keys().copied()),
        };
        let is_here = |id: &ValueId| state.index.get(id).is_some_and(|it| it.file == number);
        let dead = Vec::from_iter(ids.into_iter().filter(is_here));
        let referenced = state.referenced.as_ref();
        if referenced.is_none_or(|referenced| dead.iter().any(|id| referenced.contains(id))) {
            return Ok(false);
        }
        for id in &dead {
            state.index.remove(id);
        }
        drop(state);
        unless_missing(self.disk.remove_file(&self.path(number)))?;
        unless_missing(self.disk.sync_directory(&self.directory))?;
        let mut state = self.lock();
        state.files.remove(&number);
        state.corrupt_files.remove(&number);
        Ok(true)
    }

    /// Whether the value is stored. If so, a collection in progress keeps it.
    fn retain(&self, id: ValueId) -> bool {
        let mut state = self.lock();
        let location = state.index.get(&id);
        let is_stored = location.is_some_and(|it| !state.corrupt_files.contains(&it.file));
        if is_stored && let Some(referenced) = &mut state.referenced {
            referenced.insert(id);
        }
        is_stored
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

    /// Adds a durable file to the index.
    fn publish(&self, file: u32, contents: &[ValueRef]) {
        let mut state = self.lock();
        let mut offset = 0_u32;
        for value in contents {
            state.index.insert(value.id, Location { file, offset });
            offset = offset.saturating_add(value.length);
        }
        state.files.insert(file, offset.into());
        state.next_file = state.next_file.max(file.wrapping_add(1));
    }

    fn path(&self, number: u32) -> PathBuf {
        self.directory.join(file::name(number))
    }

    /// Ignores poisoning: nothing under this lock panics.
    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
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
