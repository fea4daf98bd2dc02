//! Errors from writing the WAL and verifying files.

use alloc::string::String;
use core::fmt;

use super::files::FileError;

/// Why the log, a history slice or a metadata file cannot be used.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WalError {
    /// There is no disk space for a segment or a record. The log is unchanged, so the driver
    /// notifies the replica and retries when space is available.
    Full,
    /// An I/O error. A failed write or sync must not be retried, so the driver stops the replica
    /// (fault D11).
    File {
        /// The file name, or empty for the directory itself.
        file: String,
        /// The underlying error.
        error: FileError,
    },
    /// The log is unusable because of an earlier I/O error.
    Failed,
    /// A required file is missing. The operator must restore it or replace the member.
    Missing {
        /// The file name.
        file: String,
    },
    /// A file is corrupt, and its contents cannot be reconstructed. The operator must restore it or
    /// replace the member.
    Damaged {
        /// The file name.
        file: String,
        /// The byte offset of the corruption.
        offset: u64,
        /// A description of the corruption.
        what: &'static str,
    },
    /// The file has an unsupported format version. The operator must run the version that wrote it.
    Version {
        /// The file name.
        file: String,
        /// The version in the file.
        found: u16,
    },
    /// A log already exists, and must be recovered instead of created.
    Exists,
}

impl WalError {
    /// Converts an error from reading or allocating `file`. A full disk maps to the retryable
    /// `Full`.
    pub(super) fn of(file: &str, error: FileError) -> Self {
        match error {
            FileError::Full => Self::Full,
            FileError::NotFound => Self::Missing { file: file.into() },
            FileError::Other(_) => Self::File {
                file: file.into(),
                error,
            },
        }
    }

    pub(super) fn damaged(file: &str, offset: u64, what: &'static str) -> Self {
        Self::Damaged {
            file: file.into(),
            offset,
            what,
        }
    }
}

impl fmt::Display for WalError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Full => write!(f, "no disk space left for the WAL"),
            Self::File { file, error } if file.is_empty() => write!(f, "directory: {error}"),
            Self::File { file, error } => write!(f, "{file}: {error}"),
            Self::Failed => write!(f, "the WAL is unusable after an earlier I/O error"),
            Self::Missing { file } => write!(f, "{file}: is missing"),
            Self::Damaged { file, offset, what } => {
                write!(f, "{file}: corrupt at byte {offset}: {what}")
            }
            Self::Version { file, found } => write!(f, "{file}: has unknown version {found}"),
            Self::Exists => write!(f, "a WAL already exists"),
        }
    }
}

impl core::error::Error for WalError {}
