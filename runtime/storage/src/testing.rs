//! Test helpers: writes, scratch directories, file corruption and a disk that fills up on request.

#![expect(
    missing_docs,
    clippy::new_without_default,
    reason = "only tests use this"
)]

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::SystemTime;

use quorate_core::store::{self, Command, Content, Operation, Put, Store, Value, When};
use quorate_core::{ClusterTime, LogId, Term};

use crate::disk::{self, Disk, Entry, FileSystem, Limits, Metadata, Mode, Volume};
use crate::error::StartError;
use crate::os::Os;
use crate::rows::{Changes, Compaction, MergeKind, RowFile, RowView, Rows, Stats, TablesError};

/// An unconditional v2 write.
pub fn put(key: &str, value: impl Into<Value>) -> Operation {
    Operation::Put(Put {
        path: store::Path::new(key.as_bytes()).expect("a clean path"),
        content: Content::Value(value.into()),
        when: When::Always,
        ttl: None,
    })
}

pub const fn command(operation: Operation) -> Command {
    Command {
        client: None,
        admitted: None,
        operation,
    }
}

/// Applies `operation` as the next entry of term 1.
pub fn apply(store: &mut Store, operation: Operation) {
    let (term, index) = (Term(1), store.applied().index.next());
    let (id, stamp) = (LogId { term, index }, ClusterTime(index.0));
    let applied = store.apply(id, stamp, &command(operation));
    applied.expect("nothing is refused");
}

/// A temporary directory that is removed on drop.
#[derive(Debug)]
pub struct Scratch(PathBuf);

impl Scratch {
    pub fn new() -> Self {
        static COUNT: AtomicU64 = AtomicU64::new(0);
        // Prefer tmpfs: these tests sync thousands of times, and inject corruption themselves.
        let shm = Path::new("/dev/shm");
        let base = if shm.is_dir() {
            shm.to_owned()
        } else {
            std::env::temp_dir()
        };
        let number = COUNT.fetch_add(1, Ordering::Relaxed);
        let path = base.join(format!("quorate-test-{}-{number}", std::process::id()));
        fs::create_dir_all(&path).expect("a scratch directory");
        Self(path)
    }

    pub fn copy_of(from: &Path) -> Self {
        let copy = Self::new();
        copy_tree(from, &copy.0).expect("copied");
        copy
    }

    pub fn path(&self) -> &Path {
        &self.0
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.0);
    }
}

/// Copies a directory's contents into another, over any files of the same names.
pub fn copy_tree(from: &Path, to: &Path) -> io::Result<()> {
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        let target = to.join(entry.file_name());
        let found = entry.metadata()?;
        if found.is_dir() {
            fs::create_dir_all(&target)?;
            copy_tree(&entry.path(), &target)?;
        } else if found.blocks() == 0 {
            // Keep sparse files sparse: the table store's journal is a 64 MiB hole.
            File::create(&target)?.set_len(found.len())?;
        } else {
            fs::copy(entry.path(), &target)?;
        }
    }
    Ok(())
}

/// All files below `root`, relative to it, in order.
pub fn files_below(root: &Path) -> Vec<PathBuf> {
    let mut found = Vec::new();
    let mut open = vec![root.to_owned()];
    while let Some(directory) = open.pop() {
        for entry in fs::read_dir(directory).expect("readable") {
            let path = entry.expect("readable").path();
            if path.is_dir() {
                open.push(path);
            } else {
                found.push(path.strip_prefix(root).expect("below").to_owned());
            }
        }
    }
    found.sort();
    found
}

/// Files up to this length are corrupted at every byte.
const SMALL_BYTES: u64 = 256;

/// One way to corrupt a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Corruption {
    Flip { at: u64, mask: u8 },
    Truncate { to: u64 },
    Delete,
}

impl Corruption {
    /// The corruptions to try on `file`: deletion, truncations, and a bit flip in every byte of a
    /// small file or in about `sampled` bytes of a large one.
    pub fn of(file: &Path, sampled: u64) -> Vec<Self> {
        let length = fs::metadata(file).expect("there").len();
        let small = length <= SMALL_BYTES;
        let step = if small { 1 } else { length.div_ceil(sampled) };
        let mut all = vec![Self::Delete];
        for (n, at) in (0..length)
            .step_by(usize::try_from(step).expect("small"))
            .enumerate()
        {
            // Vary the bit, and the offset within the stride.
            let shift = u32::try_from(n % 8).expect("below 8");
            let at = (at + (n as u64 * 7919) % step).min(length - 1);
            all.push(Self::Flip {
                at,
                mask: 1 << shift,
            });
        }
        if length > 0 {
            all.extend([0, length / 2, length - 1].map(|to| Self::Truncate { to }));
        }
        all.dedup();
        all
    }

    pub fn apply(self, file: &Path) {
        let open = || Os.open(file, Mode::Write).expect("opens");
        match self {
            Self::Flip { at, mask } => {
                let file = open();
                let mut byte = [0];
                file.read_at(&mut byte, at).expect("a byte");
                file.write_at(&[byte[0] ^ mask], at).expect("flipped");
            }
            Self::Truncate { to } => open().set_length(to).expect("cut"),
            Self::Delete if file.is_dir() => fs::remove_dir_all(file).expect("deleted"),
            Self::Delete => fs::remove_file(file).expect("deleted"),
        }
    }
}

type AvailableBytes = dyn Fn() -> u64 + Send + Sync;

/// The operating system's file system, with the free space that a test chooses.
#[derive(Clone, Default)]
pub struct DiskSpace {
    is_full: Arc<AtomicBool>,
    /// There is space for everything except the tables.
    is_scarce: Arc<AtomicBool>,
    denies_lookups: Arc<AtomicBool>,
    available: Arc<OnceLock<Box<AvailableBytes>>>,
    reads: Arc<Mutex<BTreeMap<PathBuf, u64>>>,
    synced: Arc<Mutex<BTreeSet<PathBuf>>>,
}

impl DiskSpace {
    pub fn disk(&self) -> Disk {
        Disk::new(self.clone(), Limits::default())
    }

    pub fn report_available(&self, bytes: impl Fn() -> u64 + Send + Sync + 'static) {
        assert!(self.available.set(Box::new(bytes)).is_ok(), "set twice");
    }

    /// The bytes that were read from each file since the last call, except by the table store.
    pub fn take_reads(&self) -> BTreeMap<PathBuf, u64> {
        std::mem::take(&mut self.reads.lock().expect("not poisoned"))
    }

    /// Whether `sync_data` was called for the file.
    #[cfg(test)]
    pub(crate) fn has_synced(&self, path: &Path) -> bool {
        self.synced.lock().expect("not poisoned").contains(path)
    }

    pub fn set_has_space(&self, has_space: bool) {
        self.is_full.store(!has_space, Ordering::SeqCst);
    }

    /// Makes `metadata` fail as without permission, which a test that runs as root cannot arrange.
    pub fn set_denies_lookups(&self, denies: bool) {
        self.denies_lookups.store(denies, Ordering::SeqCst);
    }

    pub fn set_scarce(&self, is_scarce: bool) {
        self.is_scarce.store(is_scarce, Ordering::SeqCst);
    }
}

fn fail_if(is_full: &AtomicBool) -> io::Result<()> {
    match is_full.load(Ordering::SeqCst) {
        true => Err(io::ErrorKind::StorageFull.into()),
        false => Ok(()),
    }
}

impl std::fmt::Debug for DiskSpace {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("DiskSpace")
    }
}

impl FileSystem for DiskSpace {
    fn open(&self, path: &Path, mode: Mode) -> io::Result<Box<dyn disk::File>> {
        if mode == Mode::Truncate {
            fail_if(&self.is_full)?;
        }
        let file = Os.open(path, mode)?;
        Ok(Box::new(CountedFile(file, path.to_owned(), self.clone())))
    }

    fn metadata(&self, path: &Path) -> io::Result<Metadata> {
        if self.denies_lookups.load(Ordering::SeqCst) {
            return Err(io::ErrorKind::PermissionDenied.into());
        }
        Os.metadata(path)
    }

    fn list(&self, path: &Path) -> io::Result<Vec<Entry>> {
        Os.list(path)
    }

    fn make_directory(&self, path: &Path) -> io::Result<()> {
        fail_if(&self.is_full)?;
        Os.make_directory(path)
    }

    fn sync_directory(&self, path: &Path) -> io::Result<()> {
        Os.sync_directory(path)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        Os.rename(from, to)
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        Os.remove_file(path)
    }

    fn remove_directory(&self, path: &Path) -> io::Result<()> {
        Os.remove_directory(path)
    }

    fn volume(&self, path: &Path) -> Option<Volume> {
        let mut volume = Os.volume(path)?;
        volume.available = self.available.get().map_or(volume.available, |it| it());
        Some(volume)
    }

    fn wall_clock(&self) -> SystemTime {
        Os.wall_clock()
    }

    fn open_rows(&self, path: &Path, mode: Compaction) -> Result<Box<dyn Rows>, TablesError> {
        Ok(Box::new(ScarceRows(
            Os.open_rows(path, mode)?,
            self.clone(),
        )))
    }

    fn verify_rows(&self, path: &Path) -> Result<(), StartError> {
        Os.verify_rows(path)
    }

    fn row_files(&self, path: &Path) -> Result<Vec<RowFile>, StartError> {
        Os.row_files(path)
    }

    fn replace_rows(&self, path: &Path, rows: &mut Changes<'_>) -> Result<(), TablesError> {
        Os.replace_rows(path, rows)
    }
}

#[derive(Debug)]
struct CountedFile(Box<dyn disk::File>, PathBuf, DiskSpace);

impl disk::File for CountedFile {
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        let mut reads = self.2.reads.lock().expect("not poisoned");
        *reads.entry(self.1.clone()).or_default() += buffer.len() as u64;
        self.0.read_at(buffer, offset)
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.0.write_at(bytes, offset)
    }

    fn append(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.0.append(bytes)
    }

    fn length(&self) -> io::Result<u64> {
        self.0.length()
    }

    fn set_length(&self, bytes: u64) -> io::Result<()> {
        self.0.set_length(bytes)
    }

    fn allocate(&self, bytes: u64) -> io::Result<()> {
        self.0.allocate(bytes)
    }

    fn set_modified(&self, time: SystemTime) -> io::Result<()> {
        self.0.set_modified(time)
    }

    fn sync_data(&self) -> io::Result<()> {
        (self.2.synced.lock().expect("not poisoned")).insert(self.1.clone());
        self.0.sync_data()
    }

    fn sync_all(&self) -> io::Result<()> {
        self.0.sync_all()
    }

    fn is_at(&self, path: &Path) -> io::Result<bool> {
        self.0.is_at(path)
    }
}

struct ScarceRows(Box<dyn Rows>, DiskSpace);

impl Rows for ScarceRows {
    fn ingest(&self, changes: &mut Changes<'_>) -> Result<(), TablesError> {
        fail_if(&self.1.is_scarce).and(fail_if(&self.1.is_full))?;
        self.0.ingest(changes)
    }

    fn view(&self) -> Box<dyn RowView> {
        self.0.view()
    }

    fn compact(&self) -> Result<(), TablesError> {
        self.0.compact()
    }

    fn start_merge(&mut self, kind: MergeKind) -> Result<(), TablesError> {
        self.0.start_merge(kind)
    }

    fn take_merged(&mut self) -> Option<Result<(), TablesError>> {
        self.0.take_merged()
    }

    fn sync_deletions(&self) -> io::Result<()> {
        self.0.sync_deletions()
    }

    fn is_rolled_back(&self) -> bool {
        self.0.is_rolled_back()
    }

    fn is_poisoned(&self) -> bool {
        self.0.is_poisoned()
    }

    fn stats(&self) -> Stats {
        self.0.stats()
    }
}
