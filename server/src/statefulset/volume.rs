//! The directories on a pod's volume: the data directory, and that of a removed member next to it.

use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use quorate_runtime::StartError;
use quorate_runtime::internal::{DirectoryState, disk_id};
use quorate_util::files;
use quorate_util::task::spawn_blocking;

use super::plan::{Members, State};

#[derive(Clone, Debug)]
pub(super) struct Volume {
    options: quorate_runtime::Options,
    removed: PathBuf,
}

impl Volume {
    pub(super) fn new(mut options: quorate_runtime::Options) -> Self {
        // Allow `inspect` to format a missing data directory, which gives it a disk ID.
        options.join = false;
        // Collecting the components drops a trailing slash.
        let removed = options.data_dir.components().collect::<PathBuf>();
        let mut removed = removed.into_os_string();
        removed.push(".removed");
        Self {
            options,
            removed: removed.into(),
        }
    }

    /// Formats the data directory if it is missing. A corrupt one is an error, so that it is never
    /// mistaken for an empty one.
    pub(super) async fn inspect(&self) -> io::Result<State> {
        self.on_thread(|volume| {
            let path = &volume.options.data_dir;
            let state = DirectoryState::read(path).map_err(io::Error::other)?;
            if state.is_initialized {
                return Ok(State::Member(Members::new()));
            }
            let disk = disk_id(&volume.options).map_err(io::Error::other)?;
            Ok(if state.is_restored {
                State::Restored
            } else if fs::exists(&volume.removed)? || has_other_data(path)? {
                State::Removed(disk.to_string())
            } else {
                State::Empty(disk.to_string())
            })
        })
        .await
    }

    /// Sets the data directory aside. Its data stays until the pod has joined a cluster again.
    pub(super) async fn retire(&self) -> io::Result<()> {
        self.on_thread(|volume| {
            remove(&volume.removed)?;
            rename(&volume.options.data_dir, &volume.removed)
        })
        .await
    }

    pub(super) async fn discard(&self) -> io::Result<()> {
        self.on_thread(|volume| {
            // Rename before deleting: a crash must not leave half a data directory, which would
            // count as corrupt.
            let discarded = volume.removed.with_extension("discarded");
            remove(&discarded)?;
            rename(&volume.options.data_dir, &discarded)?;
            remove(&discarded)
        })
        .await
    }

    pub(super) async fn delete_retired(&self) -> io::Result<()> {
        self.on_thread(|volume| remove(&volume.removed)).await
    }

    async fn on_thread<T: Send + 'static>(
        &self,
        work: fn(&Self) -> io::Result<T>,
    ) -> io::Result<T> {
        let volume = self.clone();
        spawn_blocking(move || work(&volume)).await?
    }
}

/// Whether a directory next to `data_dir` holds data, as it does if `--data-dir` is mistyped.
fn has_other_data(data_dir: &Path) -> io::Result<bool> {
    for entry in fs::read_dir(data_dir.join(".."))? {
        match DirectoryState::read(&entry?.path()) {
            Ok(state) if !state.is_initialized && !state.is_restored => {}
            Err(error @ StartError::Io { .. }) => return Err(io::Error::other(error)),
            Ok(_) | Err(_) => return Ok(true),
        }
    }
    Ok(false)
}

fn rename(from: &Path, to: &Path) -> io::Result<()> {
    files::rename(from, to).map_err(|error| {
        io::Error::other(format!(
            "cannot rename {} to {}: {error}; --statefulset needs a --data-dir below the root of \
             the volume",
            from.display(),
            to.display()
        ))
    })
}

fn remove(path: &Path) -> io::Result<()> {
    match fs::remove_dir_all(path) {
        Err(error) if error.kind() != ErrorKind::NotFound => Err(io::Error::other(format!(
            "cannot delete {}: {error}",
            path.display()
        ))),
        _ => Ok(()),
    }
}
