//! Small files that are replaced atomically: version, identity, bootstrap record and segment list.
//!
//! Each is one frame whose checksum also covers the file name. This detects altered, truncated,
//! extended and renamed files.

use alloc::format;
use alloc::string::String;
use alloc::vec;
use alloc::vec::Vec;

use xxhash_rust::xxh3::xxh3_64;

use super::error::WalError;
use super::files::{FileError, Files};
use super::frame;

/// The maximum size of a metadata file. A larger one counts as corrupt.
pub(crate) const BYTES_MAX: usize = 16 << 20;

/// Creates or replaces the file `name` with the contents `body`, durably. A crash leaves either the
/// old or the new contents (fault D13).
///
/// # Errors
/// `Full` if nothing was changed. After `File`, the directory's durability cannot be trusted.
pub fn store<F: Files>(files: &mut F, name: &str, body: &[u8]) -> Result<(), WalError> {
    let mut bytes = Vec::with_capacity(frame::HEADER_BYTES + body.len() + frame::ALIGNMENT);
    frame::append(&mut bytes, owner(name), body);
    assert!(bytes.len() <= BYTES_MAX, "{name} is not small");
    replace(files, name, &bytes)
}

/// Reads and verifies the file `name`, and returns its body.
///
/// # Errors
/// `Missing` or `Damaged`, which need an operator, and `File` on a read error.
pub fn load<F: Files>(files: &F, name: &str) -> Result<Vec<u8>, WalError> {
    let bytes = read(files, name, BYTES_MAX)?;
    match frame::parse(&bytes, owner(name), 0) {
        Some(frame) if frame.end == bytes.len() => Ok(frame.body.to_vec()),
        Some(frame) => Err(WalError::damaged(name, frame.end as u64, "trailing bytes")),
        None => Err(WalError::damaged(name, 0, "its checksum does not match")),
    }
}

pub(super) fn is_leftover(name: &str) -> bool {
    name.ends_with(SUFFIX)
}

const SUFFIX: &str = ".new";

pub(super) fn replace<F: Files>(files: &mut F, name: &str, bytes: &[u8]) -> Result<(), WalError> {
    let new: String = format!("{name}{SUFFIX}");
    let mut put_in_place = || {
        files.allocate(&new, bytes.len() as u64)?;
        files.write_at(&new, 0, bytes)?;
        files.sync(&new)?;
        files.rename(&new, name)
    };
    match put_in_place() {
        Ok(()) => {}
        // The old file is untouched, and a retry starts a new one.
        Err(FileError::Full) => return Err(WalError::Full),
        Err(error) => return Err(WalError::File { file: new, error }),
    }
    files.sync_dir().map_err(|error| WalError::File {
        file: String::new(),
        error,
    })
}

pub(super) fn read<F: Files>(files: &F, name: &str, bytes_max: usize) -> Result<Vec<u8>, WalError> {
    let length = files.len(name).map_err(|e| WalError::of(name, e))?;
    let length = usize::try_from(length).unwrap_or(usize::MAX);
    if length > bytes_max {
        return Err(WalError::damaged(
            name,
            bytes_max as u64,
            "it exceeds the maximum file size",
        ));
    }
    let mut bytes = vec![0; length];
    files
        .read_at(name, 0, &mut bytes)
        .map_err(|e| WalError::of(name, e))?;
    Ok(bytes)
}

fn owner(name: &str) -> u64 {
    xxh3_64(name.as_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wal::MemoryFiles;

    #[test]
    fn every_bit_flip_and_truncation_is_detected() {
        let mut files = MemoryFiles::new();
        store(&mut files, "identity", b"contents").expect("the disk has space");
        assert_eq!(load(&files, "identity"), Ok(b"contents".to_vec()));
        let length = files.bytes("identity").len();
        for at in 0..length {
            let mut flipped = files.clone();
            flipped.flip("identity", at, 0x04);
            let mut truncated = files.clone();
            truncated.cut("identity", at);
            for files in [flipped, truncated] {
                let error = load(&files, "identity").expect_err("the file is corrupt");
                assert!(matches!(error, WalError::Damaged { file, .. } if file == "identity"));
            }
        }
        let mut longer = files.clone();
        longer.cut("identity", length + 1);
        let error = WalError::damaged("identity", length as u64, "trailing bytes");
        assert_eq!(load(&longer, "identity"), Err(error));
    }

    #[test]
    fn a_renamed_file_is_rejected() {
        let mut files = MemoryFiles::new();
        store(&mut files, "version", b"1").expect("the disk has space");
        files.rename("version", "record").expect("the file exists");
        assert!(matches!(
            load(&files, "record"),
            Err(WalError::Damaged { .. })
        ));
        let file = "version".into();
        assert_eq!(load(&files, "version"), Err(WalError::Missing { file }));
    }

    /// Fault D13: an unsynced file creation or rename is lost.
    #[test]
    fn a_crash_leaves_the_old_or_the_new_contents() {
        let (mut saw_old, mut saw_new) = (false, false);
        for changes in 0..6 {
            for kept in 0..16 {
                let mut files = MemoryFiles::new();
                store(&mut files, "record", &[1; 700]).expect("the disk has space");
                files.fail_after(Some(changes));
                let stored = store(&mut files, "record", &[2; 700]);
                // The four bits of `kept` decide in turn which unsynced changes survive.
                let mut bits = kept;
                files.crash(|| {
                    bits = bits >> 1 | (bits & 1) << 3;
                    bits & 1 == 1
                });
                let body = load(&files, "record").expect("the file is intact");
                assert!(body == [1; 700] || body == [2; 700]);
                assert!(stored.is_err() || body == [2; 700], "synced data survives");
                saw_old |= body[0] == 1;
                saw_new |= body[0] == 2;
            }
        }
        assert!(saw_old && saw_new, "both outcomes must occur");
    }

    #[test]
    fn a_full_disk_changes_nothing() {
        let mut files = MemoryFiles::new();
        store(&mut files, "record", b"old").expect("the disk has space");
        files.set_capacity(Some(files.used()));
        assert_eq!(store(&mut files, "record", b"new"), Err(WalError::Full));
        assert_eq!(load(&files, "record"), Ok(b"old".to_vec()));
    }
}
