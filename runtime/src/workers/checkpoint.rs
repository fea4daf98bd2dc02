//! The thread that writes checkpoints to the table store.
//!
//! A checkpoint saves the store's changed rows and its newly closed history files (*slices*), so
//! that the WAL can be trimmed. This thread also pins checkpoints for sending as snapshots, frees
//! disk space, and starts *merges* (full compactions of the tables).

mod purge;
mod values;

use std::fs;
use std::mem;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc;
use std::time::{Duration, Instant};

use quorate_core::replica::Input;
use quorate_core::store::v3::View;
use quorate_core::store::{Changes, SliceEvents};
use quorate_core::wal::WalError;
use quorate_core::{Index, LogId, NodeId};
use tracing::{debug, error, info, warn};

use crate::error::Fatal;
use crate::mailbox::inbox::Inbox;
use crate::mailbox::{Mail, Shared};
use crate::metrics::gauge;
use crate::snapshot::{Incoming, Installed};
use crate::storage::files::{Directory, DiskSpace};
use crate::storage::history;
use crate::storage::snapshot_source::{LiveValues, SnapshotSource, Summary};
use crate::storage::tables::{Compaction, Tables, TablesError};
use crate::storage::values::Writer;
use crate::util::background;
use crate::workers::reclaim::SpaceManager;
use crate::workers::wal::LogMail;
use purge::Purge;
use values::Maintenance;

/// How long a snapshot transfer waits for the driver before it reads values from disk instead.
const LIVE_VALUES_TIMEOUT: Duration = Duration::from_secs(1);

/// A request to the checkpoint thread.
#[derive(Debug)]
pub(crate) enum CheckpointMail {
    /// Write these changes to the tables.
    Write(Box<Changes>),
    /// Pin the last checkpoint, to send it to this member.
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
}

/// Owns the table store.
pub(crate) struct Checkpointer {
    /// Declared before the tables, because a collection may keep them open.
    maintenance: Maintenance,
    /// `None` after reopening failed. It is retried when the tables are next needed.
    tables: Option<Tables>,
    directory: PathBuf,
    /// Describes the checkpoint that is in the tables.
    summary: Summary,
    history: Directory,
    space: DiskSpace,
    incoming: Arc<Incoming>,
    inbox: Arc<Inbox<CheckpointMail>>,
    log: Arc<Inbox<LogMail>>,
    driver: Arc<Shared>,
    /// The WAL thread has been notified that a checkpoint lacks disk space.
    is_out_of_space: bool,
    reclaimer: SpaceManager,
    compaction: Compaction,
    /// The number of merges so far.
    merges: usize,
    /// Whether the files that the last merge replaced are still on disk.
    has_merged_files: bool,
    purge: Option<Purge>,
    /// The members whose snapshots have yet to be pinned.
    pending_pins: Vec<NodeId>,
}

/// Why a checkpoint failed.
#[derive(Debug)]
struct Failure {
    full: bool,
    what: String,
}

impl Checkpointer {
    pub(crate) fn new(
        tables: Tables,
        directory: PathBuf,
        summary: Summary,
        history: Directory,
        space: DiskSpace,
        incoming: Arc<Incoming>,
        inbox: Arc<Inbox<CheckpointMail>>,
        log: Arc<Inbox<LogMail>>,
        driver: Arc<Shared>,
        mut reclaimer: SpaceManager,
    ) -> Self {
        reclaimer.adopt(summary.slices());
        Self {
            maintenance: Maintenance::default(),
            tables: Some(tables),
            directory,
            summary,
            history,
            space,
            incoming,
            inbox,
            log,
            driver,
            is_out_of_space: false,
            reclaimer,
            compaction: Compaction::Background,
            merges: 0,
            has_merged_files: false,
            purge: None,
            pending_pins: Vec::new(),
        }
    }

    /// Runs until the inbox is closed and drained. No failure here is fatal, because the WAL still
    /// holds the changes.
    pub(crate) fn run(mut self) -> Result<(), Fatal> {
        // Requests go first, but checkpoints must keep up with them.
        background::lower_priority(5);
        self.publish_table_metrics();
        let mut batch = Vec::new();
        while self
            .inbox
            .receive(&mut batch, Some(Instant::now() + self.check_interval()))
        {
            for mail in batch.drain(..) {
                match mail {
                    CheckpointMail::Write(changes) => self.checkpoint(*changes),
                    CheckpointMail::PinSnapshot(to) => {
                        self.pending_pins.push(to);
                        self.pin_pending_snapshots();
                    }
                    CheckpointMail::Purge(index) => self.begin_purge(index),
                    CheckpointMail::Replace(installed) => self.replace(*installed),
                    CheckpointMail::Discard(last) => self.incoming.discard(last),
                    CheckpointMail::Free(garbage) => drop(garbage),
                    CheckpointMail::FreeViews(views) => drop(views),
                }
            }
            self.flush_backup_log(false);
            self.advance_purge();
            self.pin_pending_snapshots();
            self.reclaim();
            self.maintain_values();
        }
        Ok(())
    }

    fn pin_pending_snapshots(&mut self) {
        if !self.purge_needs_tables() {
            for to in mem::take(&mut self.pending_pins) {
                let source = self.pin_snapshot();
                let _ = self.driver.inbox.send(Mail::SnapshotPinned { to, source });
            }
        }
    }

    fn flush_backup_log(&self, should_sync: bool) {
        let is_full = self.driver.space.is_full.load(Ordering::Relaxed);
        let is_low_on_space = is_full || self.reclaimer.policy.is_under_pressure();
        self.driver.backup_log.flush(is_low_on_space, should_sync);
    }

    /// Frees disk space if it is low: first history, then the dead rows in the tables.
    fn reclaim(&mut self) {
        self.reclaimer.make_room(self.summary.slices(), None);
        if self.purge_needs_tables() {
            return;
        }
        self.finish_merge();
        if let Some(tables) = self.tables.as_ref().filter(|it| !it.is_merging()) {
            self.reclaimer.observe_tables(tables.unmerged());
        }
        self.reclaim_tables();
        if let Some(tables) = &mut self.tables
            && self.compaction == Compaction::Paused
            && !tables.is_merging()
            && self.reclaimer.should_merge(tables.unmerged())
            && let Err(error) = tables.start_merge()
        {
            warn!(what = error.what, "cannot start merging the tables");
            self.reclaimer.merges.on_failure();
        }
    }

    fn finish_merge(&mut self) {
        let Some(merged) = self.tables.as_mut().and_then(Tables::take_merged) else {
            return;
        };
        // Background compaction deletes the replaced files itself, but not those of a failed merge.
        self.has_merged_files = self.compaction == Compaction::Paused || merged.is_err();
        if let Err(error) = merged {
            warn!(what = error.what, "cannot merge the tables");
            self.reclaimer.merges.on_failure();
        }
        self.merges += 1;
        self.publish_table_metrics();
    }

    /// Pauses or resumes compaction, deletes the files that a merge replaced, and rewrites the
    /// tables if space is low. Each of these reopens the tables.
    fn reclaim_tables(&mut self) {
        // Reopening would abort the snapshots being sent, or wait for a merge.
        let is_idle = |tables: &&Tables| !tables.has_views() && !tables.is_merging();
        let Some(tables) = self.tables.as_ref().filter(is_idle) else {
            return;
        };
        let is_paused = self.compaction == Compaction::Paused;
        let compaction = match self.reclaimer.policy.pauses_compaction(is_paused)
            || self.reclaimer.merges.is_deferring()
        {
            true => Compaction::Paused,
            false => Compaction::Background,
        };
        // Without compaction, a large level 0 would soon make checkpoints fail.
        let is_allowed = compaction == Compaction::Background || !tables.is_compaction_behind();
        if compaction != self.compaction && is_allowed {
            self.compaction = compaction;
            self.reopen_uncounted();
        } else if self.has_merged_files {
            self.reopen_uncounted();
        }
        if !self.reclaimer.should_rewrite(&self.directory) {
            return;
        }
        // Reopen first, or the compaction would keep the rows that an earlier view could see.
        self.reopen();
        match self.tables().and_then(|tables| tables.compact()) {
            Ok(()) => info!("compacted the tables to free disk space"),
            Err(error) => warn!(what = error.what, "cannot compact the tables"),
        }
        self.reopen();
        self.publish_table_metrics();
    }

    fn checkpoint(&mut self, changes: Changes) {
        // Sync the backup log first: after the checkpoint, a restart would not apply these entries
        // again.
        self.flush_backup_log(true);
        let input = match self.write(&changes) {
            Ok(()) => {
                self.summary = Summary::from(&changes);
                self.reclaimer.policy.on_checkpoint();
                self.reclaimer.collections.on_change();
                if self.is_out_of_space {
                    // Compact while the reserve is still released.
                    self.reclaim();
                }
                self.clear_out_of_space();
                Input::Checkpointed {
                    applied: changes.applied,
                }
            }
            Err(failure) => {
                self.handle_failure(&failure);
                Input::CheckpointFailed { changes }
            }
        };
        let _ = self.driver.inbox.send(Mail::Input(input));
    }

    /// Pins the last checkpoint as the source of a snapshot.
    fn pin_snapshot(&mut self) -> Result<SnapshotSource, String> {
        if self.summary.last() == LogId::ZERO {
            return Err("there is no checkpoint yet".to_owned());
        }
        let view = self.tables().map_err(|error| error.what)?.view();
        let source = SnapshotSource::open(&self.summary, view, &self.history)?;
        Ok(source.with_live_values(self.live_values()))
    }

    fn live_values(&self) -> LiveValues {
        let inbox = Arc::downgrade(&self.driver.inbox);
        LiveValues(Box::new(move |keys| {
            let (reply, response) = mpsc::channel();
            let read = Mail::Inspect(Box::new(move |replica, _| {
                let values = keys.iter().map(|key| replica.store().value_of_row(key));
                let _ = reply.send(values.collect());
            }));
            inbox.upgrade()?.send(read).ok()?;
            response.recv_timeout(LIVE_VALUES_TIMEOUT).ok()
        }))
    }

    /// The tables, which are opened again if an earlier reopening failed.
    fn tables(&mut self) -> Result<&mut Tables, TablesError> {
        let tables = match self.tables.take() {
            Some(tables) => tables,
            None => {
                let values = self.driver.v3.history.values.load_full();
                Tables::open_existing(&self.directory, self.compaction, values)?
            }
        };
        Ok(self.tables.insert(tables))
    }

    /// Switches to a snapshot's tables and removes the previous ones.
    fn replace(&mut self, installed: Installed) {
        let Installed {
            tables,
            directory,
            summary,
            superseded,
        } = installed;
        self.maintenance = Maintenance::default();
        (self.driver.v3.history.values).store(Arc::clone(tables.values()));
        // Closes the previous tables.
        self.tables = Some(tables);
        self.directory = directory;
        self.compaction = Compaction::Background;
        self.reclaimer.adopt(summary.slices());
        self.summary = summary;
        self.clear_out_of_space();
        self.publish_table_metrics();
        if let Err(error) = fs::remove_dir_all(&superseded) {
            // The next start removes them.
            warn!(path = %superseded.display(), %error, "cannot remove old tables; will retry");
        }
    }

    /// Writes a checkpoint in a crash-safe order: first the new slices and values, durably; then,
    /// atomically, the rows that refer to them; and only then removes the slices that are no longer
    /// listed.
    fn write(&mut self, changes: &Changes) -> Result<(), Failure> {
        let begun = Instant::now();
        self.reclaimer
            .make_room(self.summary.slices(), Some(changes));
        self.space.check_for_checkpoint().map_err(|error| Failure {
            full: true,
            what: error.to_string(),
        })?;
        let driver = Arc::clone(&self.driver);
        driver.format_gate.ensure().map_err(|error| Failure {
            full: error.is_full(),
            what: error.to_string(),
        })?;
        let metrics = &driver.metrics.checkpoint;
        let values = driver.v3.history.values.load_full();
        let mut writer = (driver.format_gate.allows_value_files()).then(|| Writer::new(&values));
        for closed in &changes.closed {
            if self.reclaimer.policy.is_evicted(&closed.info) {
                continue;
            }
            metrics
                .slice_bytes
                .inc_by(history::write(&self.history, closed, writer.as_mut())?);
        }
        // The handle stays in `self` after an error, so that `handle_failure` can close it before
        // reopening.
        let tables = self.tables()?;
        let bytes = tables.ingest_with(writer, changes.encode())?;
        let is_behind = tables.is_compaction_behind();
        history::remove_others(&mut self.history, &changes.slices);

        let took = begun.elapsed();
        metrics.count(bytes, took);
        debug!(applied = %changes.applied, bytes, ?took, "checkpoint");
        self.publish_table_metrics();
        if is_behind {
            self.catch_up();
        }
        Ok(())
    }

    /// Compacts the checkpoints that have accumulated in the tables, while further ones continue.
    fn catch_up(&mut self) {
        if self.tables.as_ref().is_some_and(Tables::is_poisoned) {
            warn!("table compaction failed; reopening the tables");
            self.reopen();
        }
        if let Err(error) = self.tables().and_then(Tables::start_catch_up) {
            warn!(what = error.what, "cannot start compacting the tables");
        }
    }

    /// Updates the metrics for the tables' size and compaction.
    fn publish_table_metrics(&mut self) {
        if let Some(tables) = &self.tables {
            let metrics = &self.driver.metrics.checkpoint;
            self.reclaimer.table_bytes = tables.bytes();
            let (value_bytes, _) = tables.values().usage();
            (metrics.table_bytes).set(gauge(self.reclaimer.table_bytes + value_bytes));
            metrics.level0.set(gauge(tables.level0()));
            metrics
                .compactions
                .set(gauge(tables.compactions() + self.merges));
        }
    }

    /// Handles a failed checkpoint. Reopens the tables, because compaction never resumes after an
    /// error.
    fn handle_failure(&mut self, failure: &Failure) {
        error!(
            what = failure.what,
            "checkpoint failed; its changes remain in the WAL and it will be retried"
        );
        self.driver.metrics.checkpoint.failed.inc();
        if failure.full {
            self.is_out_of_space = true;
            self.compaction = Compaction::Paused;
            let _ = self.log.send(LogMail::CheckpointOutOfSpace);
        }
        self.reopen();
    }

    /// Notifies the WAL thread that checkpoints no longer lack disk space.
    fn clear_out_of_space(&mut self) {
        if mem::take(&mut self.is_out_of_space) {
            let _ = self.log.send(LogMail::CheckpointSucceeded);
        }
    }

    fn reopen(&mut self) {
        self.driver.metrics.checkpoint.reopened.inc();
        self.reopen_uncounted();
    }

    /// Reopens the tables without counting that as a fault.
    fn reopen_uncounted(&mut self) {
        self.has_merged_files = false;
        if self.tables.as_ref().is_some_and(Tables::has_views) {
            self.maintenance.cancel();
            self.reclaimer.collections.on_change();
        }
        let Some(tables) = self.tables.take() else {
            return;
        };
        match tables.reopen(self.compaction) {
            Ok(tables) => self.tables = Some(tables),
            Err(error) => error!(what = error.what, "cannot reopen the tables"),
        }
    }
}

impl From<TablesError> for Failure {
    fn from(error: TablesError) -> Self {
        Self {
            full: error.full,
            what: error.what,
        }
    }
}

impl From<WalError> for Failure {
    fn from(error: WalError) -> Self {
        Self {
            full: error == WalError::Full,
            what: error.to_string(),
        }
    }
}
