//! File operations whose forms in `std` hide an error or are not durable.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::path::Path;

/// Whether this user can see `path`. Unlike `Path::exists`, this reports a failing disk.
pub fn exists(path: &Path) -> io::Result<bool> {
    let hidden = [ErrorKind::NotADirectory, ErrorKind::PermissionDenied];
    match fs::exists(path) {
        Err(error) if hidden.contains(&error.kind()) => Ok(false),
        found => found,
    }
}

/// Renames within one directory, durably.
pub fn rename(from: &Path, to: &Path) -> io::Result<()> {
    fs::rename(from, to)?;
    File::open(to.with_file_name("."))?.sync_all()
}
