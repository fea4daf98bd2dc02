//! The operating system's file system, with tables in fjall.

mod operations;
mod tables;

use std::fs::{self, DirBuilder};
use std::io::{self, Write as _};
use std::os::unix::fs::{DirBuilderExt, FileExt, MetadataExt, OpenOptionsExt};
use std::path::Path;
use std::sync::OnceLock;
use std::time::SystemTime;

pub use operations::{oldest_operation, timed};

use crate::disk::{Disk, Entry, File, FileSystem, Limits, Metadata, Mode, Volume};
use crate::error::StartError;
use crate::rows::{Changes, Compaction, RowFile, Rows, TablesError};

/// The mode of new files, which hold the member's private key and all client data.
const OWNER_ONLY: u32 = 0o600;

/// The mode of directories, for the same reason.
const OWNER_ONLY_DIRECTORY: u32 = 0o700;

/// The operating system's file system.
#[derive(Clone, Copy, Debug)]
pub struct Os;

impl Os {
    /// This file system, with production's limits.
    #[must_use]
    pub fn disk() -> Disk {
        Disk::new(Self, Limits::default())
    }
}

impl FileSystem for Os {
    fn open(&self, path: &Path, mode: Mode) -> io::Result<Box<dyn File>> {
        let mut options = fs::File::options();
        options
            .read(true)
            .write(mode != Mode::Read)
            .create(matches!(mode, Mode::Create | Mode::Truncate))
            .truncate(mode == Mode::Truncate)
            .create_new(mode == Mode::CreateNew)
            .mode(OWNER_ONLY);
        Ok(Box::new(OsFile {
            file: timed(|| options.open(path))?,
            identity: OnceLock::new(),
        }))
    }

    fn metadata(&self, path: &Path) -> io::Result<Metadata> {
        let found = timed(|| fs::metadata(path))?;
        Ok(Metadata {
            length: found.len(),
            allocated: found.blocks() * 512,
            modified: found.modified()?,
        })
    }

    fn list(&self, path: &Path) -> io::Result<Vec<Entry>> {
        let describe = |entry: fs::DirEntry| {
            let kind = entry.file_type()?;
            Ok(Entry {
                name: entry.file_name().to_string_lossy().into_owned(),
                is_file: kind.is_file(),
                is_directory: kind.is_dir(),
            })
        };
        timed(|| fs::read_dir(path)?.map(|entry| describe(entry?)).collect())
    }

    fn make_directory(&self, path: &Path) -> io::Result<()> {
        let mut builder = DirBuilder::new();
        builder.recursive(true).mode(OWNER_ONLY_DIRECTORY);
        timed(|| builder.create(path))
    }

    fn sync_directory(&self, path: &Path) -> io::Result<()> {
        timed(|| fs::File::open(path)?.sync_all())
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        timed(|| fs::rename(from, to))
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        timed(|| fs::remove_file(path))
    }

    fn remove_directory(&self, path: &Path) -> io::Result<()> {
        fs::remove_dir_all(path)
    }

    #[cfg(target_os = "linux")]
    fn disable_copy_on_write(&self, path: &Path) -> bool {
        use rustix::fs::{IFlags, ioctl_getflags, ioctl_setflags};

        let disable = || -> io::Result<bool> {
            let file = fs::File::open(path)?;
            let flags = ioctl_getflags(&file)?;
            if !flags.contains(IFlags::NOCOW) {
                ioctl_setflags(&file, flags | IFlags::NOCOW)?;
            }
            // The request can succeed without effect.
            Ok(ioctl_getflags(&file)?.contains(IFlags::NOCOW))
        };
        disable().unwrap_or(false)
    }

    fn volume(&self, path: &Path) -> Option<Volume> {
        let stats = timed(|| rustix::fs::statvfs(path)).ok()?;
        let total = stats.f_blocks.saturating_mul(stats.f_frsize);
        let available = stats.f_bavail.saturating_mul(stats.f_frsize);
        (total > 0).then_some(Volume { available, total })
    }

    fn wall_clock(&self) -> SystemTime {
        SystemTime::now()
    }

    fn open_rows(&self, path: &Path, mode: Compaction) -> Result<Box<dyn Rows>, TablesError> {
        Ok(Box::new(tables::Fjall::open(path, mode)?))
    }

    fn verify_rows(&self, path: &Path) -> Result<(), StartError> {
        tables::verify(path)
    }

    fn row_files(&self, path: &Path) -> Result<Vec<RowFile>, StartError> {
        tables::files(path)
    }

    fn replace_rows(&self, path: &Path, rows: &mut Changes<'_>) -> Result<(), TablesError> {
        tables::replace(path, rows)
    }
}

#[derive(Debug)]
struct OsFile {
    file: fs::File,
    /// Its device and inode, which are compared after each sync of the log.
    identity: OnceLock<(u64, u64)>,
}

impl File for OsFile {
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        timed(|| self.file.read_exact_at(buffer, offset))
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        timed(|| self.file.write_all_at(bytes, offset))
    }

    fn append(&mut self, bytes: &[u8]) -> io::Result<()> {
        timed(|| self.file.write_all(bytes))
    }

    fn length(&self) -> io::Result<u64> {
        Ok(self.file.metadata()?.len())
    }

    fn set_length(&self, bytes: u64) -> io::Result<()> {
        timed(|| self.file.set_len(bytes))
    }

    #[cfg(target_os = "linux")]
    fn allocate(&self, bytes: u64) -> io::Result<()> {
        use rustix::fs::{FallocateFlags, fallocate};
        use rustix::io::Errno;

        match timed(|| fallocate(&self.file, FallocateFlags::empty(), 0, bytes)) {
            Err(Errno::OPNOTSUPP | Errno::NOSYS) => Err(io::ErrorKind::Unsupported.into()),
            result => Ok(result?),
        }
    }

    #[cfg(not(target_os = "linux"))]
    fn allocate(&self, _: u64) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }

    fn set_modified(&self, time: SystemTime) -> io::Result<()> {
        self.file.set_modified(time)
    }

    fn sync_data(&self) -> io::Result<()> {
        timed(|| self.file.sync_data())
    }

    fn sync_all(&self) -> io::Result<()> {
        timed(|| self.file.sync_all())
    }

    fn is_at(&self, path: &Path) -> io::Result<bool> {
        let identity = |it: fs::Metadata| (it.dev(), it.ino());
        let found = identity(timed(|| fs::metadata(path))?);
        if self.identity.get() == Some(&found) {
            return Ok(true);
        }
        let own = identity(self.file.metadata()?);
        let _ = self.identity.set(own);
        Ok(own == found)
    }

    #[cfg(target_os = "linux")]
    fn reload(&self, range: std::ops::Range<u64>) {
        // The kernel keeps a folio that the range covers only in part.
        const FOLIO_BYTES: u64 = 64 << 10;
        let range =
            range.start - range.start % FOLIO_BYTES..range.end.next_multiple_of(FOLIO_BYTES);
        let length = std::num::NonZeroU64::new(range.end - range.start);
        // After a failure, the cached copy is read.
        let _ = rustix::fs::fadvise(
            &self.file,
            range.start,
            length,
            rustix::fs::Advice::DontNeed,
        );
        self.prefetch(range);
    }

    #[cfg(target_os = "linux")]
    fn prefetch(&self, range: std::ops::Range<u64>) {
        let length = std::num::NonZeroU64::new(range.end - range.start);
        // A failure only costs time.
        let _ = rustix::fs::fadvise(
            &self.file,
            range.start,
            length,
            rustix::fs::Advice::WillNeed,
        );
    }

    #[cfg(target_os = "linux")]
    fn evict_from_cache(&self) {
        // A failure only costs time.
        let _ = rustix::fs::fadvise(&self.file, 0, None, rustix::fs::Advice::DontNeed);
    }
}
