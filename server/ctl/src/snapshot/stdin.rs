//! Temporary files for backups that are not regular files, because a restore reads its input twice.

use std::io;
use std::path::{self, Path};
use std::time::UNIX_EPOCH;

use tempfile::{Builder, NamedTempFile};

use crate::atomic_file::in_file;
use crate::error::{Error, Result};

/// Puts the file in `data_dir` or its nearest parent, which may be the only writable place.
pub(super) fn temporary_file(data_dir: &Path) -> Result<NamedTempFile> {
    let data_dir = path::absolute(data_dir)?;
    let parent = data_dir.ancestors().find(|it| it.is_dir());
    let parent = parent.unwrap_or(&data_dir);
    let file = Builder::new().prefix("restore-").tempfile_in(parent);
    file.map_err(in_file(parent))
}

pub(super) fn spool(data_dir: &Path) -> Result<NamedTempFile> {
    let mut file = temporary_file(data_dir)?;
    let path = file.path().to_owned();
    let copy = || {
        io::copy(&mut io::stdin().lock(), file.as_file_mut())?;
        // A restore raises the index by more the older the snapshot is, and takes an etcd
        // snapshot's age from the file's modification time. A pipe has none, so assume the oldest,
        // which is safe.
        file.as_file().set_modified(UNIX_EPOCH)?;
        Ok(file)
    };
    copy().map_err(|error: io::Error| {
        Error::new(format!(
            "cannot store standard input in {}: {error}",
            path.display()
        ))
    })
}
