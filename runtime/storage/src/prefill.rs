//! Zero-fills the next WAL segment on a background thread.
//!
//! While the log grows, no old segment can be recycled, and filling a new one on the WAL thread
//! would stall every write for tens of milliseconds.

use std::io;
use std::path::{Path, PathBuf};
use std::thread::{Builder, JoinHandle};

use crate::disk::{BLOCK_BYTES, Disk, File};

/// The background thread syncs after this many bytes, so that the WAL's syncs queue behind little.
const SYNC_BYTES: u64 = 1 << 20;

/// A file that is being filled. Dropping this waits for the thread and removes the file.
#[derive(Debug)]
pub(crate) struct Prefill {
    disk: Disk,
    path: PathBuf,
    pub(crate) bytes: u64,
    thread: Option<JoinHandle<io::Result<Box<dyn File>>>>,
    /// The filled file, if threads are disabled and `start` has filled it itself.
    filled: Option<Box<dyn File>>,
}

impl Prefill {
    pub(crate) fn start(disk: &Disk, path: PathBuf, mut file: Box<dyn File>, bytes: u64) -> Self {
        let fill = move || {
            for start in (0..bytes).step_by(SYNC_BYTES.try_into().map_err(io::Error::other)?) {
                write_zeros(&mut *file, SYNC_BYTES.min(bytes - start))?;
                file.sync_data()?;
            }
            file.sync_all()?;
            Ok(file)
        };
        let (thread, filled) = if disk.limits().uses_threads {
            let thread = Builder::new().name("quorate-prefill".to_owned());
            (thread.spawn(fill).ok(), None)
        } else {
            (None, { fill }().ok())
        };
        Self {
            disk: disk.clone(),
            path,
            bytes,
            thread,
            filled,
        }
    }

    pub(crate) fn is_finished(&self) -> bool {
        self.thread.as_ref().is_none_or(JoinHandle::is_finished)
    }

    /// Waits for the file and renames it to `to`. After a failure, the caller fills a file itself
    /// and so finds the error.
    pub(crate) fn finish(mut self, to: &Path) -> Option<Box<dyn File>> {
        let file = self.join()?;
        self.disk.rename(&self.path, to).ok().map(|()| file)
    }

    fn join(&mut self) -> Option<Box<dyn File>> {
        match self.thread.take() {
            Some(thread) => thread.join().ok()?.ok(),
            None => self.filled.take(),
        }
    }
}

impl Drop for Prefill {
    fn drop(&mut self) {
        self.join();
        let _ = self.disk.remove_file(&self.path);
    }
}

/// Appends zeros. Unlike with `fallocate`, overwriting them changes no metadata, so it syncs about
/// a third faster and cannot run out of space, except on a copy-on-write file system.
pub(crate) fn write_zeros(file: &mut dyn File, mut bytes: u64) -> io::Result<()> {
    while bytes > 0 {
        let piece = usize::try_from(bytes).map_or(BLOCK_BYTES, |left| left.min(BLOCK_BYTES));
        file.append(&[0; BLOCK_BYTES][..piece])?;
        bytes -= piece as u64;
    }
    Ok(())
}
