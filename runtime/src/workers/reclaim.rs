//! Frees disk space when it is low: measures the disk for core's [`Reclaimer`], and evicts (deletes
//! early) the history files that it selects.
//!
//! Runs on the checkpoint thread, which owns the history files.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use quorate_core::replica::Input;
use quorate_core::space::{
    Collection, CollectionPolicy, Eviction, MergePolicy, Reclaimer, SpaceLimits, Usage, ValueUsage,
};
use quorate_core::store::{Changes, SliceInfo};
use quorate_util::LogThrottle;
use tracing::warn;

use crate::config::{ExtendedOptions, Options};
use crate::mailbox::{Mail, Shared};
use crate::storage::files::{Directory, DiskSpace, disk_usage};
use crate::storage::{history, values};

/// How often free space is checked between checkpoints.
pub(super) const CHECK_INTERVAL: Duration = Duration::from_millis(500);

pub(crate) struct SpaceManager {
    pub(super) policy: Reclaimer,
    pub(super) merges: MergePolicy,
    pub(super) collections: CollectionPolicy,
    /// Whether the garbage in the value files can be expected to be collected soon.
    pub(super) can_collect: bool,
    /// The size of the tables when they were last open.
    pub(super) table_bytes: u64,
    history: Directory,
    space: DiskSpace,
    driver: Arc<Shared>,
    warnings: LogThrottle,
}

impl SpaceManager {
    pub(crate) fn new(
        history: Directory,
        space: DiskSpace,
        driver: Arc<Shared>,
        options: &Options,
        extended: &ExtendedOptions,
    ) -> Self {
        let limits = SpaceLimits::new(&options.core, &options.wal, options.reserve_bytes);
        Self {
            policy: Reclaimer::new(limits),
            merges: MergePolicy::new(&options.core)
                .with_scaled_checkpoints(extended.scales_checkpoints),
            collections: CollectionPolicy::default(),
            can_collect: true,
            table_bytes: 0,
            history,
            space,
            driver,
            warnings: LogThrottle::new(1, Duration::from_secs(60)),
        }
    }

    /// Picks up the evictions marked by an earlier process or by a received snapshot.
    pub(super) fn adopt(&mut self, slices: &[Arc<SliceInfo>]) {
        let is_marked = |id| history::is_evicted(&self.history, id);
        if let Some(eviction) = Eviction::marked(slices, is_marked) {
            self.evict(&eviction);
        }
    }

    /// Evicts history if the disk lacks space for `checkpoint` or a compaction. See
    /// [`Reclaimer::make_room`].
    pub(super) fn make_room(&mut self, stored: &[Arc<SliceInfo>], checkpoint: Option<&Changes>) {
        let Some(mut usage) = measure(&self.space, self.history.path()) else {
            return;
        };
        usage.table_bytes = self.table_bytes;
        usage.is_full = self.driver.space.is_full.load(Ordering::Relaxed);
        if self.can_collect {
            usage.garbage_bytes = self.value_usage(stored).collectable_bytes();
        }
        self.merges.update(usage, self.row_bytes());
        let was_low_on_space = self.policy.is_under_pressure();
        if let Some(eviction) = self.policy.make_room(usage, stored, checkpoint)
            && self.evict(&eviction)
        {
            let freed = eviction.slices.iter().map(|slice| slice.bytes).sum();
            self.driver.metrics.space.evicted_bytes.inc_by(freed);
            if self.warnings.admit(Instant::now()).is_some() {
                warn!(
                    available_bytes = usage.available_bytes,
                    through_index = %eviction.through,
                    "disk space is low: discarding the oldest watch history; enlarge the disk or \
                     lower --history-bytes"
                );
            }
        }
        let is_low_on_space = self.policy.is_under_pressure();
        if is_low_on_space != was_low_on_space {
            self.driver
                .metrics
                .space
                .pressure
                .set(is_low_on_space.into());
            self.notify_driver(Input::DiskPressure(is_low_on_space));
        }
    }

    /// Whether the tables in `directory` are to be rewritten now.
    pub(super) fn should_rewrite(&mut self, directory: &Path) -> bool {
        let row_bytes = self.row_bytes();
        self.policy.should_rewrite(row_bytes, || {
            let mut usage = measure(&self.space, directory)?;
            // This includes the leftovers of failed compactions.
            let value_bytes = disk_usage(&directory.join(values::DIRECTORY));
            usage.table_bytes = disk_usage(directory).saturating_sub(value_bytes);
            Some(usage)
        })
    }

    /// Notes how many checkpoints in the tables are unmerged.
    pub(super) fn observe_tables(&mut self, unmerged: usize) {
        self.merges.observe(self.table_bytes, unmerged);
    }

    /// Whether the tables, with `unmerged` checkpoints in them, are to be merged now.
    pub(super) fn should_merge(&self, unmerged: usize) -> bool {
        self.merges
            .is_due(self.table_bytes, self.row_bytes(), unmerged)
    }

    /// The collection of the value files to start now, if any. `slices` are the last checkpoint's.
    pub(super) fn poll_collection(&mut self, slices: &[Arc<SliceInfo>]) -> Option<Collection> {
        self.collections.poll(self.value_usage(slices))
    }

    pub(super) fn value_usage(&self, slices: &[Arc<SliceInfo>]) -> ValueUsage {
        let stored = slices.iter().filter(|slice| !self.policy.is_evicted(slice));
        let mut usage = ValueUsage::default();
        (usage.stored_bytes, usage.small_files) = self.driver.v3.history.values.load().usage();
        usage.row_bytes = self.row_bytes();
        usage.history_bytes = stored.map(|slice| slice.bytes).sum();
        let volume = self.space.volume(self.history.path());
        usage.available_bytes = volume.map_or(u64::MAX, |volume| volume.available);
        usage.is_short = self.policy.is_short();
        usage
    }

    fn row_bytes(&self) -> u64 {
        self.driver.space.row_bytes.load(Ordering::Relaxed)
    }

    /// Returns whether all slices were deleted.
    fn evict(&mut self, eviction: &Eviction) -> bool {
        let through = eviction.through;
        self.notify_driver(Input::HistoryEvicted { through });
        for slice in &eviction.slices {
            if let Err(error) = history::evict(self.history.path(), slice.id) {
                if self.warnings.admit(Instant::now()).is_some() {
                    warn!(slice = %slice.id, %error, "cannot evict history; will retry");
                }
                return false;
            }
            self.policy.on_evicted(slice);
            self.collections.on_change();
        }
        true
    }

    fn notify_driver(&self, input: Input) {
        let _ = self.driver.inbox.send(Mail::Input(input));
    }
}

fn measure(space: &DiskSpace, path: &Path) -> Option<Usage> {
    let volume = space.volume(path)?;
    let mut usage = Usage::default();
    usage.total_bytes = volume.total;
    usage.available_bytes = volume.available;
    Some(usage)
}
