//! File operations whose forms in `std` hide an error, have no limit or are not durable, and the
//! limit on open files.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Read as _};
use std::os::unix::fs::{FileTypeExt as _, OpenOptionsExt as _};
use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

use rustix::fs::OFlags;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use crate::encoding;

/// How long [`read_limited`] waits for the end of a pipe.
const PIPE_TIMEOUT: Duration = Duration::from_secs(5);
const PIPE_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Reads a file that a user has named. Fails if it has more than `bytes_max`, or is a pipe or
/// device that does not end within five seconds. Blocks.
pub fn read_limited(path: &Path, bytes_max: u64) -> io::Result<Vec<u8>> {
    // Without this flag, opening a pipe waits for a writer, and reading it for data.
    let nonblocking = OFlags::NONBLOCK.bits().cast_signed();
    let file = (File::options().read(true).custom_flags(nonblocking)).open(path)?;
    let is_pipe = file.metadata()?.file_type().is_fifo();
    let (mut file, mut bytes) = (file.take(bytes_max.saturating_add(1)), Vec::new());
    let deadline = Instant::now() + PIPE_TIMEOUT;
    loop {
        match file.read_to_end(&mut bytes) {
            // A pipe also reads as ended before its writer has opened it.
            Ok(_) if is_pipe && bytes.is_empty() => {}
            Ok(_) if file.limit() > 0 => return Ok(bytes),
            Ok(_) => {
                let text = format!("larger than the limit of {bytes_max} bytes; check the path");
                return Err(io::Error::new(ErrorKind::FileTooLarge, text));
            }
            Err(error) if error.kind() == ErrorKind::WouldBlock => {}
            Err(error) => return Err(error),
        }
        if Instant::now() >= deadline {
            let text = format!("no complete input within {PIPE_TIMEOUT:?}; use a regular file");
            return Err(io::Error::new(ErrorKind::TimedOut, text));
        }
        thread::sleep(PIPE_POLL_INTERVAL);
    }
}

/// Like [`read_limited`], for a text file in an [`encoding`] that editors and shells write.
pub fn read_text(path: &Path, bytes_max: u64) -> io::Result<String> {
    Ok(encoding::decode(&read_limited(path, bytes_max)?)?.into_owned())
}

/// Whether this user can see `path`. Unlike `Path::exists`, this reports a failing disk.
pub fn exists(path: &Path) -> io::Result<bool> {
    let hidden = [ErrorKind::NotADirectory, ErrorKind::PermissionDenied];
    match fs::exists(path) {
        Err(error) if hidden.contains(&error.kind()) => Ok(false),
        found => found,
    }
}

/// Creates or replaces a file, so that a crash leaves either the old contents or all of the new.
/// `write` fills the temporary file `NAME.new`, which is created with the permissions `mode`. That
/// name is fixed so that crashes do not pile up files, so only one writer may use a `path`.
pub fn replace(
    path: &Path,
    mode: u32,
    write: impl FnOnce(&mut File) -> io::Result<()>,
) -> io::Result<()> {
    let mut new = path.as_os_str().to_owned();
    new.push(".new");
    let mut options = File::options();
    options.write(true).create(true).truncate(true).mode(mode);
    let mut file = options.open(&new)?;
    write(&mut file)?;
    file.sync_all()?;
    rename(new.as_ref(), path)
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
    if !try_set(limit.maximum) && needs_fallback {
        try_set(Some(MACOS_OPEN_MAX));
    }
    open_files_max()
}

/// The limit on open files that is in effect.
#[must_use]
pub fn open_files_max() -> usize {
    let in_effect = getrlimit(Resource::Nofile).current;
    in_effect.map_or(usize::MAX, |n| usize::try_from(n).unwrap_or(usize::MAX))
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    #[test]
    fn a_file_is_replaced_whole_or_not_at_all() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("key.pem");
        for (text, fails, expected) in [
            ("first", false, "first"),
            ("unfinished", true, "first"),
            ("last", false, "last"),
        ] {
            let result = replace(&path, 0o600, |file| {
                file.write_all(text.as_bytes())?;
                match fails {
                    true => Err(ErrorKind::StorageFull.into()),
                    false => Ok(()),
                }
            });
            assert_eq!(result.is_err(), fails, "{text}");
            assert_eq!(fs::read_to_string(&path).unwrap(), expected);
            assert_eq!(path.with_extension("pem.new").exists(), fails, "{text}");
        }
        let mode = fs::metadata(&path).unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o600);
    }
}
