//! The file system interface that all storage code uses, and that code's tunable [`Limits`].

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::io::{self, ErrorKind};
use std::ops::{Deref, Range};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};

use crate::error::StartError;
use crate::rows::{Changes, Compaction, RowFile, Rows, TablesError};
use crate::sync::lock;

/// WAL files are filled in pieces of this size. Linux sizes page cache folios by the write that
/// creates them, and every later write and sync walks all blocks of its folio.
pub(crate) const BLOCK_BYTES: usize = 16 << 10;

/// A file system with POSIX's guarantees: data is durable once its file is synced, and a name once
/// its directory is. All methods block, and fail as their system calls do.
pub trait FileSystem: Debug + Send + Sync {
    /// Opens a file. A new one is accessible only to its owner.
    fn open(&self, path: &Path, mode: Mode) -> io::Result<Box<dyn File>>;
    /// Describes a file or a directory.
    fn metadata(&self, path: &Path) -> io::Result<Metadata>;
    /// Lists a directory, in any order.
    fn list(&self, path: &Path) -> io::Result<Vec<Entry>>;
    /// Creates a directory and any missing ancestors.
    fn make_directory(&self, path: &Path) -> io::Result<()>;
    /// Makes creations, renames and removals in a directory durable.
    fn sync_directory(&self, path: &Path) -> io::Result<()>;
    /// Renames a file or a directory, and replaces any file at `to`.
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;
    /// Removes a file. It stays readable, and keeps its space, while it is open.
    fn remove_file(&self, path: &Path) -> io::Result<()>;
    /// Removes a directory with all its contents.
    fn remove_directory(&self, path: &Path) -> io::Result<()>;
    /// Asks that a file, or the files later created in a directory, be overwritten in place, as
    /// `chattr +C` does. Returns whether `path` now has that attribute. Only btrfs has it, and sets
    /// it on no file that holds data.
    fn disable_copy_on_write(&self, _path: &Path) -> bool {
        false
    }
    /// The volume that holds `path`; `None` if it does not report its size.
    fn volume(&self, path: &Path) -> Option<Volume>;
    /// The time by which files are dated.
    fn wall_clock(&self) -> SystemTime;
    /// Opens the table store in a directory, or creates an empty one. It has a file `version`.
    fn open_rows(&self, path: &Path, mode: Compaction) -> Result<Box<dyn Rows>, TablesError>;
    /// Checks the files of a table store that is not open.
    fn verify_rows(&self, path: &Path) -> Result<(), StartError>;
    /// Lists the files of a table store, which may be open. Fails if one is missing or truncated,
    /// or if those that list the others are corrupt.
    fn row_files(&self, path: &Path) -> Result<Vec<RowFile>, StartError>;
    /// Atomically and durably replaces a table store that is not open, whatever is left of it, by
    /// one with these rows.
    fn replace_rows(&self, path: &Path, rows: &mut Changes<'_>) -> Result<(), TablesError>;
}

/// An open file.
pub trait File: Debug + Send + Sync {
    /// Fills `buffer`, or fails with `UnexpectedEof`.
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()>;
    /// Writes all of `bytes` at `offset`.
    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()>;
    /// Writes all of `bytes` after those of the previous call.
    fn append(&mut self, bytes: &[u8]) -> io::Result<()>;
    /// The file's length.
    fn length(&self) -> io::Result<u64>;
    /// Truncates the file, or extends it by a hole, which takes no space.
    fn set_length(&self, bytes: u64) -> io::Result<()>;
    /// Takes disk space for the first `bytes` without writing them, or fails with `Unsupported`.
    fn allocate(&self, bytes: u64) -> io::Result<()>;
    /// Sets the modification time.
    fn set_modified(&self, time: SystemTime) -> io::Result<()>;
    /// Makes the data and the length durable.
    fn sync_data(&self) -> io::Result<()>;
    /// Makes all other metadata durable too.
    fn sync_all(&self) -> io::Result<()>;
    /// Whether `path` still names this file. Fails with `NotFound` if it names none.
    fn is_at(&self, path: &Path) -> io::Result<bool>;
    /// Starts reading a range from the disk again, even if it is in the page cache.
    fn reload(&self, _range: Range<u64>) {}
    /// Starts reading a range into the page cache, if that is possible.
    fn prefetch(&self, _range: Range<u64>) {}
    /// Drops the file from the page cache, if that is possible.
    fn evict_from_cache(&self) {}
}

/// How a file is opened. All modes can read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mode {
    /// An existing file, only to read or sync it.
    Read,
    /// An existing file.
    Write,
    /// An existing file or a new one.
    Create,
    /// The same, but an existing file is emptied.
    Truncate,
    /// A new file.
    CreateNew,
}

/// Describes a file or a directory.
#[derive(Clone, Copy, Debug)]
pub struct Metadata {
    /// The file's length.
    pub length: u64,
    /// The disk space that it takes.
    pub allocated: u64,
    /// When it was last written.
    pub modified: SystemTime,
}

/// An entry of a directory.
#[derive(Clone, Debug)]
pub struct Entry {
    /// Its name. Invalid UTF-8 is replaced.
    pub name: String,
    /// Whether it is a regular file.
    pub is_file: bool,
    /// Whether it is a directory, and not a link to one.
    pub is_directory: bool,
}

/// The size of a file system in bytes.
#[derive(Clone, Copy, Debug)]
pub struct Volume {
    /// The free space.
    pub available: u64,
    /// The capacity.
    pub total: u64,
}

/// The sizes and intervals that select code paths. The default is production's, and the simulator
/// lowers them.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// Whether loading, garbage collection and filling WAL segments have threads of their own.
    pub uses_threads: bool,
    /// Smaller values stay in their rows, because each separate one costs memory and a read.
    pub value_bytes_min: usize,
    /// A value file is finished once it has this many bytes of values.
    pub value_file_bytes: u64,
    /// Values are written and read in pieces of this size, which fit the processor's cache.
    pub piece_bytes: usize,
    /// The most values in a *run*: adjacent values that share one entry in the index of values.
    pub run_values_max: usize,
    /// The most runs for which that index caches the location of each value.
    pub cached_runs_max: usize,
    /// The most keys in one page of a slice's index; at least 2.
    pub index_page_keys: usize,
    /// The memory for the slices that reads have decoded. Their indexes get a further eighth.
    pub cached_history_bytes: usize,
    /// The memory of a scan of history for the batches of all slices. Each has at least one key.
    pub key_scan_bytes: usize,
    /// A garbage collection copies at most this much before it deletes the originals.
    pub collection_batch_bytes: u64,
    /// The most rows that one step of a collection marks, or that a snapshot reads at a time.
    pub step_rows: usize,
    /// A read of the backup's log ends with the first batch beyond this size.
    pub backup_page_bytes: usize,
    /// The most bytes of rows held in memory while moving old rows' large values to value files.
    pub pack_step_bytes: usize,
    /// WAL segments of at least this size are zero-filled ahead of time, in the background.
    pub prefill_bytes_min: u64,
    /// A start verifies only about this much history, the newest, so that its time does not grow
    /// with history.
    pub surveyed_bytes_max: u64,
    /// How often free space is checked and files are scrubbed, between checkpoints.
    pub check_interval: Duration,
    /// A member counts as idle this long after its last checkpoint.
    pub idle_pause: Duration,
    /// The pause after a collection or a purge has failed.
    pub retry_interval: Duration,
    /// How long a purge waits, so that a continuous backup can fetch the entries that it deletes.
    pub purge_grace: Duration,
    /// How much the scrubber reads in each `check_interval`.
    pub scrub_step_bytes: u64,
    /// The least time from the start of one pass of the scrubber to the next.
    pub scrub_interval: Duration,
    /// How much a pass reads of the files that it has verified before, unless a round of all would
    /// then take more than a day.
    pub scrub_pass_bytes: u64,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            uses_threads: true,
            value_bytes_min: 1024,
            value_file_bytes: 64 << 20,
            piece_bytes: 256 << 10,
            run_values_max: 128,
            cached_runs_max: 256,
            index_page_keys: 64,
            cached_history_bytes: 64 << 20,
            key_scan_bytes: 4 << 20,
            collection_batch_bytes: 32 << 20,
            step_rows: 256,
            backup_page_bytes: 4 << 20,
            pack_step_bytes: 32 << 20,
            prefill_bytes_min: 1 << 20,
            surveyed_bytes_max: 16 << 20,
            check_interval: Duration::from_millis(500),
            idle_pause: Duration::from_secs(30),
            retry_interval: Duration::from_secs(5),
            purge_grace: Duration::from_secs(5),
            scrub_step_bytes: 2 << 20,
            scrub_interval: Duration::from_secs(600),
            scrub_pass_bytes: 16 << 20,
        }
    }
}

/// A handle to a file system, with the limits for working on it.
///
/// While the data directory is lost, the handle refuses all changes. They would leave parts of a
/// member in an emptied directory, or corrupt the one that has taken its place.
#[derive(Clone, Debug)]
pub struct Disk(Arc<Handle>);

#[derive(Debug)]
struct Handle {
    files: Box<dyn FileSystem>,
    limits: Limits,
    /// Open files that the member seldom replaces by itself, by their paths.
    anchors: Mutex<BTreeMap<PathBuf, Box<dyn File>>>,
    is_lost: AtomicBool,
}

impl Disk {
    /// Wraps `files`.
    pub fn new(files: impl FileSystem + 'static, limits: Limits) -> Self {
        Self(Arc::new(Handle {
            files: Box::new(files),
            limits,
            anchors: Mutex::default(),
            is_lost: AtomicBool::new(false),
        }))
    }

    /// The limits.
    #[must_use]
    pub(crate) fn limits(&self) -> &Limits {
        &self.0.limits
    }

    /// Makes the data directory count as lost once none of these files is in its place.
    pub(crate) fn anchor(&self, paths: impl IntoIterator<Item = PathBuf>) {
        let open = |path: PathBuf| Some((path.clone(), self.open(&path, Mode::Read).ok()?));
        let anchors = paths.into_iter().filter_map(open).collect();
        *lock(&self.0.anchors) = anchors;
    }

    /// If `path` is an anchor, adopts the file that the member has just put there.
    pub(crate) fn renew_anchor(&self, path: &Path) {
        if let Some(anchor) = lock(&self.0.anchors).get_mut(path)
            && let Ok(file) = self.0.files.open(path, Mode::Read)
        {
            *anchor = file;
        }
    }

    /// Whether the data directory was emptied, deleted, moved or replaced. That holds until
    /// [`end_loss`](Self::end_loss), so that the WAL's worker learns what any thread has seen.
    pub(crate) fn is_lost(&self) -> bool {
        if self.are_anchors_displaced() {
            self.0.is_lost.store(true, Ordering::Relaxed);
        }
        self.0.is_lost.load(Ordering::Relaxed)
    }

    /// Allows changes again, if an anchor is back in its place.
    pub(crate) fn end_loss(&self) {
        let anchors = lock(&self.0.anchors);
        if anchors.iter().any(|(path, it)| is_in_place(&**it, path)) {
            self.0.is_lost.store(false, Ordering::Relaxed);
        }
    }

    fn are_anchors_displaced(&self) -> bool {
        let anchors = lock(&self.0.anchors);
        !anchors.is_empty() && anchors.iter().all(|(path, it)| is_displaced(&**it, path))
    }

    /// The file system, unless the data directory is lost.
    fn writable(&self) -> io::Result<&dyn FileSystem> {
        if self.is_lost() {
            return Err(io::Error::other("the data directory is lost"));
        }
        Ok(&*self.0.files)
    }

    /// See [`FileSystem::open`].
    pub(crate) fn open(&self, path: &Path, mode: Mode) -> io::Result<Box<dyn File>> {
        if mode != Mode::Read {
            self.writable()?;
        }
        let opened = self.0.files.open(path, mode);
        if opened.is_err() {
            // The file must not count as deleted, since it may return with its directory.
            self.writable()?;
        }
        opened
    }

    pub(crate) fn make_directory(&self, path: &Path) -> io::Result<()> {
        self.writable()?.make_directory(path)
    }

    pub(crate) fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.writable()?.rename(from, to)
    }

    pub(crate) fn remove_file(&self, path: &Path) -> io::Result<()> {
        self.writable()?.remove_file(path)
    }

    pub(crate) fn remove_directory(&self, path: &Path) -> io::Result<()> {
        self.writable()?.remove_directory(path)
    }

    /// Whether `path` exists. Unlike `Path::exists`, this reports I/O errors.
    pub(crate) fn exists(&self, path: &Path) -> io::Result<bool> {
        Ok(unless_missing(self.metadata(path))?.is_some())
    }

    /// The names in a directory, in order.
    pub fn names(&self, path: &Path) -> io::Result<Vec<String>> {
        let mut names = Vec::from_iter(self.list(path)?.into_iter().map(|entry| entry.name));
        names.sort_unstable();
        Ok(names)
    }

    /// The disk space used by the files below `directory`. Unreadable ones count as empty.
    #[must_use]
    pub fn usage(&self, directory: &Path) -> u64 {
        let usage = self.list(directory).into_iter().flatten().map(|entry| {
            let path = directory.join(entry.name);
            match entry.is_directory {
                true => self.usage(&path),
                false => self.metadata(&path).map_or(0, |found| found.allocated),
            }
        });
        usage.sum()
    }

    /// The free bytes of the volume that holds `path`, which are unlimited if unknown.
    pub(crate) fn available(&self, path: &Path) -> u64 {
        self.volume(path).map_or(u64::MAX, |it| it.available)
    }

    /// Copies a WAL file, and syncs the copy. `fs::copy` may share blocks with the original.
    /// Overwriting those would allocate space, which defeats preallocation, so this copies bytes.
    pub fn copy(&self, from: &Path, to: &Path) -> io::Result<()> {
        let mut copy = self.open(to, Mode::Truncate)?;
        for piece in self.read(from)?.chunks(BLOCK_BYTES) {
            copy.append(piece)?;
        }
        copy.sync_all()
    }

    pub(crate) fn evict_from_cache(&self, path: &Path) {
        if let Ok(file) = self.open(path, Mode::Read) {
            file.evict_from_cache();
        }
    }

    pub(crate) fn read(&self, path: &Path) -> io::Result<Vec<u8>> {
        read_all(&*self.open(path, Mode::Read)?)
    }
}

impl Deref for Disk {
    type Target = dyn FileSystem;

    fn deref(&self) -> &Self::Target {
        &*self.0.files
    }
}

/// Whether an open file was deleted or replaced. An I/O error proves neither.
pub(crate) fn is_displaced(file: &dyn File, path: &Path) -> bool {
    let is_gone =
        |it: io::Error| matches!(it.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory);
    file.is_at(path).map_or_else(is_gone, |is_there| !is_there)
}

/// Whether `path` is known to name an open file.
pub(crate) fn is_in_place(file: &dyn File, path: &Path) -> bool {
    file.is_at(path).unwrap_or(false)
}

pub(crate) fn read_all(file: &dyn File) -> io::Result<Vec<u8>> {
    read_range(file, 0..file.length()?)
}

pub(crate) fn read_range(file: &dyn File, range: Range<u64>) -> io::Result<Vec<u8>> {
    let mut bytes = vec![0; usize::try_from(range.end - range.start).map_err(io::Error::other)?];
    file.read_at(&mut bytes, range.start)?;
    Ok(bytes)
}

/// Turns `NotFound` into `None`.
pub fn unless_missing<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}
