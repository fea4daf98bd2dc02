//! The table store, implemented with the LSM tree library fjall. Each checkpoint is one ingestion.
//!
//! Invariants:
//! - There is one keyspace, created at formatting and never dropped, because fjall can lose a live
//!   keyspace when the set of keyspaces changes.
//! - Rows are written only by ingestion. The journal, which does not recover reliably from
//!   corruption, and the memtables stay empty.
//! - At startup the store is opened only after [`verify`](verify::verify).
//! - Any error poisons the handle, so the store is reopened. That checks only the list of
//!   [`files`], and leaves their contents to the scrub.

mod merge;
mod replace;
mod stray;
mod verify;
mod writeback;

use std::io;
use std::ops::Bound;
use std::path::Path;
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use fjall::compaction::Leveled;
use fjall::config::{BlockSizePolicy, FilterPolicy, FilterPolicyEntry, PinningPolicy};
use fjall::{
    AbstractTree as _, Database, Keyspace, KeyspaceCreateOptions, PersistMode, Readable, Snapshot,
};
use merge::Merge;
pub(super) use replace::replace;
pub(super) use verify::{files, verify};
use writeback::Writeback;

use super::{Os, timed};
use crate::disk::{FileSystem as _, unless_missing};
use crate::error::is_full;
use crate::rows::{
    Bytes, Changes, Compaction, MergeKind, RowIterator, RowView, Rows, Stats, TablesError,
    UNMERGED_MAX,
};

const STATE: &str = "state";
/// The directory of the only keyspace, which fjall numbers.
const STATE_DIRECTORY: &str = "1";
/// The target size of a table. The default of 64 MiB measured four times the write amplification.
const TABLE_BYTES: u64 = 8 << 20;
/// Table files kept open. fjall's default, 900, exceeds the descriptors that the server sets aside,
/// and two stores are open while a snapshot arrives. A scan has one open per unmerged checkpoint.
const CACHED_FILES_MAX: usize = 56;
/// The tables are only scanned, so large blocks save system calls and cost nothing.
const BLOCK_BYTES: u32 = 64 << 10;
/// Ingestion waits or fails at this many runs in level 0, since the manifest counts them in a byte.
/// A *run* is a sorted sequence of tables, and each checkpoint adds one.
const LEVEL0_LIMIT: usize = 128;
/// fjall stores a key's length in two bytes without checking it. The server refuses longer keys.
const KEY_BYTES_MAX: usize = 65_535;

pub(super) struct Fjall {
    /// The merge or catch-up in progress. Declared first, so that dropping the store waits for it.
    merge: Option<Merge>,
    state: Keyspace,
    /// Runs background compactions until dropped.
    database: Database,
}

impl Fjall {
    pub(super) fn open(directory: &Path, compaction: Compaction) -> Result<Self, TablesError> {
        // An earlier process or handle may have switched to a new manifest without syncing. Sync it
        // now: opening deletes the old manifest, and the caller may then trim WAL entries whose
        // changes only the new one has. A power loss must not undo the switch.
        let keyspace = directory.join("keyspaces").join(STATE_DIRECTORY);
        unless_missing(Os.sync_directory(&keyspace))?;
        stray::set_aside(directory)?;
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
        Os.sync_directory(&directory.join("keyspaces"))?;
        Ok(Self {
            merge: None,
            state,
            database,
        })
    }

    fn runs(&self) -> usize {
        self.state.tree.l0_run_count()
    }
}

impl Rows for Fjall {
    fn ingest(&self, changes: &mut Changes<'_>) -> Result<(), TablesError> {
        if let Some(merge) = &self.merge
            && self.runs() >= LEVEL0_LIMIT
        {
            merge.wait();
        }
        if self.runs() >= LEVEL0_LIMIT {
            return Err(io::Error::other("the tables can no longer be compacted").into());
        }
        let mut ingestion = timed(|| self.state.start_ingestion())?;
        let mut writeback = Writeback::new(self.state.path());
        for change in changes {
            let (key, value) = change?;
            // fjall would truncate the length, and the next start would load different rows.
            if key.len() > KEY_BYTES_MAX {
                let what = format!("a key of {} bytes does not fit the tables", key.len());
                return Err(io::Error::other(what).into());
            }
            let bytes = key.len() + value.as_ref().map_or(0, Vec::len);
            timed(|| {
                match value {
                    Some(value) => ingestion.write(key, value)?,
                    None => ingestion.write_tombstone(key)?,
                }
                writeback.wrote(bytes).map_err(TablesError::from)
            })?;
        }
        Ok(timed(|| ingestion.finish())?)
    }

    fn view(&self) -> Box<dyn RowView> {
        Box::new(View {
            snapshot: self.database.snapshot(),
            state: self.state.clone(),
        })
    }

    fn compact(&self) -> Result<(), TablesError> {
        Ok(self.state.major_compact()?)
    }

    fn start_merge(&mut self, kind: MergeKind) -> Result<(), TablesError> {
        let state = self.state.clone();
        let tracker = self.database.supervisor.snapshot_tracker.clone();
        // Overwritten rows below this sequence number are dropped. A purge drops them all, and has
        // no open views. Other merges keep those that a view may still read.
        let gc_below_seqno = match kind {
            MergeKind::Purge => u64::MAX,
            MergeKind::Full | MergeKind::CatchUp => tracker.get_seqno_safe_to_gc(),
        };
        self.merge = Some(Merge::start(move || {
            let tree = &state.tree;
            if kind != MergeKind::CatchUp {
                // `Keyspace::major_compact` writes tables of 64 MB, whose syncs would hold up the
                // WAL.
                let merged = tree.major_compact(TABLE_BYTES, gc_below_seqno);
                return Ok(merged.map_err(fjall::Error::from)?);
            }
            // fjall runs one compaction per ingestion, but a large store needs several.
            while tree.l0_run_count() > UNMERGED_MAX / 2 {
                let step = tree.compact(leveled(), tracker.get_seqno_safe_to_gc());
                step.map_err(fjall::Error::from)?;
                // A compaction does nothing while fjall's own worker has the tables that it needs.
                thread::sleep(Duration::from_millis(1));
            }
            Ok(())
        })?);
        Ok(())
    }

    fn take_merged(&mut self) -> Option<Result<(), TablesError>> {
        self.merge.take_if(|it| it.has_ended()).map(Merge::join)
    }

    fn sync_deletions(&self) -> io::Result<()> {
        Os.sync_directory(&self.state.path().join("tables"))?;
        Os.sync_directory(self.state.path())
    }

    fn is_poisoned(&self) -> bool {
        // `persist` fails if the database is poisoned. The journal is empty, so it writes nothing.
        self.database.persist(PersistMode::Buffer).is_err()
    }

    fn is_rolled_back(&self) -> bool {
        // fjall switches manifests on disk before it does in memory, so memory is read first.
        let used = self.state.tree.current_version().id();
        verify::manifest_number(self.state.path()).is_some_and(|stored| stored < used)
    }

    fn stats(&self) -> Stats {
        Stats {
            bytes: self.state.disk_space(),
            unmerged: self.runs(),
            level0: self.state.l0_table_count(),
            compactions: self.database.compactions_completed(),
            is_merging: self.merge.is_some(),
        }
    }
}

struct View {
    snapshot: Snapshot,
    state: Keyspace,
}

impl RowView for View {
    fn rows_after(&self, after: Option<&[u8]>) -> RowIterator {
        let start = after.map_or(Bound::Unbounded, Bound::Excluded);
        let range = (start, Bound::Unbounded);
        let rows = self.snapshot.range::<&[u8], _>(&self.state, range);
        Box::new(rows.map(|row| {
            let (key, row) = row.into_inner()?;
            Ok((Bytes::Block(key), Bytes::Block(row)))
        }))
    }
}

impl From<fjall::Error> for TablesError {
    fn from(error: fjall::Error) -> Self {
        // fjall displays its own errors in debug format.
        let cause = io_errors(&error).next();
        Self {
            full: io_errors(&error).any(is_full),
            is_corrupt: cause.is_none() && matches!(error, fjall::Error::Storage(_)),
            what: cause.map_or_else(|| error.to_string(), io::Error::to_string),
        }
    }
}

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
