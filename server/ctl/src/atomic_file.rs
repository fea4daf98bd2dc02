//! A file that appears under its name only once it is complete and durable.

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};

use tempfile::NamedTempFile;

use crate::error::{Error, Result};

pub(crate) fn in_file<E: std::fmt::Display>(path: &Path) -> impl Fn(E) -> Error {
    move |error| Error::new(format!("{}: {error}", path.display()))
}

/// Refuses a path to write to that was meant as something else, such as `user@nas:/path`.
pub(crate) fn check_local(setting: &str, path: &Path) -> Result<()> {
    let problem = quorate_config::ambiguous::path(setting, path);
    problem.map_or(Ok(()), |problem| Err(Error::new(problem)))
}

/// Dropping it without [`commit`](Self::commit) leaves the destination as it was.
pub(crate) struct AtomicFile {
    /// Readable only by its owner, which suits password hashes.
    pub(crate) temporary: NamedTempFile,
    destination: PathBuf,
}

impl AtomicFile {
    pub(crate) fn create(destination: &Path) -> Result<Self> {
        if destination.exists() && !destination.is_file() {
            return Err(in_file(destination)("not a regular file"));
        }
        check_local("the file", destination)?;
        // Replace the target of a symbolic link, not the link.
        let destination = destination
            .canonicalize()
            .unwrap_or_else(|_| destination.to_owned());
        let temporary = NamedTempFile::with_suffix_in(".part", destination.with_file_name("."));
        let temporary = temporary.map_err(in_file(&destination))?;
        Ok(Self {
            temporary,
            destination,
        })
    }

    pub(crate) fn commit(self) -> Result<()> {
        let commit = || -> io::Result<()> {
            self.temporary.as_file().sync_all()?;
            self.temporary.persist(&self.destination)?;
            File::open(self.destination.with_file_name("."))?.sync_all()
        };
        commit().map_err(in_file(&self.destination))
    }
}
