//! Maintains the value files between checkpoints: verifies them, starts collections, and packs the
//! rows that were stored before cluster format 5 or by a restore.
//!
//! Collections and outgoing snapshots hold a view of the tables, and `close_views` makes them
//! abort.

use std::sync::Arc;
use std::thread;
use std::time::Duration;

use quorate_core::Instant;
use quorate_core::replica::Input;
use quorate_core::space::Collection;
use quorate_core::store::{Changes, OlderViews};
use tracing::{debug, error, info};

use super::Checkpointer;
use crate::collector::{Collector, Plan};
use crate::rows::MergeKind;
use crate::tables::Tables;

/// Packing needs this much disk space besides a second copy of the tables.
const PACK_SPARE_BYTES: u64 = 1 << 30;

/// How often a checkpoint that lacks space tries to free some before it is written anyway. Five
/// tries allow for the collection in progress, a new one, the abort of outgoing snapshots, and two
/// rounds of evicting history and then collecting its values.
const FREEING_STEPS_MAX: usize = 5;
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(2);
/// The most polls to wait for aborted snapshots to be dropped, which normally takes far fewer.
pub(super) const ABORT_POLLS_MAX: usize = 500;

/// Repairs run as part of a collection. Any size meets this target, so it does little else.
pub(super) const REPAIR: Collection = Collection::Routine {
    target_bytes: u64::MAX,
};

#[derive(Default)]
pub(super) struct Maintenance {
    collector: Option<Collector>,
    /// The last attempt failed, and the next one waits until then.
    retry_at: Option<Instant>,
    /// While rows are being packed, the last key that was examined.
    packed_through: Option<Vec<u8>>,
}

impl Maintenance {
    pub(super) const fn is_collecting(&self) -> bool {
        self.collector.is_some()
    }

    /// Cancels the collection, if any, which releases the view of the tables that it marks from.
    pub(super) fn cancel(&mut self) {
        self.collector = None;
    }

    pub(super) fn check_invariants(&self) {
        self.collector.iter().for_each(Collector::check_invariants);
    }
}

impl Checkpointer {
    /// Whether a collection is running. One without a thread waits for
    /// [`step_collection`](Self::step_collection).
    #[must_use]
    pub fn has_collection_work(&self) -> bool {
        let collector = self.maintenance.collector.as_ref();
        collector.is_some_and(|collector| !collector.has_ended())
    }

    /// Takes one step of the collection, as its thread would.
    pub fn step_collection(&mut self) {
        if let Some(collector) = &mut self.maintenance.collector {
            collector.step();
        }
    }

    /// Deletes old history if the checkpoint needs its space. Then waits until the checkpoint fits
    /// or nothing more can be freed, because if it runs out of space, the member refuses writes.
    pub(super) fn make_room_for(&mut self, changes: &Changes) {
        (self.reclaimer).make_room(self.summary.slices(), Some(changes));
        for _ in 0..FREEING_STEPS_MAX {
            if !self.lacks_space() {
                return;
            }
            self.maintain_values(self.reclaimer.now);
            self.await_space();
            (self.reclaimer).make_room(self.summary.slices(), Some(changes));
        }
    }

    pub(super) fn is_short_of_space(&self) -> bool {
        self.is_out_of_space || self.reclaimer.policy.is_under_pressure() || self.lacks_space()
    }

    fn lacks_space(&self) -> bool {
        let policy = &self.reclaimer.policy;
        policy.delays_checkpoint(self.available_bytes(), self.has_collection_work())
    }

    /// Waits for the collection while space is lacking, and for aborted snapshots to end.
    fn await_space(&mut self) {
        let uses_threads = self.shared.layout.disk().limits().uses_threads;
        let is_aborting = |it: &Self| {
            let tables = it.tables.as_ref();
            uses_threads && tables.is_some_and(|it| it.is_closing() && it.has_views())
        };
        if self.has_collection_work() || is_aborting(self) {
            self.shared.notify(Input::CheckpointAwaitsSpace);
        }
        while self.has_collection_work() && self.lacks_space() {
            if uses_threads {
                thread::sleep(POLL_INTERVAL);
            } else {
                self.step_collection();
            }
        }
        for _ in (0..ABORT_POLLS_MAX).take_while(|_| is_aborting(self)) {
            thread::sleep(POLL_INTERVAL);
        }
    }

    pub(super) fn maintain_values(&mut self, now: Instant) {
        let values = self.shared.history.values.load();
        if values.has_retired_files() {
            values.release_retired(self.is_short_of_space());
        }
        if self.purge_needs_tables() {
            return;
        }
        if let Err(what) = self.try_maintain_values(now) {
            error!(what, "cannot rewrite the value files; will retry");
            let pause = self.shared.layout.disk().limits().retry_interval;
            self.maintenance.retry_at = Some(now + pause);
            self.reclaimer.collections.on_change();
            self.scrubber.suspect_tables();
        }
        self.reclaimer.can_collect = self.maintenance.is_collecting()
            || (self.maintenance.retry_at.is_none() && self.tables.is_some());
    }

    fn try_maintain_values(&mut self, now: Instant) -> Result<(), String> {
        if self.take_collected()?.is_some() {
            self.maintenance.retry_at = None;
        }
        if self.maintenance.is_collecting() {
            return Ok(());
        }
        if self.tables.as_ref().is_some_and(Tables::is_poisoned) {
            self.scrubber.suspect_tables();
        }
        if self.scrubber.is_listing_due(now) {
            self.check_for_rollback();
        }
        (self.scrubber).step(now, &self.shared, &self.directory, self.summary.slices());
        let is_waiting = (self.maintenance.retry_at).is_some_and(|at| now < at);
        if !self.track_snapshots() {
            return Ok(());
        }
        let slices = self.summary.slices();
        let due = (!is_waiting).then(|| self.reclaimer.poll_collection(slices));
        // A collection may end the pressure, so it gets its turn before snapshots are aborted.
        if due.flatten().is_none() && self.abort_snapshots_for_space() || is_waiting {
            return Ok(());
        }
        let values = self.tables.as_ref().map(Tables::values);
        let needs_repair = values.is_some_and(|it| it.needs_repair() || it.are_rows_suspect());
        let repair = (needs_repair && !self.lacks_values).then_some(REPAIR);
        match due.flatten().or(repair) {
            Some(collection) => self.start_collection(collection),
            None => self.pack_step(),
        }
    }

    /// Notes the end of outgoing snapshots. Returns whether the tables are open and wait for none
    /// to end.
    fn track_snapshots(&mut self) -> bool {
        let Some(tables) = &self.tables else {
            return false;
        };
        if !tables.has_views() {
            tables.allow_views();
        }
        if self.pins.is_empty() {
            self.reclaimer.on_unpinned();
        }
        !tables.is_closing()
    }

    /// Aborts the outgoing snapshots if they keep space from being freed. Returns whether it did.
    fn abort_snapshots_for_space(&self) -> bool {
        let usage = self.reclaimer.value_usage(self.summary.slices());
        let is_needed = usage.needs_pinned_space(self.reclaimer.policy.is_under_pressure());
        if is_needed {
            self.tables.iter().for_each(Tables::close_views);
        }
        is_needed
    }

    /// Starts a collection. No other may be in progress.
    pub(super) fn start_collection(&mut self, collection: Collection) -> Result<(), String> {
        let batch_bytes_max = self.shared.layout.disk().limits().collection_batch_bytes;
        let mut slices = self.summary.slices().iter();
        let oldest = slices.find(|it| !self.reclaimer.policy.is_evicted(it));
        let plan = Plan {
            // `revision` is the v2 index at which the slice starts. `u64::MAX` means no history.
            history_start: oldest.map_or(u64::MAX, |slice| slice.id.revision.0),
            collection,
            history: Arc::clone(&self.shared.history),
            pins: self.pins.clone(),
            older_views: match collection == Collection::Complete || self.is_short_of_space() {
                true => OlderViews::default(),
                false => self.older_views.clone(),
            },
            // The copies take extra space until their originals are deleted. Allow them a quarter
            // of the free space.
            batch_bytes: batch_bytes_max.min(self.available_bytes() / 4),
            has_lost_events: self.has_lost_events,
        };
        let tables = self.tables().map_err(|error| error.what)?;
        let started = Collector::start(plan, tables);
        self.maintenance.collector = Some(started.map_err(|error| error.to_string())?);
        Ok(())
    }

    /// Takes the result of the collection, once it has ended. Returns the number of files that it
    /// had to keep with their garbage.
    pub(super) fn take_collected(&mut self) -> Result<Option<usize>, String> {
        let Some(mut collector) = self.maintenance.collector.take_if(|it| it.has_ended()) else {
            return Ok(None);
        };
        self.publish_table_metrics();
        let collected = collector.join()?;
        let (copied_bytes, deleted_bytes) = (collected.copied_bytes, collected.deleted_bytes);
        debug!(
            copied_bytes,
            deleted_bytes, "collected the garbage in the value files"
        );
        let metrics = &self.shared.metrics().files;
        metrics.repairs.inc_by(collected.repaired_files);
        metrics.lost_slices.inc_by(collected.lost_slices);
        let kept_files = collected.kept_files;
        self.lacks_values |= collected.is_unrepaired;
        self.reclaimer.on_collected(collected);
        Ok(Some(kept_files))
    }

    /// Packs the next rows, if any need that. The last batch starts a merge, which drops the
    /// originals. Unpacked rows remain valid, so without enough space they stay as they are.
    fn pack_step(&mut self) -> Result<(), String> {
        let available_bytes = self.available_bytes();
        let is_idle = |tables: &&mut Tables| !tables.is_merging() && !tables.has_views();
        let Some(tables) = self.tables.as_mut().filter(is_idle) else {
            return Ok(());
        };
        let cursor = &mut self.maintenance.packed_through;
        // Packing needs a format with value files, and spare space. A new pass (no cursor) begins
        // only if an unpacked row was noted; `take_has_unpacked_rows` clears that note.
        if !self.shared.format_gate.allows_value_files()
            || available_bytes < tables.stats().bytes.saturating_add(PACK_SPARE_BYTES)
            || (cursor.is_none() && !tables.values().take_has_unpacked_rows())
        {
            return Ok(());
        }
        let after = cursor.get_or_insert_with(|| {
            info!("moving large values from the tables to value files");
            Vec::new()
        });
        match tables.pack_rows(after, self.shared.layout.disk().limits().pack_step_bytes) {
            Ok(next) => *cursor = next,
            Err(error) => {
                self.reopen();
                return Err(error.what);
            }
        }
        if cursor.is_none() {
            info!("moved all large values to value files");
            tables
                .start_merge(MergeKind::Full)
                .map_err(|error| error.what)?;
        } else if tables.is_compaction_behind() {
            self.catch_up();
        }
        self.publish_table_metrics();
        Ok(())
    }

    fn available_bytes(&self) -> u64 {
        self.shared.layout.disk().available(&self.directory)
    }
}
