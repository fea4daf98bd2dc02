//! Wraps the WAL's directory and remembers whether an I/O operation has failed.

use alloc::string::String;

use super::error::WalError;
use super::files::{FileError, Files};

/// Wraps [`Files`] and makes the first failure permanent. After a failed write or sync it is
/// unknown what is durable, and a retried sync may falsely report success (fault D11 in
/// sim/README.md). Only a lack of space may be retried, and never after a sync.
#[derive(Debug)]
pub(super) struct Disk<F> {
    pub(super) files: F,
    failed: bool,
}

impl<F: Files> Disk<F> {
    pub(super) const fn new(files: F) -> Self {
        Self {
            files,
            failed: false,
        }
    }

    pub(super) const fn check(&self) -> Result<(), WalError> {
        if self.failed {
            Err(WalError::Failed)
        } else {
            Ok(())
        }
    }

    /// Records a failure and returns `result`. `Full` does not count, because nothing was lost.
    pub(super) fn record_failure<T>(&mut self, result: Result<T, WalError>) -> Result<T, WalError> {
        let failed = result.as_ref().is_err_and(|e| *e != WalError::Full);
        self.failed |= failed;
        result
    }

    pub(super) fn allocate(&mut self, name: &str, bytes: u64) -> Result<(), WalError> {
        let result = self.files.allocate(name, bytes);
        self.finish_unless_full(name, result)
    }

    /// Overwrites allocated space, which needs new blocks on a copy-on-write file system. After
    /// `Full`, a part may have been written. Recovery takes that for a torn write, and the next
    /// record replaces it.
    pub(super) fn write(&mut self, name: &str, at: u64, bytes: &[u8]) -> Result<(), WalError> {
        let result = self.files.write_at(name, at, bytes);
        self.finish_unless_full(name, result)
    }

    pub(super) fn sync(&mut self, name: &str) -> Result<(), WalError> {
        let result = self.files.sync(name);
        self.finish(name, result)
    }

    pub(super) fn sync_dir(&mut self) -> Result<(), WalError> {
        let result = self.files.sync_dir();
        self.finish("", result)
    }

    pub(super) fn rename(&mut self, from: &str, to: &str) -> Result<(), WalError> {
        let result = self.files.rename(from, to);
        self.finish_unless_full(from, result)
    }

    pub(super) fn remove(&mut self, name: &str) -> Result<(), WalError> {
        match self.files.remove(name) {
            Err(FileError::NotFound) => Ok(()),
            result => self.finish(name, result),
        }
    }

    fn finish_unless_full(
        &mut self,
        name: &str,
        result: Result<(), FileError>,
    ) -> Result<(), WalError> {
        match result {
            Err(FileError::Full) => Err(WalError::Full),
            result => self.finish(name, result),
        }
    }

    fn finish(&mut self, name: &str, result: Result<(), FileError>) -> Result<(), WalError> {
        let file = String::from(name);
        self.record_failure(result.map_err(|error| WalError::File { file, error }))
    }
}
