//! The file system interface that the WAL needs.

use alloc::string::String;
use alloc::vec::Vec;
use core::fmt;

/// Blocking access to the files of one directory. The interface is deliberately small: the runtime
/// implements it on real files, and the simulator sector by sector.
///
/// Durability rules:
/// - A file's contents and length are durable after [`sync`](Self::sync) of that file.
/// - A creation, removal or rename is durable after [`sync_dir`](Self::sync_dir).
/// - Until then, a crash may keep or lose any part of a change, in units of a sector.
///
/// An implementation may keep files open between calls.
pub trait Files {
    /// Lists all file names, in any order.
    ///
    /// # Errors
    /// Any I/O error.
    fn list(&self) -> Result<Vec<String>, FileError>;

    /// Returns the length of a file in bytes.
    ///
    /// # Errors
    /// `NotFound`, or any other I/O error.
    fn len(&self, name: &str) -> Result<u64, FileError>;

    /// Creates a file of `bytes` zeros, replacing any existing one. The space is reserved, so later
    /// writes to the file never fail for lack of space.
    ///
    /// # Errors
    /// `Full`, which leaves no file behind, or any other I/O error.
    fn allocate(&mut self, name: &str, bytes: u64) -> Result<(), FileError>;

    /// Fills `buffer` with the bytes at `offset`.
    ///
    /// # Errors
    /// `NotFound`. Any other error, including a read past the end of the file, means that this
    /// range is unreadable, although others may be readable.
    fn read_at(&self, name: &str, offset: u64, buffer: &mut [u8]) -> Result<(), FileError>;

    /// Writes all of `bytes` at `offset`, within the allocated length.
    ///
    /// # Errors
    /// Any error leaves the range undefined, and the file must not be relied on afterwards.
    fn write_at(&mut self, name: &str, offset: u64, bytes: &[u8]) -> Result<(), FileError>;

    /// Makes the file's contents durable (fdatasync).
    ///
    /// # Errors
    /// After any error it is unknown what is durable, and a retry may falsely report success (fault
    /// D11).
    fn sync(&mut self, name: &str) -> Result<(), FileError>;

    /// Makes creations, renames and removals durable (fsync of the directory).
    ///
    /// # Errors
    /// As [`sync`](Self::sync).
    fn sync_dir(&mut self) -> Result<(), FileError>;

    /// Renames a file, replacing any existing file named `to`.
    ///
    /// # Errors
    /// `NotFound`, or any other I/O error.
    fn rename(&mut self, from: &str, to: &str) -> Result<(), FileError>;

    /// Removes a file.
    ///
    /// # Errors
    /// `NotFound`, or any other I/O error.
    fn remove(&mut self, name: &str) -> Result<(), FileError>;
}

impl<F: Files + ?Sized> Files for &mut F {
    fn list(&self) -> Result<Vec<String>, FileError> {
        (**self).list()
    }

    fn len(&self, name: &str) -> Result<u64, FileError> {
        (**self).len(name)
    }

    fn allocate(&mut self, name: &str, bytes: u64) -> Result<(), FileError> {
        (**self).allocate(name, bytes)
    }

    fn read_at(&self, name: &str, offset: u64, buffer: &mut [u8]) -> Result<(), FileError> {
        (**self).read_at(name, offset, buffer)
    }

    fn write_at(&mut self, name: &str, offset: u64, bytes: &[u8]) -> Result<(), FileError> {
        (**self).write_at(name, offset, bytes)
    }

    fn sync(&mut self, name: &str) -> Result<(), FileError> {
        (**self).sync(name)
    }

    fn sync_dir(&mut self) -> Result<(), FileError> {
        (**self).sync_dir()
    }

    fn rename(&mut self, from: &str, to: &str) -> Result<(), FileError> {
        (**self).rename(from, to)
    }

    fn remove(&mut self, name: &str) -> Result<(), FileError> {
        (**self).remove(name)
    }
}

/// Why a file operation failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum FileError {
    /// There is no such file.
    NotFound,
    /// The disk is full.
    Full,
    /// Any other error, with the operating system's message.
    Other(String),
}

impl fmt::Display for FileError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NotFound => write!(f, "no such file"),
            Self::Full => write!(f, "no disk space left"),
            Self::Other(text) => write!(f, "{text}"),
        }
    }
}

impl core::error::Error for FileError {}
