//! A file system in memory, on which members run the production storage code.
//!
//! It promises only what POSIX does. A power cut loses and reorders unsynced data and directory
//! entries, and tears writes. A failed sync drops its data. The volume can fill up, operations on
//! one kind of file can fail, and the process can die after any *change*, which is any operation
//! but a read. Operations take no time: the caller delays whole steps.

mod corruption;
pub(super) mod file;
pub(super) mod power_cut;
mod rows;
pub(super) mod tree;

use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, SystemTime};

use quorate_storage::disk::{Entry, File, FileSystem, Metadata, Mode, Volume};
use quorate_storage::error::{Damage, StartError};
use quorate_storage::rows::{Changes, Compaction, RowFile, Rows, TablesError};
use xxhash_rust::xxh3::{xxh3_64, xxh3_128};

use crate::env::clock::Time;
use crate::faults::kind::Fault;
use crate::faults::schedule::FaultSite;
use crate::rng::Draw;
use file::Dropped;
use power_cut::PowerCut;
use tree::{Inode, Tree, text};

pub(crate) const AMPLE_BYTES: u64 = 1 << 40;

const LOG: &str = "/wal";

const EIO: i32 = 5;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FileKind {
    Log,
    Tables,
    Values,
    History,
    Incoming,
    BackupLog,
    Reserve,
    /// The data directory itself, and its small files.
    Metadata,
}

impl FileKind {
    pub(crate) const ALL: [Self; 8] = [
        Self::Log,
        Self::Tables,
        Self::Values,
        Self::History,
        Self::Incoming,
        Self::BackupLog,
        Self::Reserve,
        Self::Metadata,
    ];

    pub(crate) fn of(path: &Path) -> Self {
        let mut names = text(path).split('/').filter(|name| !name.is_empty());
        match (names.next().unwrap_or_default(), names.next()) {
            ("wal", _) => Self::Log,
            ("history", _) => Self::History,
            ("incoming", _) => Self::Incoming,
            ("backup-log", _) => Self::BackupLog,
            ("reserve", _) => Self::Reserve,
            (name, Some("values")) if name.starts_with("tables.") => Self::Values,
            (name, _) if name.starts_with("tables.") => Self::Tables,
            _ => Self::Metadata,
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Operation {
    Read,
    Write,
    Sync,
    /// Creating, renaming or removing.
    Name,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Failure {
    pub(crate) kind: FileKind,
    pub(crate) operation: Operation,
    pub(crate) percent: u64,
}

/// How much of the volume another program has taken, to simulate a full disk.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Fullness {
    #[default]
    None,
    /// All that was free. The member can reuse what it frees.
    Full,
    /// All of a volume that holds only the log, and whatever the member frees there.
    Log,
    /// All but this many bytes for the log, and as many for the other files. No reserve fits.
    AllBut(u64),
}

/// A failed sync of the log (D11).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum SyncError {
    /// It happens after this many more syncs.
    Armed(u64),
    /// It has happened, and this many changes to the log have followed.
    Past(u64),
}

#[derive(Clone, Debug, Default)]
struct State {
    tree: Tree,
    capacity: u64,
    used: u64,
    fullness: Fullness,
    /// Whether overwriting data needs free space too, as on ZFS.
    copies_on_write: bool,
    free: u64,
    free_for_log: u64,
    /// Whether the table stores find no space, although the volume reports some.
    are_tables_full: bool,
    table_bytes_max: u64,
    log_refusals: u64,
    /// The least and the most free space that `volume` has reported, until they are taken.
    reported: Option<(u64, u64)>,
    sync_error: Option<SyncError>,
    now: Time,
    /// The number of the running process. The operations of earlier ones fail.
    process: u64,
    changes_left: Option<u64>,
    changes_until_copy: Option<u64>,
    /// A copy of the volume in the middle of a step, on which recovery can be tested.
    copied: Option<Box<Self>>,
    failure: Option<Failure>,
    operations: u64,
    failures: u64,
    failed_reads: BTreeMap<PathBuf, Arc<Vec<u8>>>,
    compacts_at: usize,
}

/// Files and directories that are away from their paths.
#[derive(Clone, Debug)]
pub(crate) struct Moved(Vec<(PathBuf, Inode)>);

/// One node's volume, as one of its processes sees it.
#[derive(Clone, Debug)]
pub(crate) struct SimFileSystem {
    state: Arc<Mutex<State>>,
    process: u64,
}

impl SimFileSystem {
    pub(crate) fn new(compacts_at: usize) -> Self {
        Self::with(State {
            capacity: AMPLE_BYTES,
            compacts_at,
            ..State::default()
        })
    }

    fn with(state: State) -> Self {
        Self {
            process: state.process,
            state: Arc::new(Mutex::new(state)),
        }
    }

    /// An independent copy on an ample volume without faults, as if the process had been killed.
    pub(crate) fn copy(&self) -> Self {
        let mut copy = Self::with(self.lock().clone());
        copy.set_capacity(AMPLE_BYTES);
        copy.set_fullness(Fullness::None);
        copy.end_process(None);
        copy
    }

    /// Ends the process and any failure. With `power_loss`, unsynced changes may be lost.
    pub(crate) fn end_process(&mut self, power_loss: Option<&mut Draw>) {
        let mut state = self.lock();
        if let Some(draw) = power_loss {
            state.tree.lose_power(&mut PowerCut::with_all_faults(draw));
        }
        state.used = state.tree.close_all();
        (state.changes_left, state.failure, state.sync_error) = (None, None, None);
        state.are_tables_full = false;
        state.process += 1;
        let process = state.process;
        drop(state);
        self.process = process;
    }

    /// Loses unsynced changes by the faults that the run has at `site`. The process must be dead.
    pub(crate) fn cut_power(&self, mut site: FaultSite<'_>, draw: &mut Draw) {
        let mut cut = PowerCut::at(&mut site, draw);
        self.lock().tree.lose_power(&mut cut);
        cut.count_effects(&mut site);
    }

    /// Applies `fault` to the log of a stopped node, and returns whether it found a record to hit.
    pub(crate) fn corrupt_log(
        &self,
        fault: Fault,
        overwrite_percent: u64,
        draw: &mut Draw,
    ) -> bool {
        (self.lock().tree).corrupt_log(LOG.as_ref(), fault, overwrite_percent, draw)
    }

    pub(crate) fn note_overwrite(&self) {
        self.lock().tree.note_overwrite(LOG.as_ref());
    }

    /// Makes a sector of the log's last durable record unreadable (D10), if there is one.
    pub(crate) fn make_log_end_unreadable(&self, draw: &mut Draw) {
        let tree = &mut self.lock().tree;
        if let Some((inode, sector)) = tree.end_of_log(LOG.as_ref(), draw) {
            tree.file(inode).unreadable.push(sector);
        }
    }

    pub(crate) fn find_unsynced_log(&self) -> Option<String> {
        self.lock().tree.find_unsynced(LOG.as_ref())
    }

    pub(crate) fn arm_sync_error(&self, syncs: u64) {
        self.lock().sync_error = Some(SyncError::Armed(syncs));
    }

    /// Disarms that error. If it has occurred, returns how many changes to the log followed it.
    pub(crate) fn disarm_sync_error(&self) -> Option<u64> {
        match self.lock().sync_error.take()? {
            SyncError::Armed(_) => None,
            SyncError::Past(changes) => Some(changes),
        }
    }

    /// Makes all operations of this process fail after `changes` more have changed something.
    pub(crate) fn die_after(&self, changes: u64) {
        self.lock().changes_left = Some(changes);
    }

    pub(crate) fn copy_after(&self, changes: u64) {
        self.lock().changes_until_copy = Some(changes);
    }

    /// Takes the copy that `copy_after` requested, or cancels the request if it is not due yet.
    pub(crate) fn take_copy(&self) -> Option<Self> {
        let mut state = self.lock();
        state.changes_until_copy = None;
        state.copied.take().map(|copied| Self::with(*copied))
    }

    /// Leaves no free space for the log, until the fullness is next set.
    pub(crate) fn fill_log(&self) {
        self.set_fullness(Fullness::AllBut(AMPLE_BYTES));
        self.lock().free_for_log = 0;
    }

    pub(crate) fn set_tables_full(&self, is_full: bool) {
        self.lock().are_tables_full = is_full;
    }

    pub(crate) fn log_refusals(&self) -> u64 {
        self.lock().log_refusals
    }

    /// The least and the most free space that the process has measured since the last call.
    pub(crate) fn take_reported(&self) -> Option<(u64, u64)> {
        self.lock().reported.take()
    }

    /// The largest size that the rows of a table store have had, with the overwritten ones.
    pub(crate) fn table_bytes_max(&self) -> u64 {
        self.lock().table_bytes_max
    }

    pub(crate) fn capacity(&self) -> u64 {
        self.lock().capacity
    }

    pub(crate) fn fullness(&self) -> Fullness {
        self.lock().fullness
    }

    pub(crate) fn set_time(&self, now: Time) {
        self.lock().now = now;
    }

    pub(crate) fn set_failure(&self, failure: Option<Failure>) {
        self.lock().failure = failure;
    }

    pub(crate) fn failures(&self) -> u64 {
        self.lock().failures
    }

    pub(crate) fn failed_reads(&self) -> BTreeMap<PathBuf, Arc<Vec<u8>>> {
        self.lock().failed_reads.clone()
    }

    pub(crate) fn set_capacity(&self, bytes: u64) {
        self.lock().capacity = bytes;
    }

    pub(crate) fn set_copy_on_write(&self, copies_on_write: bool) {
        self.lock().copies_on_write = copies_on_write;
    }

    pub(crate) fn is_ample(&self) -> bool {
        let state = self.lock();
        state.capacity == AMPLE_BYTES && state.fullness == Fullness::None
    }

    pub(crate) fn used(&self) -> u64 {
        self.lock().used
    }

    pub(crate) fn set_fullness(&self, fullness: Fullness) {
        let mut state = self.lock();
        if state.fullness != fullness {
            state.fullness = fullness;
            state.free = match fullness {
                Fullness::None | Fullness::Full | Fullness::Log => 0,
                Fullness::AllBut(bytes) => bytes,
            };
            state.free_for_log = state.free;
        }
    }

    /// The paths and contents of all files of a kind. This counts as no operation and never fails.
    pub(crate) fn contents(&self, kind: FileKind) -> Vec<(PathBuf, Arc<Vec<u8>>)> {
        let (tree, mut found) = (&self.lock().tree, Vec::new());
        let mut open = vec![PathBuf::from("/")];
        while let Some(directory) = open.pop() {
            for (name, is_file) in tree.list(&directory).expect("it was just listed") {
                let path = directory.join(name);
                if !is_file {
                    open.push(path);
                } else if FileKind::of(&path) == kind {
                    let inode = tree.find(&path).expect("it was just listed");
                    found.push((path, Arc::clone(&tree.files[&inode].bytes)));
                }
            }
        }
        found
    }

    /// Durably replaces or deletes a file behind the back of the process, if its directory exists.
    pub(crate) fn overwrite(&self, path: &Path, bytes: Option<Arc<Vec<u8>>>) {
        let mut state = self.lock();
        let found = state.tree.find(path);
        match (found, bytes) {
            (Ok(_), None) => drop(state.unlink(path)),
            (found, Some(bytes)) => {
                let Ok(inode) = found.or_else(|_| state.tree.create(path, true)) else {
                    return;
                };
                state.tree.file(inode).replace(bytes);
            }
            (Err(_), None) => {}
        }
        // This also makes earlier changes durable, which a file system may do at any time.
        let _ = state.tree.sync_directory(path.parent().unwrap_or(path));
    }

    /// Takes all entries out of `directory` behind the back of the process, as `mv` does.
    pub(crate) fn move_away(&self, directory: &Path) -> Moved {
        let tree = &mut self.lock().tree;
        let names = tree.list(directory).expect("the directory exists");
        let take = |(name, _)| {
            let path = directory.join(name);
            let inode = tree.find(&path).expect("it was just listed");
            tree.change(&path, None, None)
                .expect("its directory exists");
            (path, inode)
        };
        Moved(names.into_iter().map(take).collect())
    }

    /// Durably puts the same files back.
    pub(crate) fn move_back(&self, moved: &Moved) {
        let tree = &mut self.lock().tree;
        for (path, inode) in &moved.0 {
            tree.change(path, None, Some(*inode))
                .and_then(|()| tree.sync_directory(path.parent().unwrap_or(path)))
                .expect("its directory exists");
        }
    }

    /// A number that grows with each change to a table store.
    pub(crate) fn change_number(&self) -> u64 {
        self.lock().operations
    }

    /// The earliest `change_number` that overwrote or deleted a row that is still on disk.
    pub(crate) fn oldest_dead_row(&self) -> Option<u64> {
        let state = self.lock();
        let files = state.tree.files.values().filter(|file| file.references > 0);
        files
            .filter_map(|file| file.tables.as_ref()?.oldest_dead_row())
            .min()
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Begins an operation, unless the process is dead or the operation fails.
    fn begin(&self, kind: FileKind, operation: Operation) -> io::Result<MutexGuard<'_, State>> {
        let mut state = self.inspect()?;
        state.operations += 1;
        if operation != Operation::Read {
            if state.changes_until_copy == Some(0) {
                state.changes_until_copy = None;
                state.copied = Some(Box::new(state.clone()));
            }
            state.changes_until_copy = state.changes_until_copy.map(|left| left - 1);
            state.changes_left = state.changes_left.map(|left| left - 1);
            if let (Some(SyncError::Past(changes)), FileKind::Log) = (&mut state.sync_error, kind) {
                *changes += 1;
            }
        }
        let applies = |it: &Failure| it.kind == kind && it.operation == operation;
        // Hashing the operation's number gives a repeatable choice without a random stream.
        if let Some(failure) = state.failure.filter(applies)
            && xxh3_64(&state.operations.to_le_bytes()) % 100 < failure.percent
        {
            state.failures += 1;
            return Err(io::Error::from_raw_os_error(EIO));
        }
        Ok(state)
    }

    /// Begins an operation that only the death of the process can make fail.
    fn inspect(&self) -> io::Result<MutexGuard<'_, State>> {
        let state = self.lock();
        if state.process != self.process || state.changes_left == Some(0) {
            return Err(io::Error::other("the process is dead"));
        }
        Ok(state)
    }

    fn handle(&self, state: &mut State, inode: Inode, path: &Path) -> SimFile {
        state.tree.file(inode).references += 1;
        SimFile {
            volume: self.clone(),
            inode,
            kind: FileKind::of(path),
            path: path.to_owned(),
            position: 0,
        }
    }
}

impl State {
    /// Counts a sync of a file of `kind`, and fails if it is the one that was armed to.
    fn count_sync(&mut self, kind: FileKind) -> io::Result<()> {
        if let (Some(SyncError::Armed(left)), FileKind::Log) = (self.sync_error, kind) {
            let left = left.checked_sub(1);
            self.sync_error = Some(left.map_or(SyncError::Past(0), SyncError::Armed));
            left.ok_or(io::Error::from_raw_os_error(EIO))?;
        }
        Ok(())
    }

    fn pool(&mut self, kind: FileKind) -> Option<&mut u64> {
        match self.fullness {
            Fullness::None | Fullness::Log => None,
            Fullness::AllBut(_) if kind == FileKind::Log => Some(&mut self.free_for_log),
            Fullness::Full | Fullness::AllBut(_) => Some(&mut self.free),
        }
    }

    fn available(&mut self, kind: FileKind) -> u64 {
        let available = self.capacity.saturating_sub(self.used);
        match (self.fullness, kind) {
            (Fullness::AllBut(_), FileKind::Reserve) | (Fullness::Log, FileKind::Log) => 0,
            _ => self
                .pool(kind)
                .map_or(available, |free| available.min(*free)),
        }
    }

    fn allocate(&mut self, inode: Inode, kind: FileKind, bytes: u64) -> io::Result<()> {
        let before = self.tree.file(inode).allocated;
        if bytes.saturating_sub(before) > self.available(kind) {
            self.log_refusals += u64::from(kind == FileKind::Log);
            return Err(ErrorKind::StorageFull.into());
        }
        let file = self.tree.file(inode);
        file.allocated = bytes;
        let table_bytes = file.tables.as_ref().map_or(0, rows::TableFiles::row_bytes);
        self.table_bytes_max = self.table_bytes_max.max(table_bytes);
        self.account(kind, before, bytes);
        Ok(())
    }

    fn account(&mut self, kind: FileKind, before: u64, after: u64) {
        self.used = self.used + after - before;
        if let Some(free) = self.pool(kind) {
            *free = (*free + before).saturating_sub(after);
        }
    }

    /// Drops one name or handle of a file, and frees its space with the last one.
    fn release(&mut self, inode: Inode, kind: FileKind) {
        let file = self.tree.file(inode);
        file.references -= 1;
        if file.references == 0 {
            let bytes = file.allocated;
            self.account(kind, bytes, 0);
        }
    }

    fn unlink(&mut self, path: &Path) -> io::Result<()> {
        let inode = self.tree.find(path)?;
        self.tree.change(path, None, None)?;
        if self.tree.files.contains_key(&inode) {
            self.release(inode, FileKind::of(path));
        }
        // Now and then, free the memory of deleted files.
        if inode.is_multiple_of(256) {
            self.tree.forget_unreachable(true);
        }
        Ok(())
    }
}

impl FileSystem for SimFileSystem {
    fn open(&self, path: &Path, mode: Mode) -> io::Result<Box<dyn File>> {
        let kind = FileKind::of(path);
        let creates = !matches!(mode, Mode::Read | Mode::Write);
        let mut state = if creates {
            self.begin(kind, Operation::Name)?
        } else {
            self.inspect()?
        };
        let inode = match state.tree.find(path) {
            Ok(_) if mode == Mode::CreateNew => return Err(ErrorKind::AlreadyExists.into()),
            Err(_) if creates => state.tree.create(path, true)?,
            found => found?,
        };
        if mode == Mode::Truncate {
            state.allocate(inode, kind, 0)?;
            state.tree.file(inode).forget_records_after(0);
            state.tree.file(inode).resize(0);
        }
        if creates {
            state.tree.file(inode).modified_nanos = state.now.0;
        }
        Ok(Box::new(self.handle(&mut state, inode, path)))
    }

    fn metadata(&self, path: &Path) -> io::Result<Metadata> {
        let state = self.inspect()?;
        let file = state.tree.files.get(&state.tree.find(path)?);
        Ok(Metadata {
            length: file.map_or(0, |file| file.bytes.len() as u64),
            allocated: file.map_or(0, |file| file.allocated),
            modified: date(file.map_or(0, |file| file.modified_nanos)),
        })
    }

    fn list(&self, path: &Path) -> io::Result<Vec<Entry>> {
        // Reversed, to expose callers that expect a sorted listing.
        let names = self.inspect()?.tree.list(path)?.into_iter().rev();
        let describe = |(name, is_file): (String, bool)| Entry {
            name,
            is_file,
            is_directory: !is_file,
        };
        Ok(names.map(describe).collect())
    }

    fn make_directory(&self, path: &Path) -> io::Result<()> {
        if self.inspect()?.tree.find(path).is_ok() {
            return Ok(());
        }
        path.parent().map_or(Ok(()), |it| self.make_directory(it))?;
        let mut state = self.begin(FileKind::of(path), Operation::Name)?;
        state.tree.create(path, false).map(drop)
    }

    fn sync_directory(&self, path: &Path) -> io::Result<()> {
        let mut state = self.begin(FileKind::of(path), Operation::Sync)?;
        state.count_sync(FileKind::of(path))?;
        state.tree.sync_directory(path)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        let mut state = self.begin(FileKind::of(to), Operation::Name)?;
        let (inode, replaced) = (state.tree.find(from)?, state.tree.find(to));
        if let Some(file) = state.tree.files.get_mut(&inode) {
            file.forget_records_after(0);
        }
        // Within one directory, a rename is one atomic change. Between two, it is an addition and a
        // removal, which a power cut can separate.
        if from.parent() == to.parent() {
            state.tree.change(to, Some(from), Some(inode))?;
        } else {
            state.tree.change(to, None, Some(inode))?;
            state.tree.change(from, None, None)?;
        }
        if let Ok(replaced) = replaced {
            state.release(replaced, FileKind::of(to));
        }
        Ok(())
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        self.begin(FileKind::of(path), Operation::Name)?
            .unlink(path)
    }

    fn remove_directory(&self, path: &Path) -> io::Result<()> {
        for entry in self.list(path)? {
            if entry.is_file {
                self.remove_file(&path.join(entry.name))?;
            } else {
                self.remove_directory(&path.join(entry.name))?;
            }
        }
        self.remove_file(path)
    }

    fn volume(&self, path: &Path) -> Option<Volume> {
        let mut state = self.inspect().ok()?;
        let available = state.available(FileKind::of(path));
        let (least, most) = state.reported.unwrap_or((available, available));
        state.reported = Some((least.min(available), most.max(available)));
        Some(Volume {
            available,
            total: state.capacity,
        })
    }

    fn wall_clock(&self) -> SystemTime {
        date(self.lock().now.0)
    }

    fn open_rows(&self, path: &Path, mode: Compaction) -> Result<Box<dyn Rows>, TablesError> {
        Ok(Box::new(rows::SimRows::open(self, path, mode)?))
    }

    fn replace_rows(&self, path: &Path, rows: &mut Changes<'_>) -> Result<(), TablesError> {
        rows::replace(self, path, rows)
    }

    fn row_files(&self, path: &Path) -> Result<Vec<RowFile>, StartError> {
        let (file, sum) = (path.join(rows::FILE_NAME), Some(xxh3_128(&[])));
        self.metadata(&file).map_err(|_| Damage::missing(&file))?;
        Ok(vec![RowFile { path: file, sum }])
    }

    fn verify_rows(&self, path: &Path) -> Result<(), StartError> {
        let state = self.inspect();
        let state = state.map_err(|error| StartError::io("read", path, error))?;
        let found = state.tree.find(&path.join(rows::FILE_NAME));
        found.map(drop).map_err(|_| Damage::missing(path).into())
    }
}

/// The wall-clock time at `nanos` into the run, which starts at an arbitrary date.
fn date(nanos: u64) -> SystemTime {
    SystemTime::UNIX_EPOCH + Duration::from_secs(1 << 30) + Duration::from_nanos(nanos)
}

#[derive(Debug)]
struct SimFile {
    volume: SimFileSystem,
    inode: Inode,
    kind: FileKind,
    path: PathBuf,
    position: u64,
}

impl SimFile {
    /// Sets the length. With `is_hole`, the added bytes take no disk space.
    fn resize(&self, bytes: u64, is_hole: bool) -> io::Result<()> {
        let mut state = self.volume.begin(self.kind, Operation::Write)?;
        let allocated = state.tree.file(self.inode).allocated;
        let allocated = if is_hole { allocated.min(bytes) } else { bytes };
        state.allocate(self.inode, self.kind, allocated)?;
        state.tree.file(self.inode).resize(to_usize(bytes));
        Ok(())
    }
}

impl File for SimFile {
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        let mut state = (self.volume.begin(self.kind, Operation::Read)).inspect_err(|_| {
            if let Ok(mut state) = self.volume.inspect() {
                let bytes = Arc::clone(&state.tree.file(self.inode).bytes);
                state.failed_reads.insert(self.path.clone(), bytes);
            }
        })?;
        let (file, start) = (state.tree.file(self.inode), to_usize(offset));
        let range = start..start.saturating_add(buffer.len());
        if !file.is_readable(&range) {
            return Err(io::Error::from_raw_os_error(EIO));
        }
        buffer.copy_from_slice(file.bytes.get(range).ok_or(ErrorKind::UnexpectedEof)?);
        Ok(())
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        let mut state = self.volume.begin(self.kind, Operation::Write)?;
        let available = state.available(self.kind);
        if state.copies_on_write && bytes.len() as u64 > available {
            state.log_refusals += u64::from(self.kind == FileKind::Log);
            // A short write stores what fits.
            drop(state);
            self.write_at(&bytes[..to_usize(available)], offset)?;
            return Err(ErrorKind::StorageFull.into());
        }
        let (end, now) = (offset + bytes.len() as u64, state.now.0);
        let allocated = state.tree.file(self.inode).allocated.max(end);
        state.allocate(self.inode, self.kind, allocated)?;
        state.tree.file(self.inode).modified_nanos = now;
        if self.kind == FileKind::Log {
            state.tree.write_record(self.inode, to_usize(offset), bytes);
        } else {
            state.tree.file(self.inode).write(to_usize(offset), bytes);
        }
        Ok(())
    }

    fn append(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.write_at(bytes, self.position)?;
        self.position += bytes.len() as u64;
        Ok(())
    }

    fn length(&self) -> io::Result<u64> {
        Ok(self.volume.inspect()?.tree.file(self.inode).bytes.len() as u64)
    }

    fn set_length(&self, bytes: u64) -> io::Result<()> {
        self.resize(bytes, true)
    }

    fn allocate(&self, bytes: u64) -> io::Result<()> {
        // Some file systems cannot preallocate, so one file in four refuses to.
        if self.inode.is_multiple_of(4) {
            return Err(ErrorKind::Unsupported.into());
        }
        self.resize(bytes, false)
    }

    fn set_modified(&self, time: SystemTime) -> io::Result<()> {
        let mut state = self.volume.begin(self.kind, Operation::Write)?;
        let since = time.duration_since(date(0)).map_err(io::Error::other)?;
        state.tree.file(self.inode).modified_nanos = crate::time::nanos(since);
        Ok(())
    }

    fn sync_data(&self) -> io::Result<()> {
        drop(self.volume.inspect()?);
        let mut result = self.volume.begin(self.kind, Operation::Sync).map(drop);
        let mut state = self.volume.lock();
        // The failure to fill a new segment with zeros need not stop the member. D17 covers it.
        if result.is_ok() && !state.tree.file(self.inode).records.is_empty() {
            result = state.count_sync(self.kind);
        }
        let dropped = if state.operations.is_multiple_of(2) {
            Dropped::UntilPowerCut
        } else {
            Dropped::UntilNextChange
        };
        let file = state.tree.file(self.inode);
        match result {
            Ok(()) => file.sync(),
            Err(_) => file.fail_sync(dropped),
        }
        result
    }

    fn sync_all(&self) -> io::Result<()> {
        self.sync_data()
    }

    fn is_at(&self, path: &Path) -> io::Result<bool> {
        Ok(self.volume.inspect()?.tree.find(path)? == self.inode)
    }
}

impl Drop for SimFile {
    fn drop(&mut self) {
        let mut state = self.volume.lock();
        if state.process == self.volume.process {
            state.release(self.inode, self.kind);
        }
    }
}

pub(super) fn to_usize(number: u64) -> usize {
    usize::try_from(number).expect("simulated files are small")
}
