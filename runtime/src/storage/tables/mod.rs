//! The table store, which holds the last checkpoint in fjall, and its large values in value files.
//!
//! Invariants:
//! - There is one keyspace, created at formatting and never dropped, because fjall can lose a live
//!   keyspace when the set of keyspaces changes.
//! - Rows are written only by ingestion. The journal, which does not recover reliably from
//!   corruption, and the memtables stay empty.
//! - At startup the store is opened only after [`verify`](verify::verify).
//! - Any error poisons the handle, so the store is reopened. That skips verification: the member
//!   has the data in memory, and its next start verifies the files.

mod merge;
mod verify;
mod writeback;

use std::fs;
use std::io;
use std::ops::Bound;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use fjall::compaction::Leveled;
use fjall::config::{BlockSizePolicy, FilterPolicy, FilterPolicyEntry, PinningPolicy};
use fjall::{
    AbstractTree as _, Database, Keyspace, KeyspaceCreateOptions, PersistMode, Readable, Slice,
    Snapshot,
};
use merge::Merge;
pub(crate) use verify::verify;
use writeback::Writeback;

use crate::error::is_full;
use crate::storage::files::sync_directory;
use crate::storage::values::packed::Kind;
use crate::storage::values::{Values, Writer};

/// The name of the only keyspace.
const STATE: &str = "state";
/// Its directory, which fjall numbers.
const STATE_DIRECTORY: &str = "1";
/// The target size of a table. The default of 64 MiB measured four times the write amplification.
const TABLE_BYTES: u64 = 8 << 20;
/// Table files kept open. fjall's default, 900, exceeds the descriptors that the server sets aside,
/// and two stores are open while a snapshot arrives. A scan has one open per unmerged checkpoint.
const CACHED_FILES_MAX: usize = 56;
/// The tables are only scanned, so large blocks save system calls and cost nothing.
const BLOCK_BYTES: u32 = 64 << 10;
/// With more runs than this in level 0, compaction has fallen behind. A *run* is a sorted sequence
/// of tables, and each checkpoint adds one.
const LEVEL0_MAX: usize = 64;
/// Ingestion waits or fails at this many runs in level 0, since the manifest counts them in a byte.
const LEVEL0_LIMIT: usize = 128;
/// fjall stores a key's length in two bytes without checking it. The server refuses longer keys.
const KEY_BYTES_MAX: usize = 65_535;

/// An open table store. Its methods block, so they must not run on an async thread.
pub(crate) struct Tables {
    directory: PathBuf,
    /// The merge or catch-up in progress. Declared first, so that dropping the store waits for it.
    merge: Option<Merge>,
    state: Keyspace,
    values: Arc<Values>,
    /// Runs background compactions until dropped.
    database: Database,
    /// Asks the holders of views to drop them, because the store cannot close while any exists.
    closing: Arc<AtomicBool>,
}

/// An error from fjall. The handle is unusable afterwards.
#[derive(Debug)]
pub(crate) struct TablesError {
    /// The disk is full.
    pub(crate) full: bool,
    /// fjall's error message.
    pub(crate) what: String,
}

/// Whether the store compacts by itself.
///
/// A compaction that runs out of space leaves its partial output behind until the store is
/// reopened, and reopening starts it again. Pausing is the way out of that cycle.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Compaction {
    Background,
    Paused,
}

/// A key and its new value, or `None` to delete the row.
pub(crate) type Change = (Vec<u8>, Option<Vec<u8>>);

impl Tables {
    /// Opens the store in `directory`, which the caller has verified, or creates an empty one.
    pub(crate) fn open(directory: &Path) -> Result<Self, TablesError> {
        Self::open_with(directory, Compaction::Background)
    }

    pub(crate) fn open_with(directory: &Path, compaction: Compaction) -> Result<Self, TablesError> {
        let values = Values::open(directory).map_err(fjall::Error::from)?;
        Self::open_rows(directory, compaction, Arc::new(values))
    }

    fn open_rows(
        directory: &Path,
        compaction: Compaction,
        values: Arc<Values>,
    ) -> Result<Self, TablesError> {
        // An earlier process or handle may have switched to a new manifest without syncing. Opening
        // deletes the old one, and the caller may trim the log that only the new one covers.
        let keyspace = directory.join("keyspaces").join(STATE_DIRECTORY);
        match sync_directory(&keyspace) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            result => result.map_err(fjall::Error::from)?,
        }
        let database = Database::builder(directory)
            // At most one worker: a second one spins, re-queueing compactions while the first
            // works.
            .worker_threads_unchecked(usize::from(compaction == Compaction::Background))
            // Blocks are read once, at startup or by a compaction, so a larger cache would not
            // help.
            .cache_size(1 << 20)
            .max_cached_files(Some(CACHED_FILES_MAX))
            .open()?;
        let state = database.keyspace(STATE, options)?;
        // fjall syncs the contents of a keyspace's directory, but not the entry in its parent.
        sync_directory(&directory.join("keyspaces")).map_err(fjall::Error::from)?;
        Ok(Self {
            directory: directory.to_owned(),
            merge: None,
            state,
            values,
            database,
            closing: Arc::default(),
        })
    }

    /// Closes and reopens the store, because compaction never resumes after an error. Fails while
    /// any view is open, but asks the holders of views to drop them.
    pub(crate) fn reopen(self, compaction: Compaction) -> Result<Self, TablesError> {
        self.closing.store(true, Ordering::Relaxed);
        let (directory, values) = (self.directory.clone(), Arc::clone(&self.values));
        drop(self);
        Self::open_existing(&directory, compaction, values)
    }

    /// Opens a store that was open before. If its files are gone, an empty one must not replace it:
    /// checkpoints would succeed there, and the log that they lack would be trimmed.
    pub(crate) fn open_existing(
        directory: &Path,
        compaction: Compaction,
        values: Arc<Values>,
    ) -> Result<Self, TablesError> {
        fs::metadata(directory.join("version")).map_err(fjall::Error::from)?;
        Self::open_rows(directory, compaction, values)
    }

    /// The value files, which stay open when the store is reopened.
    pub(crate) const fn values(&self) -> &Arc<Values> {
        &self.values
    }

    /// Atomically and durably writes `changes`, which must be sorted by key. Returns the total size
    /// of their keys and values.
    pub(crate) fn ingest(
        &self,
        changes: impl IntoIterator<Item = Change>,
    ) -> Result<u64, TablesError> {
        self.ingest_with(None, changes)
    }

    /// Like [`ingest`](Self::ingest). With a `writer`, it packs the rows, and first makes all of
    /// that writer's values durable.
    pub(crate) fn ingest_with(
        &self,
        mut writer: Option<Writer>,
        changes: impl IntoIterator<Item = Change>,
    ) -> Result<u64, TablesError> {
        if let Some(merge) = &self.merge
            && self.unmerged() >= LEVEL0_LIMIT
        {
            merge.wait();
        }
        if self.unmerged() >= LEVEL0_LIMIT {
            return Err(TablesError {
                full: false,
                what: "the tables can no longer be compacted".to_owned(),
            });
        }
        let mut ingestion = self.state.start_ingestion()?;
        let mut writeback = Writeback::new(self.state.path());
        let mut bytes = 0;
        for (key, mut value) in changes {
            // fjall would truncate the length, and the next start would load different rows.
            if key.len() > KEY_BYTES_MAX {
                return Err(TablesError {
                    full: false,
                    what: format!("a key of {} bytes does not fit the tables", key.len()),
                });
            }
            match (Kind::of(&key), &mut writer) {
                (Some(kind), Some(writer)) => value = value.map(|row| writer.pack(kind, row)),
                (Some(kind), None) if value.as_ref().is_some_and(|row| kind.can_pack(row)) => {
                    self.values.note_unpacked_row();
                }
                _ => {}
            }
            let row = key.len() + value.as_ref().map_or(0, Vec::len);
            match value {
                Some(value) => ingestion.write(key, value)?,
                None => ingestion.write_tombstone(key)?,
            }
            bytes += row;
            writeback.wrote(row).map_err(fjall::Error::from)?;
        }
        let value_bytes = writer.map_or(Ok(0), Writer::finish);
        let value_bytes = value_bytes.map_err(fjall::Error::from)?;
        ingestion.finish()?;
        Ok(bytes as u64 + value_bytes)
    }

    /// Packs the unpacked rows among about `bytes` of those with keys above `after`. Returns the
    /// last key that it examined, or `None` at the end.
    pub(crate) fn pack_rows(
        &self,
        after: &[u8],
        bytes: usize,
    ) -> Result<Option<Vec<u8>>, TablesError> {
        let (mut changes, mut examined, mut last) = (Vec::new(), 0, None);
        for row in self
            .view()
            .rows_after(Some(after).filter(|it| !it.is_empty()))
        {
            let (key, row) = row?;
            if Kind::of(&key).is_some_and(|kind| kind.can_pack(&row)) {
                changes.push((key.to_vec(), Some(row.to_vec())));
            }
            examined += key.len() + row.len();
            if examined >= bytes {
                last = Some(key.to_vec());
                break;
            }
        }
        if !changes.is_empty() {
            self.ingest_with(Some(Writer::new(&self.values)), changes)?;
        }
        Ok(last)
    }

    /// Rewrites all tables without their overwritten and deleted rows. The old files keep their
    /// space until the store is reopened.
    pub(crate) fn compact(&self) -> Result<(), TablesError> {
        Ok(self.state.major_compact()?)
    }

    /// Starts to rewrite all tables on another thread, while ingestion continues. The old files
    /// keep their space until the store is reopened or merged again.
    pub(crate) fn start_merge(&mut self) -> Result<(), TablesError> {
        let tracker = &self.database.supervisor.snapshot_tracker;
        self.merge_below(tracker.get_seqno_safe_to_gc())
    }

    /// Starts a merge that keeps no overwritten or deleted row at all. No view may be open until it
    /// has ended.
    pub(crate) fn start_purge(&mut self) -> Result<(), TablesError> {
        assert!(!self.has_views(), "a view needs the old rows");
        self.merge_below(u64::MAX)
    }

    fn merge_below(&mut self, gc_below_seqno: u64) -> Result<(), TablesError> {
        let state = self.state.clone();
        // `Keyspace::major_compact` writes tables of 64 MB, whose syncs would hold up the WAL.
        let merge = Merge::start(move || {
            let merged = state.tree.major_compact(TABLE_BYTES, gc_below_seqno);
            Ok(merged.map_err(fjall::Error::from)?)
        });
        self.merge = Some(merge.map_err(fjall::Error::from)?);
        Ok(())
    }

    /// Starts to compact on another thread until level 0 is small again. It ends like a merge.
    ///
    /// fjall takes one step of compaction per ingestion, but a large store needs several.
    pub(crate) fn start_catch_up(&mut self) -> Result<(), TablesError> {
        let state = self.state.clone();
        let tracker = self.database.supervisor.snapshot_tracker.clone();
        let merge = Merge::start(move || {
            while state.tree.l0_run_count() > LEVEL0_MAX / 2 {
                let step = (state.tree).compact(leveled(), tracker.get_seqno_safe_to_gc());
                step.map_err(fjall::Error::from)?;
                // A step does nothing while fjall's own worker has the tables that it needs.
                thread::sleep(Duration::from_millis(1));
            }
            Ok(())
        });
        self.merge = Some(merge.map_err(fjall::Error::from)?);
        Ok(())
    }

    /// Whether fjall's compaction thread has ended with an error. Only reopening restarts it.
    pub(crate) fn is_poisoned(&self) -> bool {
        // The journal is empty, so this writes nothing.
        self.database.persist(PersistMode::Buffer).is_err()
    }

    /// Makes the deletion of replaced tables and manifests durable, which fjall does not.
    pub(crate) fn sync_deletions(&self) -> io::Result<()> {
        sync_directory(&self.state.path().join("tables"))?;
        sync_directory(self.state.path())
    }

    /// Whether a merge was started and its result has not been taken.
    pub(crate) const fn is_merging(&self) -> bool {
        self.merge.is_some()
    }

    /// The result of the merge, once it has ended.
    pub(crate) fn take_merged(&mut self) -> Option<Result<(), TablesError>> {
        self.merge.take_if(|it| it.has_ended()).map(Merge::join)
    }

    /// All rows as they are stored, ascending by key.
    pub(crate) fn rows(&self) -> impl Iterator<Item = Result<(Slice, Slice), TablesError>> {
        self.state
            .iter()
            .map(|row| row.into_inner().map_err(TablesError::from))
    }

    /// A snapshot that later ingestions do not affect. While it is held, the disk space of replaced
    /// rows cannot be freed.
    pub(crate) fn view(&self) -> View {
        View {
            snapshot: self.database.snapshot(),
            state: self.state.clone(),
            values: Arc::clone(&self.values),
            closing: Arc::clone(&self.closing),
        }
    }

    /// Whether any view is open, which prevents reopening the store.
    pub(crate) fn has_views(&self) -> bool {
        Arc::strong_count(&self.closing) > 1
    }

    /// Asks the holders of views to drop them. New views fail too, until that is undone or the
    /// store is reopened.
    pub(crate) fn close_views(&self) {
        self.closing.store(true, Ordering::Relaxed);
    }

    /// Undoes [`close_views`](Self::close_views).
    pub(crate) fn allow_views(&self) {
        self.closing.store(false, Ordering::Relaxed);
    }

    /// Whether level 0 has grown so large that it needs a [catch-up](Self::start_catch_up).
    pub(crate) fn is_compaction_behind(&self) -> bool {
        self.unmerged() > LEVEL0_MAX && !self.is_merging()
    }

    /// The number of runs in level 0, which is about the number of uncompacted checkpoints.
    pub(crate) fn unmerged(&self) -> usize {
        self.state.tree.l0_run_count()
    }

    /// The number of tables in level 0, which have not been compacted yet.
    pub(crate) fn level0(&self) -> usize {
        self.state.l0_table_count()
    }

    /// The disk space that the tables use, without the value files.
    pub(crate) fn bytes(&self) -> u64 {
        self.state.disk_space()
    }

    /// The number of compactions completed since the store was opened.
    pub(crate) fn compactions(&self) -> usize {
        self.database.compactions_completed()
    }
}

/// A snapshot of the table store. Reading it blocks.
pub(crate) struct View {
    snapshot: Snapshot,
    state: Keyspace,
    values: Arc<Values>,
    closing: Arc<AtomicBool>,
}

/// Rows of a [`View`], ascending by key.
pub(crate) type ViewRows = Box<dyn Iterator<Item = Result<(Slice, Slice), TablesError>> + Send>;

impl View {
    /// Whether the store is waiting for this view to be dropped, so that it can reopen.
    pub(crate) fn blocks_reopening(&self) -> bool {
        self.closing.load(Ordering::Relaxed)
    }

    /// The values that its packed rows refer to.
    pub(crate) const fn values(&self) -> &Arc<Values> {
        &self.values
    }

    /// The stored rows with keys above `after`, or all of them.
    pub(crate) fn rows_after(&self, after: Option<&[u8]>) -> ViewRows {
        let rows = match after {
            Some(key) => {
                let range = (Bound::Excluded(key), Bound::Unbounded);
                self.snapshot.range::<&[u8], _>(&self.state, range)
            }
            None => self.snapshot.iter(&self.state),
        };
        Box::new(rows.map(|row| row.into_inner().map_err(TablesError::from)))
    }
}

impl std::fmt::Debug for View {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "View({})", self.snapshot.seqno())
    }
}

impl std::fmt::Debug for Tables {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Tables({})", self.directory.display())
    }
}

impl From<fjall::Error> for TablesError {
    fn from(error: fjall::Error) -> Self {
        // fjall displays its own errors in debug format.
        let cause = io_errors(&error).next();
        Self {
            full: io_errors(&error).any(is_full),
            what: cause.map_or_else(|| error.to_string(), io::Error::to_string),
        }
    }
}

/// The I/O errors in the source chain.
fn io_errors<'a>(
    error: &'a (dyn std::error::Error + 'static),
) -> impl Iterator<Item = &'a io::Error> {
    std::iter::successors(Some(error), |it| it.source()).filter_map(|it| it.downcast_ref())
}

fn leveled() -> Arc<Leveled> {
    Arc::new(Leveled::default().with_table_target_size(TABLE_BYTES))
}

fn options() -> KeyspaceCreateOptions {
    KeyspaceCreateOptions::default()
        .compaction_strategy(leveled())
        // The tables are only scanned, so Bloom filters and pinned blocks would waste memory.
        .filter_policy(FilterPolicy::all(FilterPolicyEntry::None))
        .filter_block_pinning_policy(PinningPolicy::all(false))
        .index_block_pinning_policy(PinningPolicy::all(false))
        .expect_point_read_hits(true)
        .data_block_size_policy(BlockSizePolicy::all(BLOCK_BYTES))
}

#[cfg(test)]
mod tests;
