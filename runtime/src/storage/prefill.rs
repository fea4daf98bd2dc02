//! Zero-fills the next WAL segment on a background thread.
//!
//! While the log grows, no old segment can be recycled, and filling a new one on the WAL thread
//! would stall every write for tens of milliseconds.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::thread::{Builder, JoinHandle};

/// Zeros are written in pieces of this size. Linux sizes page cache folios by the write that
/// creates them, and every later write and sync walks all blocks of its folio.
const BLOCK_BYTES: usize = 16 << 10;

/// The background thread syncs after this many bytes, so that the WAL's syncs queue behind little.
const SYNC_BYTES: u64 = 1 << 20;

/// A file that is being filled. Dropping this waits for the thread and removes the file.
#[derive(Debug)]
pub(super) struct Prefill {
    path: PathBuf,
    pub(super) bytes: u64,
    thread: Option<JoinHandle<io::Result<File>>>,
}

impl Prefill {
    /// Starts filling `file`, which is empty and at `path`.
    pub(super) fn start(path: PathBuf, mut file: File, bytes: u64) -> Self {
        let fill = move || {
            for start in (0..bytes).step_by(SYNC_BYTES.try_into().map_err(io::Error::other)?) {
                write_zeros(&mut file, SYNC_BYTES.min(bytes - start))?;
                file.sync_data()?;
            }
            file.sync_all()?;
            Ok(file)
        };
        let thread = Builder::new()
            .name("quorate-prefill".to_owned())
            .spawn(fill);
        Self {
            path,
            bytes,
            thread: thread.ok(),
        }
    }

    pub(super) fn is_finished(&self) -> bool {
        self.thread.as_ref().is_none_or(JoinHandle::is_finished)
    }

    /// Waits for the file and renames it to `to`. After a failure, the caller fills a file itself
    /// and so finds the error.
    pub(super) fn finish(mut self, to: &Path) -> Option<File> {
        let file = self.thread.take()?.join().ok()?.ok()?;
        fs::rename(&self.path, to).ok().map(|()| file)
    }
}

impl Drop for Prefill {
    fn drop(&mut self) {
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
        let _ = fs::remove_file(&self.path);
    }
}

/// Appends zeros. Unlike with `fallocate`, overwriting them changes no metadata, so it syncs about
/// a third faster and cannot run out of space, except on a copy-on-write file system.
pub(super) fn write_zeros(file: &mut File, mut bytes: u64) -> io::Result<()> {
    while bytes > 0 {
        let piece = usize::try_from(bytes).map_or(BLOCK_BYTES, |left| left.min(BLOCK_BYTES));
        file.write_all(&[0; BLOCK_BYTES][..piece])?;
        bytes -= piece as u64;
    }
    Ok(())
}
