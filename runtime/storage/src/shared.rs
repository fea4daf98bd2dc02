//! The state that a member's driver and storage workers share, and their messages.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};

use arc_swap::{ArcSwap, ArcSwapOption};
use quorate_core::replica::Input;
use quorate_core::store::v3::View;
use quorate_core::store::{Changes, SliceEvents, Store};
use quorate_core::{Index, LogId, NodeId, Write};
use tracing::{error, info};

use crate::backup_log::BackupLog;
use crate::format_gate::FormatGate;
use crate::history::SliceFiles;
use crate::layout::Layout;
use crate::metrics::{Metrics, gauge};
use crate::snapshot::{Installed, SnapshotSource};
use crate::sync::lock;
use crate::tables::Tables;

const REPAIRING: &str = "do not restart this member until it has repaired that from memory";
const LOST_VALUE: &str = "a snapshot from the leader repairs that; without other members, \
                          restore a backup, or use the v3 API to overwrite or delete the keys \
                          that the log names";
const RESCUE: &str = "this member takes no writes and does not vote until the same files are back; \
                      if they are gone, run `quoratectl snapshot save --allow-stale` against it \
                      before it stops";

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
    /// A lost directory is back, so the work that has waited can continue.
    Resume,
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
    /// Install the received snapshot at this entry, without a change to the log.
    Install(LogId),
    /// Remove the received snapshot at this entry, which is not needed.
    Discard(LogId),
    /// Drop this history here: freeing a large slice would stall the driver.
    Free(Vec<SliceEvents>),
    /// Drop these views here, for the same reason.
    FreeViews(Vec<View>),
    /// Erase what the last checkpoint does not contain, for the purge at this entry.
    Purge(Index),
    /// Free the space of data that neither the store nor its history needs.
    Defragment(Defragmentation),
}

/// An operator's request to free disk space.
#[derive(Clone, Copy, Debug)]
pub struct Defragmentation {
    /// Identifies the request in `Shared::defragmented`.
    pub(crate) number: u64,
    /// The defragmentation begins once a checkpoint includes this log entry.
    pub(crate) applied: Index,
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
    /// The member's metrics.
    pub metrics: Arc<Metrics>,
}

/// What can be corrupt, besides value files and slices, which keep their own records.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Part {
    /// The whole data directory or the log's, which only an operator can put back.
    Directory,
    /// A value that is not in memory either.
    Value,
    Log,
    Tables,
    SmallFile,
}

/// The progress of a rewrite.
#[derive(Debug, Default)]
pub(crate) enum Rewrite {
    #[default]
    Idle,
    Requested,
    Ready(Box<Store>),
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
    /// The number of writes to the WAL, which shows outgoing snapshots whether the member is idle.
    pub(crate) log_writes: Arc<AtomicU64>,
    /// Whether the WAL thread has yet to do its part of the scrub's current pass.
    pub(crate) is_log_scrub_due: AtomicBool,
    corrupt: Mutex<BTreeMap<Part, String>>,
    rewrite: Mutex<Rewrite>,
    /// Why the checkpoint thread's last attempt at a purge failed, until one succeeds.
    pub purge_error: ArcSwapOption<String>,
    /// The number of the last defragmentation that has ended, and its result.
    pub defragmented: ArcSwap<(u64, Result<(), String>)>,
    defragmentations: AtomicU64,
    pub(crate) links: Links,
}

impl Shared {
    /// Creates the shared state of a member that has recovered `tables`. The backup log takes at
    /// most `backup_log_bytes`.
    #[must_use]
    pub fn new(
        layout: Layout,
        tables: &Tables,
        cluster_id: u64,
        backup_log_bytes: u64,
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
            log_writes: Arc::default(),
            is_log_scrub_due: AtomicBool::new(false),
            corrupt: Mutex::default(),
            rewrite: Mutex::default(),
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
            },
        )));
        number
    }

    /// The driver calls this as soon as the replica emits a checkpoint of `store`.
    pub fn before_checkpoint(&self, store: &Store) {
        self.row_bytes.store(store.row_bytes(), Ordering::Relaxed);
        let mut rewrite = self.rewrite();
        // The rows of a store with a lost slice would not load. The rewrite waits until it closes.
        if !matches!(*rewrite, Rewrite::Idle) && store.lost_slice().is_none() {
            // The copy shares the keys and values.
            *rewrite = Rewrite::Ready(Box::new(store.clone()));
        }
    }

    /// Describes corruption that has not been repaired yet, if any is known.
    pub fn corruption(&self) -> Option<String> {
        let found = lock(&self.corrupt).values().next().cloned();
        let has_corrupt_files = self.metrics().files.corrupt_files.get() > 0;
        found.or_else(|| has_corrupt_files.then(|| format!("a value file is corrupt; {REPAIRING}")))
    }

    pub(crate) fn is_corrupt(&self, part: Part) -> bool {
        lock(&self.corrupt).contains_key(&part)
    }

    pub(crate) fn note_corruption(&self, part: Part, what: &dyn fmt::Display) {
        let advice = if part == Part::Directory {
            RESCUE
        } else if self.layout.disk().is_lost() {
            // That explains it. The scrub looks again if the directory returns.
            return;
        } else if part == Part::Value {
            LOST_VALUE
        } else {
            REPAIRING
        };
        if lock(&self.corrupt)
            .insert(part, format!("{what}; {advice}"))
            .is_none()
        {
            error!(%what, "found corrupt or missing files: {advice}");
            self.metrics().files.corruptions.inc();
        }
        self.publish_corruption();
    }

    pub(crate) fn note_repair(&self, part: Part) {
        if lock(&self.corrupt).remove(&part).is_some() {
            match part {
                Part::Value => info!("no value is lost any more; check the disk"),
                Part::Directory | Part::Log | Part::Tables | Part::SmallFile => info!(
                    ?part,
                    "rewrote the corrupt files from memory; check the disk"
                ),
            }
            self.metrics().files.repairs.inc();
        }
        self.publish_corruption();
    }

    pub(crate) fn note_directory_returned(&self) {
        lock(&self.corrupt).remove(&Part::Directory);
        info!("the same files are back; this member takes writes and votes again");
        self.publish_corruption();
    }

    pub(crate) fn publish_corruption(&self) {
        let (parts, metrics) = (lock(&self.corrupt), &self.metrics().files);
        let (value_files, found) = self.history.values.load().report_corruption();
        metrics.corrupt_files.set(gauge(parts.len() + value_files));
        metrics.corruptions.inc_by(found);
    }

    pub(crate) fn rewrite(&self) -> MutexGuard<'_, Rewrite> {
        lock(&self.rewrite)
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
