//! File operations whose forms in `std` hide an error or are not durable, and the limit on open
//! files.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::path::Path;

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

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

/// Raises the soft limit on open files to the hard limit, and returns the limit in effect.
#[must_use]
pub fn raise_limit() -> usize {
    const MACOS_OPEN_MAX: u64 = 10_240;
    let limit = getrlimit(Resource::Nofile);
    // macOS has no hard limit by default, but may refuse a soft limit above its `OPEN_MAX`.
    let needs_fallback =
        cfg!(target_os = "macos") && limit.current.is_some_and(|it| it < MACOS_OPEN_MAX);
    let try_set = |current| setrlimit(Resource::Nofile, Rlimit { current, ..limit }).is_ok();
    let in_effect = if try_set(limit.maximum) {
        limit.maximum
    } else if needs_fallback && try_set(Some(MACOS_OPEN_MAX)) {
        Some(MACOS_OPEN_MAX)
    } else {
        limit.current
    };
    in_effect.map_or(usize::MAX, |n| usize::try_from(n).unwrap_or(usize::MAX))
}
