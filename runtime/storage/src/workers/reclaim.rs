//! Frees disk space when it is low: measures the disk for core's [`Reclaimer`], and evicts the
//! slices that it selects.
//!
//! It also measures for core's policies on merges and collections. It runs on the checkpoint
//! thread, which owns these files. Evicting a slice frees its own file at once, but its values only
//! after a collection.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use quorate_core::Instant;
use quorate_core::replica::Input;
use quorate_core::space::{
    Collection, CollectionPolicy, Eviction, MergePolicy, Reclaimer, Usage, ValueUsage,
};
use quorate_core::store::{Changes, SliceId, SliceInfo};
use tracing::error;

use super::Policies;
use crate::collector::{Collected, SliceSize};
use crate::shared::Shared;
use crate::{history, values};

const WARNING_INTERVAL: Duration = Duration::from_secs(60);

pub(super) struct SpaceManager {
    pub(super) policy: Reclaimer,
    pub(super) merges: MergePolicy,
    pub(super) collections: CollectionPolicy,
    /// Whether the garbage in the value files can be expected to be collected soon.
    pub(super) can_collect: bool,
    /// The size of the tables when they were last open.
    pub(super) table_bytes: u64,
    pub(super) now: Instant,
    /// When the last checkpoint was written.
    saved_at: Instant,
    garbage_bytes: u64,
    pinned_bytes: u64,
    /// The space that evicting each slice frees, as the last collection measured it. For a newer
    /// slice, `SliceInfo::bytes` serves as an estimate.
    slice_sizes: BTreeMap<SliceId, SliceSize>,
    shared: Arc<Shared>,
    /// The earliest time for another warning. It starts at the clock's origin, which is past.
    next_warning: Instant,
}

impl SpaceManager {
    pub(super) fn new(shared: &Arc<Shared>, policies: Policies) -> Self {
        Self {
            policy: Reclaimer::new(policies.space),
            merges: policies.merges,
            collections: CollectionPolicy::default(),
            can_collect: true,
            table_bytes: 0,
            now: Instant::default(),
            saved_at: Instant::default(),
            garbage_bytes: 0,
            pinned_bytes: 0,
            slice_sizes: BTreeMap::new(),
            shared: Arc::clone(shared),
            next_warning: Instant::default(),
        }
    }

    /// Starts over with `slices`, after startup or a snapshot's installation. Repeats the evictions
    /// that marker files record, so that the policy and the replica know of them, and forgets the
    /// sizes that the last collection measured.
    pub(super) fn adopt(&mut self, slices: &[Arc<SliceInfo>]) {
        let is_marked = |id| history::is_evicted(&self.shared.history.directory, id);
        if let Some(eviction) = Eviction::marked(slices, is_marked) {
            self.evict(&eviction);
        }
        self.on_collected(Collected::default());
    }

    /// Evicts all history through the slice `last`, and returns whether that succeeded.
    pub(super) fn evict_through(&mut self, slices: &[Arc<SliceInfo>], last: SliceId) -> bool {
        Eviction::marked(slices, |id| id <= last).is_none_or(|it| self.evict(&it))
    }

    pub(super) fn on_checkpoint(&mut self, before: &[Arc<SliceInfo>], after: &[Arc<SliceInfo>]) {
        let trimmed = before
            .iter()
            .take_while(|it| after.first().is_none_or(|first| it.id < first.id));
        self.collections
            .on_trimmed(trimmed.map(|it| it.bytes).sum());
        self.collections.on_change();
        self.policy.on_checkpoint();
        self.saved_at = self.now;
    }

    pub(super) fn on_collected(&mut self, collected: Collected) {
        self.garbage_bytes = collected.garbage_bytes;
        self.pinned_bytes = collected.pinned_bytes;
        self.slice_sizes = collected.slice_sizes;
    }

    /// Reports that no snapshot is being sent, so the values kept for snapshots are garbage now.
    pub(super) fn on_unpinned(&mut self) {
        if self.pinned_bytes > 0 {
            self.garbage_bytes += std::mem::take(&mut self.pinned_bytes);
            self.collections.on_change();
        }
    }

    /// Evicts history if the disk lacks space for `checkpoint` or a compaction. See
    /// [`Reclaimer::make_room`].
    pub(super) fn make_room(&mut self, stored: &[Arc<SliceInfo>], checkpoint: Option<&Changes>) {
        let Some(mut usage) = measure(&self.shared, self.shared.history.directory.path()) else {
            return;
        };
        usage.table_bytes = self.table_bytes;
        usage.is_full = self.shared.is_full.load(Ordering::Relaxed);
        if self.can_collect {
            usage.garbage_bytes = self.value_usage(stored).collectable_bytes();
        }
        self.merges.update(usage, self.row_bytes());
        let was_low_on_space = self.policy.is_under_pressure();
        let sizes = &self.slice_sizes;
        let freed_by = |slice: &SliceInfo| match sizes.get(&slice.id) {
            Some(size) => size.file_bytes + size.value_bytes,
            None => slice.bytes,
        };
        let eviction = self.policy.make_room(usage, stored, checkpoint, &freed_by);
        if let Some(eviction) = eviction
            && self.evict(&eviction)
        {
            let freed = eviction.slices.iter().map(|slice| slice.bytes).sum();
            self.shared.metrics().files.evicted_bytes.inc_by(freed);
            if self.may_warn() {
                error!(
                    available_bytes = usage.available_bytes,
                    through_index = %eviction.through,
                    "disk space is low: discarding the oldest watch history; enlarge the disk or \
                     lower --history-bytes"
                );
            }
        }
        let is_low_on_space = self.policy.is_under_pressure();
        if is_low_on_space != was_low_on_space {
            self.shared
                .metrics()
                .files
                .pressure
                .set(is_low_on_space.into());
            let history = &self.shared.history;
            (history.is_low_on_space).store(is_low_on_space, Ordering::Relaxed);
            self.shared.notify(Input::DiskPressure(is_low_on_space));
        }
    }

    pub(super) fn should_rewrite(&mut self, directory: &Path) -> bool {
        let row_bytes = self.row_bytes();
        self.policy.should_rewrite(row_bytes, || {
            let mut usage = measure(&self.shared, directory)?;
            // This includes the leftovers of failed compactions.
            let disk = self.shared.layout.disk();
            let value_bytes = disk.usage(&directory.join(values::DIRECTORY));
            usage.table_bytes = disk.usage(directory).saturating_sub(value_bytes);
            Some(usage)
        })
    }

    pub(super) fn observe_tables(&mut self, unmerged: usize) {
        self.merges.observe(self.table_bytes, unmerged);
    }

    pub(super) fn should_merge(&self, unmerged: usize) -> bool {
        self.merges
            .is_due(self.table_bytes, self.row_bytes(), unmerged)
    }

    pub(super) fn poll_collection(&mut self, slices: &[Arc<SliceInfo>]) -> Option<Collection> {
        let usage = self.value_usage(slices);
        if usage.shortage_bytes > 0 && usage.known_garbage_bytes > 0 {
            // `make_room` counted this garbage as free space and evicted less history, so a
            // collection has to follow even if nothing else has changed.
            self.collections.on_change();
        }
        self.collections.poll(usage)
    }

    pub(super) fn value_usage(&self, slices: &[Arc<SliceInfo>]) -> ValueUsage {
        let mut stored = slices.iter().filter(|slice| !self.policy.is_evicted(slice));
        let history = &self.shared.history;
        let mut usage = ValueUsage::default();
        (usage.stored_bytes, usage.small_files) = history.values.load().usage();
        usage.row_bytes = self.row_bytes();
        usage.history_bytes = stored.clone().map(|slice| slice.bytes).sum();
        usage.available_bytes = self
            .shared
            .layout
            .disk()
            .available(history.directory.path());
        usage.is_idle = self.now >= self.saved_at + self.shared.layout.disk().limits().idle_pause;
        usage.is_short = self.policy.is_short();
        usage.shortage_bytes = self.policy.shortage_bytes();
        usage.pinned_bytes = self.pinned_bytes;
        // The values of the slices that were removed since the last collection are garbage too.
        let gone = match stored.next() {
            Some(oldest) => self.slice_sizes.range(..oldest.id),
            None => self.slice_sizes.range(..),
        };
        let garbage = self.garbage_bytes + gone.map(|(_, size)| size.value_bytes).sum::<u64>();
        usage.known_garbage_bytes = garbage.min(usage.stored_bytes);
        usage
    }

    fn row_bytes(&self) -> u64 {
        self.shared.row_bytes.load(Ordering::Relaxed)
    }

    /// Notifies the replica, and deletes the slices. Returns whether all of them were deleted.
    fn evict(&mut self, eviction: &Eviction) -> bool {
        let through = eviction.through;
        self.shared.notify(Input::HistoryEvicted { through });
        for slice in &eviction.slices {
            assert!(
                slice.last_index <= through,
                "evicts what the replica still offers"
            );
            if let Err(error) = history::evict(&self.shared.history.directory, slice.id) {
                if self.may_warn() {
                    error!(slice = %slice.id, %error, "cannot evict history; will retry");
                }
                return false;
            }
            self.policy.on_evicted(slice);
            // If no collection has measured the slice, estimate that all of its bytes were values,
            // which `value_usage` then counts as garbage.
            self.slice_sizes.entry(slice.id).or_insert(SliceSize {
                file_bytes: 0,
                value_bytes: slice.bytes,
            });
            self.collections.on_change();
        }
        true
    }

    /// Whether a warning may be logged now. If so, starts the pause until the next one.
    fn may_warn(&mut self) -> bool {
        let is_due = self.now >= self.next_warning;
        if is_due {
            self.next_warning = self.now + WARNING_INTERVAL;
        }
        is_due
    }
}

fn measure(shared: &Shared, path: &Path) -> Option<Usage> {
    let volume = shared.layout.disk().volume(path)?;
    let usage = Usage {
        total_bytes: volume.total,
        available_bytes: volume.available,
        ..Usage::default()
    };
    Some(usage)
}
