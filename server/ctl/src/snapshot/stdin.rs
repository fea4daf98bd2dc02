//! Temporary files for backups that are not regular files, because a restore reads its input twice.

use std::fs::File;
use std::io::{self, BufReader, Read, Write as _};
use std::path::{self, Path};
use std::time::UNIX_EPOCH;

use quorate_backup::etcd::SnapshotFile;
use quorate_backup::format::{self, Reader};
use tempfile::{Builder, NamedTempFile};

use crate::atomic_file::in_file;
use crate::error::{Error, Result};
use crate::{file_kind, local_input};

/// An etcd snapshot does not state its length. This is eight times the size that etcd recommends.
const SNAPSHOT_BYTES_MAX: u64 = 64 << 30;

/// Puts the file in `data_dir` or its nearest parent, which may be the only writable place.
pub(super) fn temporary_file(data_dir: &Path) -> Result<NamedTempFile> {
    let data_dir = path::absolute(data_dir)?;
    let parent = data_dir.ancestors().find(|it| it.is_dir());
    let parent = parent.unwrap_or(&data_dir);
    let file = Builder::new().prefix("restore-").tempfile_in(parent);
    file.map_err(in_file(parent))
}

/// Stores standard input, and stops as soon as it cannot be a backup or a snapshot.
pub(super) fn spool(data_dir: &Path) -> Result<NamedTempFile> {
    let file = temporary_file(data_dir)?;
    let start = local_input::start(io::stdin())?;
    let mut input = Spooled {
        source: start.as_slice().chain(io::stdin()),
        copy: file.as_file(),
    };
    let stored = if SnapshotFile::is_start(&start) {
        match io::copy(
            &mut input.by_ref().take(SNAPSHOT_BYTES_MAX + 1),
            &mut io::sink(),
        ) {
            Ok(..=SNAPSHOT_BYTES_MAX) => Ok(()),
            Ok(_) => {
                return Err(Error::new(
                    "standard input exceeds 64 GiB; name a file instead",
                ));
            }
            Err(error) => Err(format::Error::Io(error)),
        }
    } else {
        let reader = Reader::new(BufReader::with_capacity(1 << 20, input));
        reader.and_then(|mut records| records.try_for_each(|record| record.map(drop)))
    };
    stored.map_err(|error| match (error, file_kind::advice(&start)) {
        (format::Error::Io(error), _) => Error::new(format!(
            "cannot store standard input in {}: {error}",
            file.path().display()
        )),
        (format::Error::NotABackup, Some(advice)) => {
            Error::new(format!("standard input: {advice}"))
        }
        (error, _) => Error::new(format!("standard input: {error}")),
    })?;
    // A restore raises the index by more the older the snapshot is, and takes an etcd snapshot's
    // age from the file's modification time. A pipe has none, so assume the oldest, which is safe.
    file.as_file().set_modified(UNIX_EPOCH)?;
    Ok(file)
}

/// Writes all that is read from `source` to `copy`.
struct Spooled<'a, R> {
    source: R,
    copy: &'a File,
}

impl<R: Read> Read for Spooled<'_, R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.source.read(buffer)?;
        self.copy.write_all(&buffer[..count])?;
        Ok(count)
    }
}
