//! A file that reserves disk space and is deleted when the disk fills up.

use std::io;
use std::path::{Path, PathBuf};

use crate::disk::{Disk, Mode};
use crate::prefill::write_zeros;

/// The reserve lets a segment or checkpoint in progress finish. The file is never read and need not
/// survive a power loss, so it is not synced, and is written only where `fallocate` is unavailable.
#[derive(Debug)]
pub(crate) struct Reserve {
    path: PathBuf,
    bytes: u64,
    disk: Disk,
    /// The most free space since the reserve was last renewed.
    available_max: u64,
}

impl Reserve {
    pub(crate) const fn new(path: PathBuf, bytes: u64, disk: Disk) -> Self {
        Self {
            path,
            bytes,
            disk,
            available_max: 0,
        }
    }

    /// Creates the reserve unless it is already fully allocated. After an error, none is held.
    pub(crate) fn hold(&self) -> io::Result<()> {
        if self.bytes == 0 {
            self.release();
            return Ok(());
        }
        // Copying the directory may have made the file sparse, and a sparse file reserves nothing.
        let is_held = self.disk.metadata(&self.path).is_ok_and(|found| {
            found.length == self.bytes && found.allocated / 512 >= self.bytes / 512
        });
        if is_held {
            return Ok(());
        }
        self.fill().inspect_err(|_| self.release())
    }

    /// On btrfs, allocates a new reserve each time the free space has halved. A volume snapshot
    /// keeps the blocks of the files that it shares, so deleting an older reserve would free none.
    /// `log` is the log's directory.
    pub(crate) fn renew(&mut self, log: &Path) {
        let available = self.disk.available(log);
        self.available_max = self.available_max.max(available);
        // Only btrfs has that attribute, and the log's directory has it already.
        if (self.bytes..self.available_max / 2).contains(&available)
            && self.disk.disable_copy_on_write(log)
        {
            self.available_max = available;
            self.release();
            // If it does not fit, a write soon finds out.
            let _ = self.hold();
        }
    }

    pub(crate) fn release(&self) {
        // The file may already be gone.
        let _ = self.disk.remove_file(&self.path);
    }

    fn fill(&self) -> io::Result<()> {
        let mut file = self.disk.open(&self.path, Mode::Truncate)?;
        match file.allocate(self.bytes) {
            Err(error) if error.kind() == io::ErrorKind::Unsupported => {
                write_zeros(&mut *file, self.bytes)
            }
            result => result,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::fs::{self, File};
    use std::os::unix::fs::MetadataExt as _;

    use super::*;
    use crate::testing::{DiskSpace, Scratch};

    #[test]
    fn space_is_reserved_and_released() {
        let scratch = Scratch::new();
        let path = scratch.path().join("reserve");
        let space = DiskSpace::default();
        let held = || fs::metadata(&path).map_or(0, |found| found.blocks() * 512);
        let reserve = Reserve::new(path.clone(), 3 << 20, space.disk());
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
        Reserve::new(path.clone(), 1 << 20, space.disk())
            .hold()
            .expect("room");
        assert_eq!(fs::metadata(&path).map_or(0, |found| found.len()), 1 << 20);
        Reserve::new(path.clone(), 0, space.disk())
            .hold()
            .expect("nothing to hold");
        assert!(!path.exists());

        space.set_has_space(false);
        assert!(reserve.hold().is_err());
        assert!(!path.exists());
    }
}
