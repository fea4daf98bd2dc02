//! Writes checkpoints to the tables.
//!
//! This worker also pins checkpoints for snapshots, frees disk space, and starts merges.

mod install;
mod invariants;
mod progress;
mod purge;
mod rewrite;
#[cfg(test)]
mod tests;
mod values;

use std::collections::HashSet;
use std::fmt;
use std::io;
use std::mem;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use quorate_core::replica::Input;
use quorate_core::store::{Changes, OlderViews, Record, Store};
use quorate_core::{Instant, LogId, NodeId};
use tracing::{debug, error, info};

use super::Policies;
use super::reclaim::SpaceManager;
use super::scrub::Scrubber;
use crate::files::Directory;
use crate::history;
use crate::metrics::gauge;
use crate::rows::{Compaction, MergeKind, TablesError};
use crate::shared::{CheckpointMail, Defragmentation, LogMail, Report, Shared};
use crate::snapshot::source::Pins;
use crate::snapshot::{Incoming, SnapshotSource, Summary};
use crate::tables::Tables;
use crate::values::ValueId;
use crate::values::Writer;
use progress::Progress;
use purge::Purge;
use values::Maintenance;

/// Owns the table store.
pub struct Checkpointer {
    /// Declared first so that it is dropped first: a garbage collection keeps the tables open.
    maintenance: Maintenance,
    /// `None` after reopening failed. It is retried when the tables are next needed.
    tables: Option<Tables>,
    directory: PathBuf,
    summary: Summary,
    history: Directory,
    /// Whether the tables may have events that the store has lost: see [`Store::lost_slice`].
    has_lost_events: bool,
    /// Set by an outgoing snapshot that cannot be read, until the replica is notified.
    is_snapshot_unreadable: Arc<AtomicBool>,
    incoming: Arc<Incoming>,
    shared: Arc<Shared>,
    pins: Pins,
    /// The views of the store from before the last checkpoint.
    older_views: OlderViews,
    /// The snapshot to install for a repair, and when to try that next.
    pending_install: Option<(LogId, Instant)>,
    scrubber: Scrubber,
    /// Whether the checkpoint has a value of which there is no intact copy on disk.
    lacks_values: bool,
    /// The values whose keys were last logged as lost.
    logged_lost_values: HashSet<ValueId>,
    /// No rewrite is requested before this time.
    next_rewrite: Instant,
    /// The WAL thread has been notified that a checkpoint lacks disk space.
    is_out_of_space: bool,
    reclaimer: SpaceManager,
    compaction: Compaction,
    merges: usize,
    /// Whether the files that the last merge replaced are still on disk.
    has_merged_files: bool,
    purge: Option<Purge>,
    /// The latest request for a defragmentation, until it begins.
    defragmentation: Option<Defragmentation>,
    pending_pins: Vec<NodeId>,
    /// While the data directory is lost, the mail that waits for its return. The member has
    /// withdrawn, so no more of that arrives.
    deferred: Option<Vec<CheckpointMail>>,
}

impl Checkpointer {
    pub(super) fn new(
        tables: Tables,
        directory: PathBuf,
        store: &Store,
        shared: &Arc<Shared>,
        incoming: &Arc<Incoming>,
        policies: Policies,
    ) -> Self {
        let (summary, mut reclaimer) = (Summary::from(store), SpaceManager::new(shared, policies));
        reclaimer.adopt(summary.slices());
        let mut checkpointer = Self {
            maintenance: Maintenance::default(),
            tables: Some(tables),
            directory,
            summary,
            history: shared.layout.history(),
            has_lost_events: store.lost_slice().is_some(),
            is_snapshot_unreadable: Arc::default(),
            incoming: Arc::clone(incoming),
            shared: Arc::clone(shared),
            pins: Pins::default(),
            older_views: OlderViews::default(),
            pending_install: None,
            scrubber: Scrubber::default(),
            lacks_values: false,
            logged_lost_values: HashSet::new(),
            next_rewrite: Instant::default(),
            is_out_of_space: false,
            reclaimer,
            compaction: Compaction::Background,
            merges: 0,
            has_merged_files: false,
            purge: None,
            defragmentation: None,
            pending_pins: Vec::new(),
            deferred: None,
        };
        checkpointer.publish_table_metrics();
        progress::announce(shared);
        checkpointer
    }

    /// Handles a batch of mail, and then the background work. Call it at least every
    /// [`check_interval`](Self::check_interval). No failure here is fatal, because the WAL still
    /// holds the changes.
    pub fn step(&mut self, now: Instant, batch: &mut Vec<CheckpointMail>) {
        self.reclaimer.now = now;
        if self.shared.layout.disk().is_lost() {
            return self.suspend(batch);
        }
        let deferred = self.deferred.take();
        if deferred.is_some() {
            self.resume();
        }
        for mail in deferred.into_iter().flatten().chain(batch.drain(..)) {
            match mail {
                CheckpointMail::Write(changes) => self.checkpoint(*changes),
                CheckpointMail::PinSnapshot(to) => {
                    self.pending_pins.push(to);
                    self.pin_pending_snapshots();
                }
                CheckpointMail::Purge(index) => self.begin_purge(index),
                CheckpointMail::Defragment(request) => self.defragmentation = Some(request),
                CheckpointMail::Replace(installed) => self.replace(*installed),
                CheckpointMail::Install(last) => self.pending_install = Some((last, now)),
                CheckpointMail::Discard(last) => self.incoming.discard(last),
                // Large structures are dropped here, so that the event loop is not delayed.
                CheckpointMail::Free(garbage) => drop(garbage),
                CheckpointMail::FreeViews(views) => drop(views),
            }
        }
        self.install_for_repair(now);
        self.flush_backup_log(false);
        self.shared.history.age_caches();
        self.begin_defragmentation(now);
        self.advance_purge(now);
        self.pin_pending_snapshots();
        if self.is_snapshot_unreadable.swap(false, Ordering::Relaxed) {
            self.shared.notify(Input::SnapshotUnreadable);
        }
        self.reclaim();
        self.maintain_values(now);
        self.request_rewrite(now);
        self.shared.publish_corruption();
    }

    /// Stops all work, because the data directory is lost.
    fn suspend(&mut self, batch: &mut Vec<CheckpointMail>) {
        self.maintenance.cancel();
        self.tables.iter().for_each(Tables::close_views);
        self.tables = None;
        let mut deferred = self.deferred.take().unwrap_or_default();
        for mail in batch.drain(..) {
            match mail {
                CheckpointMail::Write(it) => {
                    self.shared.notify(Input::CheckpointFailed { changes: *it })
                }
                CheckpointMail::Defragment(request) => {
                    let what = "the data directory is lost".to_owned();
                    self.end_defragmentation(request.number, Err(what));
                }
                CheckpointMail::Free(_) | CheckpointMail::FreeViews(_) => {}
                CheckpointMail::PinSnapshot(_)
                | CheckpointMail::Replace(_)
                | CheckpointMail::Install(_)
                | CheckpointMail::Discard(_)
                | CheckpointMail::Purge(_) => deferred.push(mail),
            }
        }
        self.deferred = Some(deferred);
    }

    fn resume(&mut self) {
        self.reclaimer.collections.on_change();
        if let Err(error) = self.tables() {
            error!(what = error.what, "cannot reopen the tables");
        }
    }

    fn pin_pending_snapshots(&mut self) {
        if !self.purge_needs_tables() && !self.awaits_rewrite() {
            for to in mem::take(&mut self.pending_pins) {
                let source = self.pin_snapshot();
                self.shared.send(Report::SnapshotPinned(to, source));
            }
        }
    }

    fn flush_backup_log(&self, should_sync: bool) {
        let is_full = self.shared.is_full.load(Ordering::Relaxed);
        let is_low_on_space = is_full || self.reclaimer.policy.is_under_pressure();
        let (log, metrics) = (&self.shared.backup_log, &self.shared.metrics().files);
        log.flush(is_low_on_space, should_sync);
        metrics.backup_log_bytes.set(gauge(log.disk_bytes()));
    }

    /// Frees disk space if it is low: first history, then the dead rows in the tables.
    fn reclaim(&mut self) {
        self.reclaimer.make_room(self.summary.slices(), None);
        if self.purge_needs_tables() {
            return;
        }
        self.finish_merge();
        if let Some(tables) = self.tables.as_ref().filter(|it| !it.is_merging()) {
            self.reclaimer.observe_tables(tables.stats().unmerged);
        }
        self.reclaim_tables();
        // While background compaction is paused, only a merge removes dead rows.
        if let Some(tables) = &mut self.tables
            && self.compaction == Compaction::Paused
            && !tables.is_merging()
            && self.reclaimer.should_merge(tables.stats().unmerged)
            && let Err(error) = tables.start_merge(MergeKind::Full)
        {
            error!(what = error.what, "cannot start merging the tables");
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
            error!(what = error.what, "cannot merge the tables");
            self.on_tables_error(&error);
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
        // Do not pause compaction while it is behind: level 0 of the LSM tree is already large, and
        // its further growth would soon make checkpoints fail.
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
            Err(error) => {
                error!(what = error.what, "cannot compact the tables");
                self.on_tables_error(&error);
            }
        }
        self.reopen();
        self.publish_table_metrics();
    }

    fn checkpoint(&mut self, changes: Changes) {
        assert!(
            changes.applied >= self.summary.last(),
            "checkpoints go back"
        );
        // Sync the backup log first: after the checkpoint, a restart would not apply these entries
        // again.
        self.flush_backup_log(true);
        let first_closed = changes.closed.first().map(|closed| closed.info.id);
        // Until this checkpoint is durable, its new slices may refer to values that are not on
        // disk, so an incoming snapshot must not reuse them.
        self.incoming.set_unlisted(first_closed);
        let input = match self.write(&changes) {
            Ok(()) => {
                self.incoming.set_unlisted(None);
                self.reclaimer
                    .on_checkpoint(self.summary.slices(), &changes.slices);
                self.shared.history.trim_caches(&changes.slices);
                self.summary = Summary::from(&changes);
                self.older_views = changes.older_views.clone();
                if self.is_out_of_space {
                    // The WAL thread has released its reserve of disk space, and takes it back
                    // after `clear_out_of_space`. Use that space to compact first.
                    self.reclaim();
                }
                self.clear_out_of_space();
                Input::Checkpointed {
                    applied: changes.applied,
                }
            }
            Err(failure) => {
                self.handle_failure(&failure);
                if let Some(request) = self.defragmentation.take() {
                    self.end_defragmentation(request.number, Err(failure.what));
                }
                Input::CheckpointFailed { changes }
            }
        };
        self.shared.notify(input);
    }

    fn pin_snapshot(&mut self) -> Result<Arc<SnapshotSource>, String> {
        if self.summary.last() == LogId::ZERO {
            return Err("there is no checkpoint yet".to_owned());
        }
        let view = self
            .tables()
            .map(|it| it.view())
            .map_err(|error| error.what);
        let source = view.and_then(|view| SnapshotSource::open(&self.summary, view, &self.history));
        let is_unreadable = Arc::clone(&self.is_snapshot_unreadable);
        let mut source = source.inspect_err(|_| is_unreadable.store(true, Ordering::Relaxed))?;
        source.is_unreadable = is_unreadable;
        source.log_writes = Arc::clone(&self.shared.log_writes);
        let source = Arc::new(source);
        self.pins.add(&source);
        Ok(source)
    }

    fn tables(&mut self) -> Result<&mut Tables, TablesError> {
        let tables = match self.tables.take() {
            Some(tables) => tables,
            None => {
                let values = self.shared.history.values.load_full();
                Tables::open_existing(&self.directory, self.compaction, values)?
            }
        };
        Ok(self.tables.insert(tables))
    }

    /// Writes a checkpoint in a crash-safe order: first the new slices and values, durably; then,
    /// atomically, the rows that refer to them; and only then removes the slices that are no longer
    /// listed.
    fn write(&mut self, changes: &Changes) -> Result<(), TablesError> {
        let begun = std::time::Instant::now();
        self.make_room_for(changes);
        // A new slice that comes without its events is the lost one. Evict it along with all older
        // history.
        let saved = self.summary.slices().last().map(|slice| slice.id);
        let first_new = changes.slices.iter().find(|slice| Some(slice.id) > saved);
        if let Some(lost) = first_new
            && changes
                .closed
                .first()
                .is_none_or(|it| it.info.id != lost.id)
            && !self.reclaimer.evict_through(&changes.slices, lost.id)
        {
            return Err(io::Error::other("cannot discard the corrupt history").into());
        }
        let shared = Arc::clone(&self.shared);
        shared.format_gate.ensure().map_err(|error| TablesError {
            full: error.is_full(),
            is_corrupt: false,
            what: error.to_string(),
        })?;
        let store = self.begin_rewrite(changes.applied)?;
        let metrics = &shared.metrics().checkpoint;
        let values = shared.history.values.load_full();
        let mut writer = (shared.format_gate.allows_value_files()).then(|| Writer::new(&values));
        let rows = store.as_ref().map_or(changes.len(), |it| it.key_count());
        let mut progress = Progress::new(&shared, changes, rows, writer.is_some());
        if let Some(writer) = &mut writer {
            let replaced = progress::events(changes).filter_map(Record::previous_reference);
            writer.retain_all(replaced, || progress.on_step());
        }
        for closed in &changes.closed {
            if self.reclaimer.policy.is_evicted(&closed.info) {
                // After a failed attempt, a purge may have removed the marker as an unlisted file.
                // The next start would then report the slice as lost.
                if !history::is_evicted(&self.history, closed.info.id) {
                    history::evict(&self.history, closed.info.id)?;
                }
                closed.events.iter().for_each(|it| progress.on_event(it));
                continue;
            }
            let on_event = &mut |event: &_| progress.on_event(event);
            let bytes = history::write_observed(&self.history, closed, writer.as_mut(), on_event)?;
            metrics.slice_bytes.inc_by(bytes);
        }
        for event in &changes.history {
            // Write the values of the open slice's events before those of the other rows. They are
            // in the order of their v2 indexes, which lets one entry of the in-memory index cover
            // many of them.
            let value = event.shared().and_then(|it| it.node.value.as_ref());
            if let Some((writer, value)) = writer.as_mut().zip(value) {
                writer.add_stored(value);
            }
            progress.on_event(event);
        }
        let bytes = match store {
            Some(store) => self.rewrite(&store, writer, progress)?,
            // The handle stays in `self` after an error, so that `handle_failure` can close it
            // before reopening.
            None => {
                let mut rows = changes.split().inspect(|_| progress.on_step());
                self.tables()?.ingest(writer, &mut rows)?
            }
        };
        if !values.take_lost_values().is_empty() {
            // A repair finds out whether a row lacks it, or only a slice.
            values.suspect_history();
        }
        let is_behind = self.tables()?.is_compaction_behind();
        history::remove_others(&mut self.history, &changes.slices);
        self.has_lost_events &= first_new.is_none();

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
            error!("table compaction failed; reopening the tables");
            self.reopen();
        }
        if let Err(error) = self
            .tables()
            .and_then(|it| it.start_merge(MergeKind::CatchUp))
        {
            error!(what = error.what, "cannot start compacting the tables");
        }
    }

    fn publish_table_metrics(&mut self) {
        if let Some(tables) = &self.tables {
            let metrics = &self.shared.metrics().checkpoint;
            let stats = tables.stats();
            self.reclaimer.table_bytes = stats.bytes;
            let (value_bytes, _) = tables.values().usage();
            (metrics.table_bytes).set(gauge(self.reclaimer.table_bytes + value_bytes));
            metrics.level0.set(gauge(stats.level0));
            metrics
                .compactions
                .set(gauge(stats.compactions + self.merges));
        }
    }

    /// Handles a failed checkpoint. Reopens the tables, because compaction never resumes after an
    /// error.
    fn handle_failure(&mut self, failure: &TablesError) {
        error!(
            what = failure.what,
            "checkpoint failed; its changes remain in the WAL and it will be retried"
        );
        self.shared.metrics().checkpoint.failed.inc();
        if failure.full {
            self.is_out_of_space = true;
            self.compaction = Compaction::Paused;
            self.shared.send(Report::Log(LogMail::CheckpointOutOfSpace));
        } else {
            self.scrubber.suspect_tables();
        }
        self.reopen();
    }

    fn clear_out_of_space(&mut self) {
        if mem::take(&mut self.is_out_of_space) {
            self.shared.send(Report::Log(LogMail::CheckpointSucceeded));
        }
    }

    fn reopen(&mut self) {
        self.shared.metrics().checkpoint.reopened.inc();
        self.reopen_uncounted();
    }

    /// Reopens the tables without counting that in the metric `quorate_tables_reopened`.
    fn reopen_uncounted(&mut self) {
        self.has_merged_files = false;
        // A running collection may hold one of the views, which would block the reopening. Cancel
        // it, and let the policy start another later.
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

impl fmt::Debug for Checkpointer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Checkpointer({})", self.summary.last())
    }
}
