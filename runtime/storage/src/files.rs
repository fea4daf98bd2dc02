//! Implements core's [`Files`] trait on a directory, for the WAL, history and metadata files.

use std::collections::BTreeMap;
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};

use quorate_core::wal::{FileError, Files, WalError};
use tracing::warn;

use crate::disk::{Disk, File, Mode, Volume, is_displaced, is_in_place};
use crate::error::{is_full, is_unreadable};
use crate::prefill::{Prefill, write_zeros};

/// The file that is filled in the background. Recovery removes names with this suffix.
const PREFILLED: &str = "next-segment.new";

/// Filling ahead needs this much more free space than the file. On a tighter disk, the WAL thread
/// must find out at once whether the next segment fits.
const PREFILL_MARGIN_BYTES: u64 = 1 << 30;

/// A directory behind core's file interface.
///
/// Written files stay open, so that a sync needs no path lookup. Reads are rare and open other
/// files on demand.
#[derive(Debug)]
pub struct Directory {
    path: PathBuf,
    open: BTreeMap<String, OpenFile>,
    disk: Disk,
    written: u64,
    prefill: Option<Prefill>,
    /// See [`Self::take_inconclusive`].
    is_inconclusive: AtomicBool,
}

#[derive(Debug)]
struct OpenFile {
    file: Box<dyn File>,
    /// Files are allocated in full, so only another program changes this.
    length: u64,
}

impl Directory {
    /// Wraps the existing directory at `path`.
    #[must_use]
    pub const fn new(path: PathBuf, disk: Disk) -> Self {
        Self {
            path,
            open: BTreeMap::new(),
            disk,
            written: 0,
            prefill: None,
            is_inconclusive: AtomicBool::new(false),
        }
    }

    /// Bytes written to files, excluding their initial zero fill.
    pub(crate) const fn written(&self) -> u64 {
        self.written
    }

    /// Its path.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }

    pub(crate) const fn disk(&self) -> &Disk {
        &self.disk
    }

    /// Opens the files of the WAL. They can then be read and written even if they are deleted, or
    /// if the process has run out of descriptors.
    pub(crate) fn open_log_files(&mut self) {
        // Nothing would repair another file, such as an operator's `wal.segments.bak`.
        let is_own =
            |suffix: &str| matches!(suffix, "segments" | "seals") || suffix.parse::<u64>().is_ok();
        let names = self.list().unwrap_or_default();
        for name in names
            .iter()
            .filter(|it| it.strip_prefix("wal.").is_some_and(is_own))
        {
            // The file's first use repeats this, and reports the error.
            let _ = self.file(name);
        }
    }

    /// Fails if an open file was deleted, replaced or truncated.
    pub(crate) fn check_presence(&self) -> Result<(), WalError> {
        for (name, open) in &self.open {
            if self.is_displaced(name) {
                return Err(WalError::Missing { file: name.clone() });
            }
            if let Some(length) = open.file.length().ok().filter(|&it| it != open.length) {
                return Err(WalError::Damaged {
                    file: name.clone(),
                    offset: length.min(open.length),
                    what: "its length has changed",
                });
            }
        }
        Ok(())
    }

    /// Whether a read has failed since the last call for a reason that says nothing about the file,
    /// such as its permissions or a lack of descriptors. A [`FileError`] does not show that.
    pub(crate) fn take_inconclusive(&self) -> bool {
        self.is_inconclusive.swap(false, Ordering::Relaxed)
    }

    fn read_error(&self, error: io::Error) -> FileError {
        use io::ErrorKind::{NotFound, UnexpectedEof};
        if !matches!(error.kind(), NotFound | UnexpectedEof) && !is_unreadable(&error) {
            self.is_inconclusive.store(true, Ordering::Relaxed);
        }
        file_error(error)
    }

    /// Whether all open files were deleted or replaced.
    pub(crate) fn is_lost(&self) -> bool {
        self.open.keys().all(|name| self.is_displaced(name))
    }

    /// Whether all open files are known to be in their places.
    pub(crate) fn is_in_place(&self) -> bool {
        let mut open = self.open.iter();
        open.all(|(name, it)| is_in_place(&*it.file, &self.path.join(name)))
    }

    fn is_displaced(&self, name: &str) -> bool {
        is_displaced(&*self.open[name].file, &self.path.join(name))
    }

    pub(crate) fn reload(&self, name: &str, range: Range<u64>) {
        if let Some(OpenFile { file, .. }) = self.open.get(name) {
            file.reload(range);
        }
    }

    /// Starts preparing for an [`allocate`](Files::allocate) of `bytes` in the background, if that
    /// is worthwhile. Returns whether the preparation is still running.
    pub(crate) fn prefill(&mut self, bytes: u64) -> bool {
        let has_space =
            |volume: Volume| volume.available.saturating_sub(bytes) > PREFILL_MARGIN_BYTES;
        if self.prefill.is_none()
            && bytes >= self.disk.limits().prefill_bytes_min
            && self.disk.volume(&self.path).is_some_and(has_space)
        {
            let path = self.path.join(PREFILLED);
            let file = self.create(&path).ok();
            self.prefill = file.map(|file| Prefill::start(&self.disk, path, file, bytes));
        }
        self.prefill.as_ref().is_some_and(|it| !it.is_finished())
    }

    pub(crate) fn discard_prefill(&mut self) {
        self.prefill = None;
    }

    /// Lets the WAL's files be overwritten on a full btrfs volume. New files inherit the attribute
    /// from the directory, and older ones get it by being copied. No file may be open yet.
    pub(crate) fn disable_copy_on_write(&self) -> io::Result<()> {
        if !self.disk.disable_copy_on_write(&self.path) {
            return Ok(());
        }
        let temporary = self.path.join(PREFILLED);
        for name in self.disk.names(&self.path)? {
            let path = self.path.join(&name);
            if !name.starts_with("wal.") || self.disk.disable_copy_on_write(&path) {
                continue;
            }
            // A leftover would be reused, and may lack the attribute.
            let _ = self.disk.remove_file(&temporary);
            let copied = self.disk.copy(&path, &temporary);
            if let Err(error) = copied.and_then(|()| self.disk.rename(&temporary, &path)) {
                warn!(path = %path.display(), %error, "cannot turn off copy-on-write");
                let _ = self.disk.remove_file(&temporary);
            }
        }
        // A write to a copy is durable only if the copy's name is.
        self.disk.sync_directory(&self.path)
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
                file.append(&piece)?;
                file.sync_data()?;
            }
            self.disk.rename(&new, &self.path.join(name))?;
            self.disk.sync_directory(&self.path)
        };
        write().map_err(|error| {
            let _ = self.disk.remove_file(&new);
            file_error(error)
        })
    }

    fn file(&mut self, name: &str) -> Result<&dyn File, FileError> {
        if !self.open.contains_key(name) {
            let file = self.disk.open(&self.path.join(name), Mode::Write);
            let file = file.map_err(file_error)?;
            let length = file.length().map_err(file_error)?;
            self.open.insert(name.to_owned(), OpenFile { file, length });
        }
        Ok(&*self.open[name].file)
    }

    fn create(&self, path: &Path) -> io::Result<Box<dyn File>> {
        self.disk.open(path, Mode::Truncate)
    }

    fn fill(&self, path: &Path, bytes: u64) -> io::Result<Box<dyn File>> {
        let mut file = self.create(path)?;
        write_zeros(&mut *file, bytes)?;
        file.sync_all()?;
        Ok(file)
    }
}

impl Files for Directory {
    fn list(&self) -> Result<Vec<String>, FileError> {
        let entries = self.disk.list(&self.path).map_err(file_error)?.into_iter();
        Ok(entries.filter(|it| it.is_file).map(|it| it.name).collect())
    }

    fn len(&self, name: &str) -> Result<u64, FileError> {
        let found = self.disk.metadata(&self.path.join(name));
        Ok(found.map_err(|it| self.read_error(it))?.length)
    }

    fn allocate(&mut self, name: &str, bytes: u64) -> Result<(), FileError> {
        self.open.remove(name);
        let path = self.path.join(name);
        let prefill = self.prefill.take_if(|prefill| prefill.bytes == bytes);
        let prefilled = prefill.and_then(|prefill| prefill.finish(&path));
        match prefilled.map_or_else(|| self.fill(&path, bytes), Ok) {
            Ok(file) => {
                let length = bytes;
                self.open.insert(name.to_owned(), OpenFile { file, length });
                Ok(())
            }
            Err(error) => {
                // A partial file would only waste disk space.
                let _ = self.disk.remove_file(&path);
                Err(file_error(error))
            }
        }
    }

    fn read_at(&self, name: &str, offset: u64, buffer: &mut [u8]) -> Result<(), FileError> {
        if let Some(OpenFile { file, .. }) = self.open.get(name) {
            return file
                .read_at(buffer, offset)
                .map_err(|it| self.read_error(it));
        }
        let file = self.disk.open(&self.path.join(name), Mode::Read);
        let file = file.map_err(|it| self.read_error(it))?;
        file.read_at(buffer, offset)
            .map_err(|it| self.read_error(it))
    }

    fn write_at(&mut self, name: &str, offset: u64, bytes: &[u8]) -> Result<(), FileError> {
        let file = self.file(name)?;
        file.write_at(bytes, offset).map_err(file_error)?;
        self.written += bytes.len() as u64;
        Ok(())
    }

    fn sync(&mut self, name: &str) -> Result<(), FileError> {
        self.file(name)?.sync_data().map_err(file_error)
    }

    fn sync_dir(&mut self) -> Result<(), FileError> {
        self.disk.sync_directory(&self.path).map_err(file_error)
    }

    fn rename(&mut self, from: &str, to: &str) -> Result<(), FileError> {
        let renamed = self.disk.rename(&self.path.join(from), &self.path.join(to));
        renamed.map_err(file_error)?;
        self.open.remove(to);
        if let Some(file) = self.open.remove(from) {
            self.open.insert(to.to_owned(), file);
        }
        Ok(())
    }

    fn remove(&mut self, name: &str) -> Result<(), FileError> {
        self.open.remove(name);
        let removed = self.disk.remove_file(&self.path.join(name));
        removed.map_err(file_error)
    }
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
    use std::fs;
    use std::os::unix::fs::MetadataExt as _;

    use super::*;
    use crate::testing::{DiskSpace, Scratch};

    const PREFILL_BYTES_MIN: u64 = 1 << 20;

    fn directory() -> (Scratch, Directory, DiskSpace) {
        let scratch = Scratch::new();
        let space = DiskSpace::default();
        let files = Directory::new(scratch.path().to_owned(), space.disk());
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
