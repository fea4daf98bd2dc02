//! The table store as the storage code sees it: a sorted map that changes atomically and durably.

use std::io;
use std::ops::Deref;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use quorate_core::wal::WalError;

use crate::error::{StartError, is_full};

/// An open table store. Its methods block. After any error it must be reopened, which fails while a
/// [`RowView`] exists.
pub trait Rows: Send + Sync {
    /// Atomically and durably writes `changes`, which are sorted by key, unless one is an error.
    fn ingest(&self, changes: &mut Changes<'_>) -> Result<(), TablesError>;
    /// A snapshot that later ingestions do not affect.
    fn view(&self) -> Box<dyn RowView>;
    /// Rewrites all tables without their overwritten and deleted rows. The old files keep their
    /// space until the store is reopened.
    fn compact(&self) -> Result<(), TablesError>;
    /// Starts a merge in the background, while ingestion continues. The old files keep their space
    /// until the store is reopened or merged again.
    fn start_merge(&mut self, kind: MergeKind) -> Result<(), TablesError>;
    /// The result of the merge, once it has ended.
    fn take_merged(&mut self) -> Option<Result<(), TablesError>>;
    /// Makes the deletion of replaced files durable.
    fn sync_deletions(&self) -> io::Result<()>;
    /// Whether background compaction has ended with an error. Only reopening restarts it.
    fn is_poisoned(&self) -> bool;
    /// Whether older copies have replaced its files, so that a start would lack checkpoints.
    fn is_rolled_back(&self) -> bool {
        false
    }
    /// The current sizes.
    fn stats(&self) -> Stats;
}

/// A snapshot of a table store. While it is held, the disk space of replaced rows cannot be freed.
pub trait RowView: Send + Sync {
    /// The rows with keys above `after`, or all of them.
    fn rows_after(&self, after: Option<&[u8]>) -> RowIterator;
}

/// Keys and their rows, ascending by key.
pub type RowIterator = Box<dyn Iterator<Item = Result<(Bytes, Bytes), TablesError>> + Send>;

/// A key and its new value, or `None` to delete the row.
pub type Change = (Vec<u8>, Option<Vec<u8>>);

/// Changes that are sorted by key. An error among them aborts their ingestion.
pub type Changes<'a> = dyn Iterator<Item = Result<Change, TablesError>> + 'a;

/// A file of a table store.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RowFile {
    /// Its path.
    pub path: PathBuf,
    /// The XXH3-128 of its contents; `None` if it may hold nothing but zeros.
    pub sum: Option<u128>,
}

/// With more unmerged checkpoints than this, compaction has fallen behind.
pub(crate) const UNMERGED_MAX: usize = 64;

/// The purpose of a merge.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MergeKind {
    /// Rewrites all tables.
    Full,
    /// The same, and keeps no overwritten or deleted row at all. No view may be open.
    Purge,
    /// Compacts until at most half of `UNMERGED_MAX` checkpoints are unmerged.
    CatchUp,
}

/// Whether the store compacts by itself.
///
/// A compaction that runs out of space leaves its partial output behind until the store is
/// reopened, and reopening starts it again. Pausing is the way out of that cycle.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Compaction {
    /// It compacts continuously, in the background.
    Background,
    /// It compacts only on request.
    Paused,
}

/// The sizes of a table store.
#[derive(Clone, Copy, Debug, Default)]
pub struct Stats {
    /// The disk space that the tables use, without the value files.
    pub bytes: u64,
    /// About the number of checkpoints that have not been compacted.
    pub unmerged: usize,
    /// The number of their tables.
    pub level0: usize,
    /// The number of compactions completed since the store was opened.
    pub compactions: usize,
    /// Whether a merge was started and its result has not been taken.
    pub is_merging: bool,
}

/// A key or a row, which is cheap to clone.
#[derive(Clone, Debug)]
pub enum Bytes {
    /// In one of fjall's blocks.
    #[cfg(feature = "os")]
    Block(fjall::Slice),
    /// In an allocation of its own.
    Shared(Arc<[u8]>),
}

impl AsRef<[u8]> for Bytes {
    fn as_ref(&self) -> &[u8] {
        self
    }
}

impl Deref for Bytes {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        match self {
            #[cfg(feature = "os")]
            Self::Block(bytes) => bytes,
            Self::Shared(bytes) => bytes,
        }
    }
}

/// An error from the table store, or from writing a checkpoint. The handle is unusable afterwards.
#[derive(Debug)]
pub struct TablesError {
    /// The disk is full.
    pub full: bool,
    /// A file does not match its checksum or its format.
    pub is_corrupt: bool,
    /// The store's error message.
    pub what: String,
}

impl TablesError {
    pub(crate) fn at_startup(self, path: &Path) -> StartError {
        if self.full {
            return StartError::io("open", path, io::ErrorKind::StorageFull.into());
        }
        StartError::Tables {
            path: path.to_owned(),
            what: self.what,
        }
    }
}

impl From<WalError> for TablesError {
    fn from(error: WalError) -> Self {
        Self {
            full: error == WalError::Full,
            is_corrupt: false,
            what: error.to_string(),
        }
    }
}

impl From<io::Error> for TablesError {
    fn from(error: io::Error) -> Self {
        Self {
            full: is_full(&error),
            is_corrupt: false,
            what: error.to_string(),
        }
    }
}
