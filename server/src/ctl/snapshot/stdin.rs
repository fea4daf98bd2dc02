//! Stores a backup from standard input in a temporary file, because a restore reads it twice.

use std::io;
use std::path::{self, Path};
use std::time::UNIX_EPOCH;

use tempfile::{Builder, NamedTempFile};

use crate::error::{Error, Result};

/// Puts the file next to `data_dir`: in a container, that may be the only writable volume.
pub(super) fn spool(data_dir: &Path) -> Result<NamedTempFile> {
    let data_dir = path::absolute(data_dir)?;
    let parent = data_dir.ancestors().skip(1).find(|it| it.is_dir());
    let parent = parent.unwrap_or(&data_dir);
    let copy = || {
        let mut file = Builder::new().prefix("stdin-").tempfile_in(parent)?;
        io::copy(&mut io::stdin().lock(), file.as_file_mut())?;
        // An etcd snapshot's age is that of its file. Assuming the worst keeps the new index above
        // all writes since then.
        file.as_file().set_modified(UNIX_EPOCH)?;
        Ok(file)
    };
    copy().map_err(|error: io::Error| {
        Error::new(format!(
            "cannot store standard input in {}: {error}",
            parent.display()
        ))
    })
}
