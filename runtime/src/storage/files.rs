//! Implements core's file interface on a real directory.

use std::collections::BTreeMap;
use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, FileExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use quorate_core::wal::{FileError, Files};

use super::prefill::{Prefill, write_zeros};
use crate::error::is_full;

/// The file that is filled in the background. Recovery removes names with this suffix.
const PREFILLED: &str = "next-segment.new";

/// Smaller files are filled quickly enough when they are needed.
const PREFILL_BYTES_MIN: u64 = 1 << 20;

/// Filling ahead needs this much more free space than the file. On a tighter disk, the WAL thread
/// must find out at once whether the next segment fits.
const PREFILL_MARGIN_BYTES: u64 = 1 << 30;

/// The mode of new files, which hold the member's private key and all client data.
pub(crate) const OWNER_ONLY: u32 = 0o600;

/// The mode of directories, for the same reason.
const OWNER_ONLY_DIRECTORY: u32 = 0o700;

/// A directory behind core's file interface.
///
/// Written files stay open, so that a sync needs no path lookup. Reads are rare and open other
/// files on demand.
#[derive(Debug)]
pub(crate) struct Directory {
    path: PathBuf,
    open: BTreeMap<String, File>,
    space: DiskSpace,
    written: u64,
    prefill: Option<Prefill>,
}

/// Reports free disk space, and lets tests simulate a full disk. In production only the file system
/// refuses writes.
#[derive(Clone, Debug, Default)]
pub(crate) struct DiskSpace {
    is_full: Arc<AtomicBool>,
    /// Simulates a disk with space for everything except checkpoints.
    is_scarce: Arc<AtomicBool>,
    #[cfg(test)]
    available: Arc<std::sync::OnceLock<tests::AvailableBytes>>,
}

/// The size of a file system in bytes.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Volume {
    pub(crate) available: u64,
    pub(crate) total: u64,
}

impl DiskSpace {
    /// The file system that holds `path`; `None` if it does not report its size.
    pub(crate) fn volume(&self, path: &Path) -> Option<Volume> {
        let stats = rustix::fs::statvfs(path).ok()?;
        let total = stats.f_blocks.saturating_mul(stats.f_frsize);
        let available = stats.f_bavail.saturating_mul(stats.f_frsize);
        #[cfg(test)]
        let available = self.available.get().map_or(available, |fake| fake.0());
        (total > 0).then_some(Volume { available, total })
    }

    #[cfg(test)]
    pub(crate) fn report_available(&self, bytes: impl Fn() -> u64 + Send + Sync + 'static) {
        let bytes = tests::AvailableBytes(Box::new(bytes));
        self.available.set(bytes).expect("set only once");
    }

    #[cfg(test)]
    pub(crate) fn set_has_space(&self, space: bool) {
        self.is_full.store(!space, Ordering::SeqCst);
    }

    #[cfg(test)]
    pub(crate) fn set_scarce(&self, is_scarce: bool) {
        self.is_scarce.store(is_scarce, Ordering::SeqCst);
    }

    /// Like `check`, but also fails while only checkpoints lack space.
    ///
    /// # Errors
    ///
    /// `StorageFull` while a test simulates either condition.
    pub(crate) fn check_for_checkpoint(&self) -> io::Result<()> {
        if self.is_scarce.load(Ordering::SeqCst) {
            return Err(io::ErrorKind::StorageFull.into());
        }
        self.check()
    }

    /// Fails as a full file system would.
    ///
    /// # Errors
    ///
    /// `StorageFull` while a test simulates a full disk.
    pub(crate) fn check(&self) -> io::Result<()> {
        if self.is_full.load(Ordering::SeqCst) {
            return Err(io::ErrorKind::StorageFull.into());
        }
        Ok(())
    }
}

impl Directory {
    /// Wraps the existing directory at `path`.
    pub(crate) fn new(path: PathBuf, space: DiskSpace) -> Self {
        Self {
            path,
            open: BTreeMap::new(),
            space,
            written: 0,
            prefill: None,
        }
    }

    /// Bytes written to files, excluding their initial zero fill.
    pub(crate) const fn written(&self) -> u64 {
        self.written
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// Starts preparing for an [`allocate`](Files::allocate) of `bytes` in the background, if that
    /// is worthwhile. Returns whether the preparation is still running.
    pub(crate) fn prefill(&mut self, bytes: u64) -> bool {
        let has_space =
            |volume: Volume| volume.available.saturating_sub(bytes) > PREFILL_MARGIN_BYTES;
        if self.prefill.is_none()
            && bytes >= PREFILL_BYTES_MIN
            && self.space.volume(&self.path).is_some_and(has_space)
        {
            let path = self.path.join(PREFILLED);
            let file = self.create(&path).ok();
            self.prefill = file.map(|file| Prefill::start(path, file, bytes));
        }
        self.prefill.as_ref().is_some_and(|it| !it.is_finished())
    }

    /// Frees the disk space of a file that was filled ahead.
    pub(crate) fn discard_prefill(&mut self) {
        self.prefill = None;
    }

    /// Replaces the file `name` atomically and durably. Each piece is synced on its own, so that
    /// the WAL's syncs never queue behind a large one.
    pub(crate) fn replace(
        &self,
        name: &str,
        pieces: impl Iterator<Item = Vec<u8>>,
    ) -> Result<(), FileError> {
        let new = self.path.join(format!("{name}.new"));
        let write = || {
            let mut file = self.create(&new)?;
            for piece in pieces {
                file.write_all(&piece)?;
                file.sync_data()?;
            }
            fs::rename(&new, self.path.join(name))?;
            sync_directory(&self.path)
        };
        write().map_err(|error| {
            let _ = fs::remove_file(&new);
            file_error(error)
        })
    }

    fn file(&mut self, name: &str) -> Result<&File, FileError> {
        if !self.open.contains_key(name) {
            let path = self.path.join(name);
            let file = OpenOptions::new().read(true).write(true).open(path);
            self.open.insert(name.to_owned(), file.map_err(file_error)?);
        }
        Ok(&self.open[name])
    }

    fn create(&self, path: &Path) -> io::Result<File> {
        self.space.check()?;
        OpenOptions::new()
            .read(true)
            .write(true)
            .create(true)
            .truncate(true)
            .mode(OWNER_ONLY)
            .open(path)
    }

    fn fill(&self, path: &Path, bytes: u64) -> io::Result<File> {
        let mut file = self.create(path)?;
        write_zeros(&mut file, bytes)?;
        file.sync_all()?;
        Ok(file)
    }
}

impl Files for Directory {
    fn list(&self) -> Result<Vec<String>, FileError> {
        let mut names = Vec::new();
        for entry in fs::read_dir(&self.path).map_err(file_error)? {
            let entry = entry.map_err(file_error)?;
            if entry.file_type().map_err(file_error)?.is_file() {
                names.push(entry.file_name().to_string_lossy().into_owned());
            }
        }
        Ok(names)
    }

    fn len(&self, name: &str) -> Result<u64, FileError> {
        let found = fs::metadata(self.path.join(name)).map_err(file_error)?;
        Ok(found.len())
    }

    fn allocate(&mut self, name: &str, bytes: u64) -> Result<(), FileError> {
        self.open.remove(name);
        let path = self.path.join(name);
        let prefill = self.prefill.take_if(|prefill| prefill.bytes == bytes);
        let prefilled = prefill.and_then(|prefill| prefill.finish(&path));
        match prefilled.map_or_else(|| self.fill(&path, bytes), Ok) {
            Ok(file) => {
                self.open.insert(name.to_owned(), file);
                Ok(())
            }
            Err(error) => {
                // A partial file would only waste disk space.
                let _ = fs::remove_file(&path);
                Err(file_error(error))
            }
        }
    }

    fn read_at(&self, name: &str, offset: u64, buffer: &mut [u8]) -> Result<(), FileError> {
        if let Some(file) = self.open.get(name) {
            return file.read_exact_at(buffer, offset).map_err(file_error);
        }
        let file = File::open(self.path.join(name)).map_err(file_error)?;
        file.read_exact_at(buffer, offset).map_err(file_error)
    }

    fn write_at(&mut self, name: &str, offset: u64, bytes: &[u8]) -> Result<(), FileError> {
        let file = self.file(name)?;
        file.write_all_at(bytes, offset).map_err(file_error)?;
        self.written += bytes.len() as u64;
        Ok(())
    }

    fn sync(&mut self, name: &str) -> Result<(), FileError> {
        self.file(name)?.sync_data().map_err(file_error)
    }

    fn sync_dir(&mut self) -> Result<(), FileError> {
        sync_directory(&self.path).map_err(file_error)
    }

    fn rename(&mut self, from: &str, to: &str) -> Result<(), FileError> {
        fs::rename(self.path.join(from), self.path.join(to)).map_err(file_error)?;
        self.open.remove(to);
        if let Some(file) = self.open.remove(from) {
            self.open.insert(to.to_owned(), file);
        }
        Ok(())
    }

    fn remove(&mut self, name: &str) -> Result<(), FileError> {
        self.open.remove(name);
        fs::remove_file(self.path.join(name)).map_err(file_error)
    }
}

/// Creates a directory and any missing ancestors. Each is durable only after its parent is synced.
pub(crate) fn make_directory(path: &Path) -> io::Result<()> {
    DirBuilder::new()
        .recursive(true)
        .mode(OWNER_ONLY_DIRECTORY)
        .create(path)
}

/// Makes creations, renames and removals in a directory durable.
pub(crate) fn sync_directory(path: &Path) -> io::Result<()> {
    File::open(path)?.sync_all()
}

/// Makes the name of the directory `path` durable, and those of its ancestors on the same file
/// system. A process may have created or renamed any of them, and been killed before its sync.
pub(crate) fn sync_ancestors(path: &Path) -> io::Result<()> {
    use io::ErrorKind::{PermissionDenied, ReadOnlyFilesystem};

    let device = fs::metadata(path)?.dev();
    for ancestor in path.canonicalize()?.ancestors().skip(1) {
        if fs::metadata(ancestor)?.dev() != device {
            break;
        }
        match sync_directory(ancestor) {
            // This user has not created anything there.
            Err(error) if [PermissionDenied, ReadOnlyFilesystem].contains(&error.kind()) => break,
            result => result?,
        }
    }
    Ok(())
}

/// The disk space used by the files below `directory`. Unreadable ones count as empty.
pub(crate) fn disk_usage(directory: &Path) -> u64 {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    let usage = entries.map(|entry| match entry.metadata() {
        Ok(found) if found.is_dir() => disk_usage(&entry.path()),
        Ok(found) => found.blocks() * 512,
        Err(_) => 0,
    });
    usage.sum()
}

pub(crate) fn file_error(error: io::Error) -> FileError {
    if error.kind() == io::ErrorKind::NotFound {
        FileError::NotFound
    } else if is_full(&error) {
        FileError::Full
    } else {
        FileError::Other(error.to_string())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::Scratch;

    /// Replaces the free space that the file system reports.
    pub(super) struct AvailableBytes(pub(super) Box<dyn Fn() -> u64 + Send + Sync>);

    impl std::fmt::Debug for AvailableBytes {
        fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
            write!(f, "{}", self.0())
        }
    }

    fn directory() -> (Scratch, Directory, DiskSpace) {
        let scratch = Scratch::new();
        let space = DiskSpace::default();
        let files = Directory::new(scratch.path().to_owned(), space.clone());
        (scratch, files, space)
    }

    #[test]
    fn written_files_are_read_back() {
        let (_scratch, mut files, _) = directory();
        files.allocate("a", 3 << 20).expect("room");
        files.write_at("a", 5, b"hello").expect("written");
        files.sync("a").expect("synced");
        files.rename("a", "b").expect("renamed");
        files.sync_dir().expect("synced");
        let mut buffer = [0; 7];
        files.read_at("b", 4, &mut buffer).expect("read");
        assert_eq!(&buffer, b"\0hello\0");
        assert_eq!(files.len("b"), Ok(3 << 20));
        assert_eq!(files.len("a"), Err(FileError::NotFound));
        assert_eq!(files.list(), Ok(vec!["b".to_owned()]));
        files.remove("b").expect("removed");
        assert_eq!(files.read_at("b", 0, &mut buffer), Err(FileError::NotFound));
    }

    #[test]
    fn an_allocation_replaces_an_existing_file() {
        let (_scratch, mut files, _) = directory();
        files.allocate("a", 9).expect("room");
        files.write_at("a", 0, b"old").expect("written");
        files.allocate("a", 4).expect("room");
        let mut buffer = [1; 4];
        files.read_at("a", 0, &mut buffer).expect("read");
        assert_eq!(buffer, [0; 4]);
        assert!(files.read_at("a", 1, &mut buffer).is_err(), "past the end");
    }

    #[test]
    fn a_prefilled_file_becomes_the_next_allocation_of_its_size() {
        const BYTES: u64 = 3 * PREFILL_BYTES_MIN + 8;
        let (scratch, mut files, space) = directory();
        space.report_available(|| u64::MAX);
        files.prefill(BYTES);
        let inode = |name| {
            fs::metadata(scratch.path().join(name))
                .expect("it exists")
                .ino()
        };
        let prefilled = inode(PREFILLED);
        files.allocate("small", 9).expect("room");
        files.allocate("segment", BYTES).expect("room");
        assert_eq!(inode("segment"), prefilled);
        assert_eq!(files.len("segment"), Ok(BYTES));

        files.prefill(BYTES);
        files.discard_prefill();
        assert!(!scratch.path().join(PREFILLED).exists());
    }

    #[test]
    fn nothing_is_prefilled_on_a_tight_disk() {
        let (_scratch, mut files, space) = directory();
        space.report_available(|| PREFILL_MARGIN_BYTES);
        assert!(!files.prefill(PREFILL_BYTES_MIN));
        assert_eq!(files.list(), Ok(vec![]));
    }

    #[test]
    fn a_full_disk_leaves_no_file_behind() {
        let (_scratch, mut files, space) = directory();
        space.set_has_space(false);
        assert_eq!(files.allocate("a", 9), Err(FileError::Full));
        assert_eq!(files.list(), Ok(vec![]));
        space.set_has_space(true);
        assert_eq!(files.allocate("a", 9), Ok(()));
    }
}
