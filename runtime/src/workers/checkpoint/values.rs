//! Maintains the value files between checkpoints: starts collections of their garbage, and packs
//! the rows that were stored before cluster format 5, or by a restore.

use std::time::{Duration, Instant};

use quorate_core::space::Collection;
use tracing::{debug, info, warn};

use super::Checkpointer;
use crate::storage::collector::{Collected, Collector};
use crate::storage::files::Directory;
use crate::storage::tables::Tables;

/// The pause after a failure.
const RETRY_INTERVAL: Duration = Duration::from_secs(10);
/// A collection copies at most this much before it deletes the originals.
const BATCH_BYTES_MAX: u64 = 32 << 20;
/// The most rows that one step of packing reads, and so the most that it holds in memory.
const PACK_STEP_BYTES: usize = 32 << 20;
/// Packing needs this much disk space besides a second copy of the tables.
const PACK_SPARE_BYTES: u64 = 1 << 30;

/// The work in progress on the value files.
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

    /// Cancels the collection, if any. It has a view of the tables at first.
    pub(super) fn cancel(&mut self) {
        self.collector = None;
    }
}

impl Checkpointer {
    pub(super) fn maintain_values(&mut self) {
        if self.purge_needs_tables() {
            return;
        }
        if let Err(what) = self.try_maintain_values() {
            warn!(what, "cannot rewrite the value files; will retry");
            self.maintenance.retry_at = Some(Instant::now() + RETRY_INTERVAL);
            self.reclaimer.collections.on_change();
        }
        let has_views = self.tables.as_ref().is_none_or(Tables::has_views);
        self.reclaimer.can_collect =
            self.maintenance.is_collecting() || self.maintenance.retry_at.is_none() && !has_views;
    }

    fn try_maintain_values(&mut self) -> Result<(), String> {
        if self.take_collected()?.is_some() {
            self.maintenance.retry_at = None;
        }
        self.abort_snapshots_if_needed();
        let is_waiting = (self.maintenance.retry_at).is_some_and(|at| Instant::now() < at);
        // An open view is of an earlier checkpoint, whose values may be garbage by now.
        let has_views = self.tables.as_ref().is_none_or(Tables::has_views);
        if self.maintenance.is_collecting() || is_waiting || has_views {
            return Ok(());
        }
        let needs_repair = (self.tables.as_ref()).is_some_and(|it| it.values().needs_repair());
        let repair = needs_repair.then_some(Collection::Routine {
            target_bytes: u64::MAX,
        });
        let due = self.reclaimer.poll_collection(self.summary.slices());
        match due.or(repair) {
            Some(collection) => self.start_collection(collection),
            None => self.pack_step(),
        }
    }

    /// Keeps a slow receiver from filling this member's disk with garbage.
    fn abort_snapshots_if_needed(&self) {
        let Some(tables) = &self.tables else {
            return;
        };
        if !tables.has_views() {
            tables.allow_views();
        } else if !self.maintenance.is_collecting()
            && (self.reclaimer.value_usage(self.summary.slices())).aborts_snapshots()
        {
            tables.close_views();
        }
    }

    /// No collection may be in progress, and no view may be open.
    pub(super) fn start_collection(&mut self, collection: Collection) -> Result<(), String> {
        let history = Directory::new(self.history.path().to_owned(), self.space.clone());
        let batch_bytes = BATCH_BYTES_MAX.min(self.available_bytes() / 4);
        let live_values = self.live_values();
        let tables = self.tables().map_err(|error| error.what)?;
        let started = Collector::start(collection, tables, history, batch_bytes, live_values);
        self.maintenance.collector = Some(started.map_err(|error| error.to_string())?);
        Ok(())
    }

    /// The result of the collection, once it has ended.
    pub(super) fn take_collected(&mut self) -> Result<Option<Collected>, String> {
        let Some(collector) = self.maintenance.collector.take_if(|it| it.has_ended()) else {
            return Ok(None);
        };
        self.publish_table_metrics();
        let collected = collector.join()?;
        debug!(?collected, "collected the garbage in the value files");
        Ok(Some(collected))
    }

    /// Packs the next rows, if any need that. The last step starts a merge, which drops the
    /// originals. Unpacked rows remain valid, so without enough space they stay as they are.
    fn pack_step(&mut self) -> Result<(), String> {
        let available_bytes = self.available_bytes();
        let Some(tables) = self.tables.as_mut().filter(|it| !it.is_merging()) else {
            return Ok(());
        };
        let cursor = &mut self.maintenance.packed_through;
        if !self.driver.format_gate.allows_value_files()
            || available_bytes < tables.bytes().saturating_add(PACK_SPARE_BYTES)
            || cursor.is_none() && !tables.values().take_has_unpacked_rows()
        {
            return Ok(());
        }
        let after = cursor.get_or_insert_with(|| {
            info!("moving large values from the tables to value files");
            Vec::new()
        });
        match tables.pack_rows(after, PACK_STEP_BYTES) {
            Ok(next) => *cursor = next,
            Err(error) => {
                self.reopen();
                return Err(error.what);
            }
        }
        if cursor.is_none() {
            info!("moved all large values to value files");
            tables.start_merge().map_err(|error| error.what)?;
        } else if tables.is_compaction_behind() {
            self.catch_up();
        }
        self.publish_table_metrics();
        Ok(())
    }

    fn available_bytes(&self) -> u64 {
        let volume = self.space.volume(&self.directory);
        volume.map_or(u64::MAX, |volume| volume.available)
    }
}
