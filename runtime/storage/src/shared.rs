//! The state that a member's driver (its event loop) and storage workers share, and their messages.
//!
//! A *checkpoint* saves the applied state in the *tables*, and past events in history files called
//! *slices*. A *purge* erases history from the disk, on an operator's request.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use arc_swap::{ArcSwap, ArcSwapOption};
use quorate_core::replica::Input;
use quorate_core::store::v3::View;
use quorate_core::store::{Changes, SliceEvents, Store};
use quorate_core::{Index, LogId, NodeId, V2Index, Write};

use crate::backup_log::BackupLog;
use crate::format_gate::FormatGate;
use crate::history::SliceFiles;
use crate::layout::Layout;
use crate::metrics::Metrics;
use crate::snapshot::{Installed, SharedLookup, SnapshotSource};
use crate::tables::Tables;

/// A request to the WAL thread.
#[derive(Debug)]
pub enum LogMail {
    /// Make this write durable.
    Write(Write),
    /// Entries below this index are no longer needed.
    Trim(Index),
    /// See [`Wal::purge`](quorate_core::wal::Wal::purge).
    Purge {
        /// The last entry to delete.
        index: Index,
        /// The entries below this one are no longer needed.
        below: Index,
    },
    /// A checkpoint failed because the disk is full.
    CheckpointOutOfSpace,
    /// A checkpoint has succeeded since then.
    CheckpointSucceeded,
}

/// A request to the checkpoint thread.
#[derive(Debug)]
pub enum CheckpointMail {
    /// Write these changes to the tables.
    Write(Box<Changes>),
    /// Keep the last checkpoint's files readable, to send it to the given member as a snapshot.
    PinSnapshot(NodeId),
    /// Switch to the tables of an installed snapshot.
    Replace(Box<Installed>),
    /// Remove the received snapshot at this entry, which is not needed.
    Discard(LogId),
    /// Drop this history here: freeing a large slice would stall the driver.
    Free(Vec<SliceEvents>),
    /// Drop these views here, for the same reason.
    FreeViews(Vec<View>),
    /// Erase what the last checkpoint does not contain, for the purge at this entry.
    Purge(Index),
    /// Free as much disk space as possible.
    Defragment(Defragmentation),
}

/// An operator's request to free disk space.
#[derive(Clone, Copy, Debug)]
pub struct Defragmentation {
    /// Identifies the request in `Shared::defragmented`.
    pub(crate) number: u64,
    /// The defragmentation begins once a checkpoint includes this log entry.
    pub(crate) applied: Index,
    /// The history through this v2 index has been compacted, and is to be deleted.
    pub(crate) compacted: V2Index,
}

/// A message from a worker.
#[derive(Debug)]
#[expect(clippy::large_enum_variant, reason = "most reports are inputs")]
pub enum Report {
    /// For the replica.
    Input(Input),
    /// For the driver: the checkpoint pinned for sending to a member, or why that failed.
    SnapshotPinned(NodeId, Result<Arc<SnapshotSource>, String>),
    /// For the WAL thread.
    Log(LogMail),
    /// For the checkpoint thread.
    Checkpoint(CheckpointMail),
}

/// How the workers reach the rest of the member.
pub struct Links {
    /// Delivers a message. It must not block.
    pub send: Box<dyn Fn(Report) + Send + Sync>,
    /// Reads values from the store in memory, from any thread. A garbage collection of the value
    /// files needs it to run on its own thread. Without it, as in the simulator, the caller steps
    /// the collection.
    pub lookup: Option<Arc<SharedLookup>>,
    /// The member's metrics.
    pub metrics: Arc<Metrics>,
}

/// The state that any thread of a member can use.
pub struct Shared {
    /// The data directory.
    pub layout: Layout,
    /// The directory format that writes need. The driver raises it before it queues them.
    pub format_gate: FormatGate,
    /// The log that is retained for a continuous backup.
    pub backup_log: BackupLog,
    /// The history on disk.
    pub history: Arc<SliceFiles>,
    /// Whether the disk is full. Set by the WAL thread.
    pub is_full: AtomicBool,
    /// The size of the current rows, as of the last checkpoint that the driver started.
    pub row_bytes: AtomicU64,
    /// Why the checkpoint thread's last attempt at a purge failed, until one succeeds.
    pub purge_error: ArcSwapOption<String>,
    /// The number of the last defragmentation that has ended, and its result.
    pub defragmented: ArcSwap<(u64, Result<(), String>)>,
    defragmentations: AtomicU64,
    pub(crate) links: Links,
}

impl Shared {
    /// Creates the shared state of a member that has recovered `tables`. The backup log takes at
    /// most `backup_log_bytes`, by default 1 GiB.
    #[must_use]
    pub fn new(
        layout: Layout,
        tables: &Tables,
        cluster_id: u64,
        backup_log_bytes: Option<u64>,
        links: Links,
    ) -> Self {
        let directory = layout.backup_log();
        Self {
            format_gate: FormatGate::new(layout.clone()),
            backup_log: BackupLog::open(directory, cluster_id, backup_log_bytes, layout.disk()),
            history: Arc::new(SliceFiles::new(
                layout.history(),
                Arc::clone(tables.values()),
            )),
            is_full: AtomicBool::new(false),
            row_bytes: AtomicU64::new(0),
            purge_error: ArcSwapOption::empty(),
            defragmented: ArcSwap::from_pointee((0, Ok(()))),
            defragmentations: AtomicU64::new(0),
            links,
            layout,
        }
    }

    /// Requests a defragmentation of the files of `store`, and returns its number. The driver calls
    /// this, and then passes [`Input::CheckpointNow`] to the replica.
    pub fn defragment(&self, store: &Store) -> u64 {
        let number = self.defragmentations.fetch_add(1, Ordering::Relaxed) + 1;
        self.send(Report::Checkpoint(CheckpointMail::Defragment(
            Defragmentation {
                number,
                applied: store.applied().index,
                compacted: store.compacted_index(),
            },
        )));
        number
    }

    pub(crate) fn send(&self, report: Report) {
        (self.links.send)(report);
    }

    pub(crate) fn notify(&self, input: Input) {
        self.send(Report::Input(input));
    }

    pub(crate) fn metrics(&self) -> &Metrics {
        &self.links.metrics
    }
}

impl fmt::Debug for Shared {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Shared({})", self.layout.path().display())
    }
}

impl fmt::Debug for Links {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Links")
    }
}
