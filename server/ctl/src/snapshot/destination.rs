//! Where `snapshot save` writes, in either format: a file that appears when complete, or a pipe.

use std::fs::File;
use std::io;
use std::os::fd::AsFd as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::atomic_file::AtomicFile;
use crate::error::Result;
use crate::output::errln;

pub(super) enum Destination {
    File(AtomicFile),
    Stdout,
}

impl Destination {
    pub(super) fn is_stdout(path: &Path) -> bool {
        path.as_os_str() == "-"
    }

    pub(super) fn create(path: &Path) -> Result<Self> {
        match Self::is_stdout(path) {
            true => Ok(Self::Stdout),
            false => AtomicFile::create(path).map(Self::File),
        }
    }

    pub(super) fn writer(&self) -> io::Result<File> {
        match self {
            Self::File(file) => file.temporary.reopen(),
            Self::Stdout => Ok(io::stdout().as_fd().try_clone_to_owned()?.into()),
        }
    }

    /// A directory for temporary files. The system's is often small, so it is the last resort.
    pub(super) fn scratch(&self) -> PathBuf {
        match self {
            Self::File(file) => file.temporary.path().with_file_name("."),
            Self::Stdout => std::env::temp_dir(),
        }
    }

    pub(super) fn commit(self) -> Result<()> {
        match self {
            Self::File(file) => file.commit(),
            Self::Stdout => Ok(()),
        }
    }
}

pub(super) fn warn_unconfirmed(age: Duration) {
    errln!(
        "Warning: this is one member's state from {} ago, not confirmed by a quorum. It may lack \
         acknowledged writes; use the member with the highest index",
        time::Duration::seconds(age.as_secs().try_into().unwrap_or(i64::MAX))
    );
}
