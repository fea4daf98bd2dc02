//! A file that reserves disk space and is deleted when the disk fills up.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::PathBuf;

use crate::storage::files::{DiskSpace, OWNER_ONLY};

const BLOCK_BYTES: usize = 1 << 20;

/// Disk space that is released when the disk fills up, so that a segment or checkpoint in progress
/// can finish, and is reserved again once space is free. The file is never read and need not
/// survive a power loss, so it is not synced, and is written only where `fallocate` is unavailable.
#[derive(Debug)]
pub(crate) struct Reserve {
    path: PathBuf,
    bytes: u64,
    space: DiskSpace,
}

impl Reserve {
    pub(crate) fn new(path: PathBuf, bytes: u64, space: DiskSpace) -> Self {
        Self { path, bytes, space }
    }

    /// Creates the reserve unless it is already fully allocated.
    ///
    /// # Errors
    ///
    /// `StorageFull` or another I/O error. No space is reserved in that case.
    pub(crate) fn hold(&self) -> io::Result<()> {
        if self.bytes == 0 {
            self.release();
            return Ok(());
        }
        // Copying the directory may have made the file sparse, and a sparse file reserves nothing.
        let is_held = fs::metadata(&self.path)
            .is_ok_and(|found| found.len() == self.bytes && found.blocks() >= self.bytes / 512);
        if is_held {
            return Ok(());
        }
        self.fill().inspect_err(|_| self.release())
    }

    /// Frees the reserved space.
    pub(crate) fn release(&self) {
        // The file may already be gone.
        let _ = fs::remove_file(&self.path);
    }

    fn fill(&self) -> io::Result<()> {
        self.space.check()?;
        let file = File::options()
            .write(true)
            .create(true)
            .truncate(true)
            .mode(OWNER_ONLY)
            .open(&self.path)?;
        #[cfg(target_os = "linux")]
        match rustix::fs::fallocate(&file, rustix::fs::FallocateFlags::empty(), 0, self.bytes) {
            Err(rustix::io::Errno::OPNOTSUPP | rustix::io::Errno::NOSYS) => {}
            result => return Ok(result?),
        }
        write_zeros(file, self.bytes)
    }
}

fn write_zeros(mut file: File, bytes: u64) -> io::Result<()> {
    let zeros = vec![0; BLOCK_BYTES];
    let mut left = bytes;
    while left > 0 {
        let piece = usize::try_from(left).map_or(BLOCK_BYTES, |left| left.min(BLOCK_BYTES));
        file.write_all(&zeros[..piece])?;
        left -= piece as u64;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::Scratch;

    #[test]
    fn space_is_reserved_and_released() {
        let scratch = Scratch::new();
        let path = scratch.path().join("reserve");
        let space = DiskSpace::default();
        let held = || fs::metadata(&path).map_or(0, |found| found.blocks() * 512);
        let reserve = Reserve::new(path.clone(), 3 << 20, space.clone());
        reserve.hold().expect("room");
        assert!(held() >= 3 << 20);
        reserve.release();
        assert!(!path.exists());

        // A sparse file of the right length reserves nothing.
        File::create(&path)
            .and_then(|file| file.set_len(3 << 20))
            .expect("made");
        reserve.hold().expect("room");
        assert!(held() >= 3 << 20);

        // Resize the reserve, then disable it.
        Reserve::new(path.clone(), 1 << 20, space.clone())
            .hold()
            .expect("room");
        assert_eq!(fs::metadata(&path).map_or(0, |found| found.len()), 1 << 20);
        Reserve::new(path.clone(), 0, space.clone())
            .hold()
            .expect("nothing to hold");
        assert!(!path.exists());

        space.set_has_space(false);
        assert!(reserve.hold().is_err());
        assert!(!path.exists());
    }

    #[test]
    fn zeros_are_written_where_fallocate_is_unsupported() {
        let scratch = Scratch::new();
        let path = scratch.path().join("reserve");
        let file = File::create(&path).expect("made");
        write_zeros(file, (2 << 20) + 5).expect("written");
        assert_eq!(
            fs::metadata(&path).map_or(0, |found| found.len()),
            (2 << 20) + 5
        );
    }
}
