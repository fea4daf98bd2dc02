//! Reads how far a data directory has been set up, without locking or changing it.

use std::io::ErrorKind::{NotADirectory, PermissionDenied};
use std::path::Path;

use quorate_core::BootstrapState;

use super::{BOOTSTRAP, RESTORED, VERSION, layout};
use crate::error::StartError;

/// How far a data directory has been set up.
///
/// Use this rather than [`is_formatted`] and its siblings to decide whether data may be ignored or
/// deleted, because they treat an unreadable directory as a new one.
#[derive(Clone, Debug, Default)]
pub struct DirectoryState {
    /// See [`is_formatted`].
    pub is_formatted: bool,
    /// See [`is_restored`](crate::internal::is_restored).
    pub is_restored: bool,
    /// See [`is_initialized`].
    pub is_initialized: bool,
    /// The token of its bootstrap record, if it has one.
    pub bootstrap_token: Option<String>,
    /// Whether it has reached cluster format 5, which no release before 0.2.0 supports.
    pub has_format_5: bool,
}

impl DirectoryState {
    /// Reads the state of `path`. A directory that this user cannot enter counts as unformatted.
    ///
    /// # Errors
    ///
    /// A file is unreadable, corrupt or of an unknown version.
    pub fn read(path: &Path) -> Result<Self, StartError> {
        let layout = layout(path);
        let is_restored = match layout.has(RESTORED) {
            Err(StartError::Io { source, .. })
                if [NotADirectory, PermissionDenied].contains(&source.kind()) =>
            {
                return Ok(Self::default());
            }
            found => found?,
        };
        if !is_restored {
            if !layout.has(VERSION)? {
                return Ok(Self::default());
            }
            layout.check_version()?;
        }
        let bootstrap: BootstrapState = layout.load(BOOTSTRAP)?;
        Ok(Self {
            is_formatted: true,
            is_restored,
            is_initialized: bootstrap.is_initialized,
            bootstrap_token: bootstrap.record.map(|record| record.token),
            has_format_5: layout.allows_value_files(),
        })
    }
}

/// Whether `path` is a member's data directory, whether or not bootstrap has finished.
#[must_use]
pub fn is_formatted(path: &Path) -> bool {
    path.join(VERSION).exists() || path.join(RESTORED).exists()
}

/// Whether the member at `path` is initialized, so that the `--initial-*` flags are ignored.
/// Returns `false` for an unreadable directory, whose error is reported when it is opened.
#[must_use]
pub fn is_initialized(path: &Path) -> bool {
    bootstrap_state(path).is_some_and(|state| state.is_initialized)
}

/// The token in the bootstrap record at `path`. Once there is one, the other initial members may
/// have formed the cluster with this directory, even if it is not initialized itself.
#[must_use]
pub(crate) fn bootstrap_token(path: &Path) -> Option<String> {
    Some(bootstrap_state(path)?.record?.token)
}

fn bootstrap_state(path: &Path) -> Option<BootstrapState> {
    layout(path).load(BOOTSTRAP).ok()
}
