//! Keeps disk space free for the WAL and the tables by evicting the oldest history.
//!
//! Runs on the checkpoint thread, which owns the history files: before every checkpoint, and
//! periodically in case something else fills the disk.

use std::mem;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use quorate_core::Revision;
use quorate_core::replica::Input;
use quorate_core::store::{Changes, Row, SliceInfo, slices_to_evict};
use tracing::warn;

use crate::config::Options;
use crate::mailbox::{Mail, Shared};
use crate::storage::files::{Directory, DiskSpace, disk_usage};
use crate::storage::history;
use crate::storage::tables::Compaction;
use crate::util::log_throttle::LogThrottle;

/// How often free space is checked between checkpoints.
pub(super) const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// Space is kept free for a copy of the tables, but no more than one compaction should write.
const COMPACTION_BYTES_MAX: u64 = 512 << 20;

/// The assumed size of a table row besides its values.
const ROW_BYTES: usize = 64;

pub(crate) struct Reclaimer {
    history: Directory,
    space: DiskSpace,
    driver: Arc<Shared>,
    /// Bytes to keep free, so that the WAL can grow until the next checkpoint has finished.
    headroom: u64,
    reserve_bytes: u64,
    segment_bytes: u64,
    /// The slices through this v2 index are evicted.
    evicted: Revision,
    is_under_pressure: bool,
    /// A background compaction fits besides the headroom.
    can_compact: bool,
    /// Space has been short since compaction was last considered.
    was_short: bool,
    warnings: LogThrottle,
}

impl Reclaimer {
    pub(crate) fn new(
        history: Directory,
        space: DiskSpace,
        driver: Arc<Shared>,
        options: &Options,
    ) -> Self {
        let segment_bytes = options.wal.segment_bytes;
        let per_checkpoint = segment_bytes.saturating_add(options.core.checkpoint_bytes as u64);
        Self {
            history,
            space,
            driver,
            headroom: per_checkpoint.saturating_mul(2),
            reserve_bytes: options.reserve_bytes,
            segment_bytes,
            evicted: Revision::ZERO,
            is_under_pressure: false,
            can_compact: true,
            was_short: false,
            warnings: LogThrottle::new(1, Duration::from_secs(60)),
        }
    }

    pub(super) fn is_evicted(&self, slice: &SliceInfo) -> bool {
        slice.last_index <= self.evicted
    }

    /// Picks up the evictions marked by an earlier process or by a received snapshot.
    pub(super) fn adopt(&mut self, slices: &[Arc<SliceInfo>]) {
        let is_marked = |slice: &&Arc<SliceInfo>| history::is_evicted(&self.history, slice.id);
        let marked: Vec<_> = slices.iter().take_while(is_marked).collect();
        self.evict(&marked);
    }

    /// Evicts history until the headroom is free and `checkpoint` fits as well. `stored` are the
    /// slices of the previous checkpoint. The new checkpoint's own slices go last.
    pub(super) fn make_room(&mut self, stored: &[Arc<SliceInfo>], checkpoint: Option<&Changes>) {
        let Some(volume) = self.space.volume(self.history.path()) else {
            return;
        };
        let closed = checkpoint.iter().flat_map(|changes| &changes.closed);
        let new = closed
            .map(|slice| &slice.info)
            .filter(|slice| !self.is_evicted(slice));
        let new_bytes: u64 = new.clone().map(|slice| slice.bytes).sum();
        let stored = stored.iter().filter(|slice| !self.is_evicted(slice));
        let slices: Vec<_> = stored.chain(new).collect();

        // A full disk has given up its reserve, and accepts writes once that fits again.
        let is_full = self.driver.metrics.log.full.get() != 0;
        let reserve = if is_full { self.reserve_bytes } else { 0 };
        let pending = new_bytes + checkpoint.map_or(0, estimate_row_bytes);
        let needed = reserve.saturating_add(self.headroom.min(volume.total / 4) + pending);
        let tables = self
            .driver
            .metrics
            .checkpoint
            .table_bytes
            .get()
            .unsigned_abs();
        let wanted = needed.saturating_add(tables.min(COMPACTION_BYTES_MAX));
        let sizes = slices.iter().map(|slice| slice.bytes);
        let count = slices_to_evict(sizes.clone(), volume.available, wanted);
        let freed: u64 = sizes.take(count).sum();
        if self.evict(&slices[..count]) {
            self.driver.metrics.space.evicted_bytes.inc_by(freed);
            if self.warnings.admit(Instant::now()).is_some() {
                warn!(
                    available_bytes = volume.available,
                    through_index = %self.evicted,
                    "disk space is low: discarding the oldest watch history; enlarge the disk or \
                     lower --history-bytes"
                );
            }
        }
        self.was_short |= volume.available < wanted;
        self.can_compact = volume.available + freed >= wanted;
        self.set_pressure(is_full || volume.available + freed < needed);
    }

    /// How the tables should be compacted; `None` between the thresholds to pause and to resume.
    pub(super) fn compaction(&self) -> Option<Compaction> {
        match self.is_under_pressure {
            true => Some(Compaction::Paused),
            false => self.can_compact.then_some(Compaction::Background),
        }
    }

    /// Whether the tables in `directory` are to be rewritten now: space is short, the copy fits,
    /// and they hold enough dead rows. Under pressure, a smaller share is enough.
    pub(super) fn should_compact(&mut self, directory: &Path) -> bool {
        let rows = self.driver.metrics.space.row_bytes.get().unsigned_abs();
        let tolerated = if self.is_under_pressure {
            rows / 4
        } else {
            rows
        };
        (mem::take(&mut self.was_short) || self.is_under_pressure)
            && self
                .space
                .volume(directory)
                .is_some_and(|volume| volume.available > rows)
            && disk_usage(directory) > rows + tolerated + self.segment_bytes / 4
    }

    /// Returns whether any slice was evicted.
    fn evict(&mut self, slices: &[&Arc<SliceInfo>]) -> bool {
        let Some(through) = slices.last().map(|slice| slice.last_index) else {
            return false;
        };
        // The driver must know first, or it would report a missing file as lost history.
        let _ = self
            .driver
            .inbox
            .send(Mail::Input(Input::HistoryEvicted { through }));
        for slice in slices {
            if let Err(error) = history::evict(self.history.path(), slice.id) {
                if self.warnings.admit(Instant::now()).is_some() {
                    warn!(slice = %slice.id, %error, "cannot evict history; will retry");
                }
                return false;
            }
            self.evicted = self.evicted.max(slice.last_index);
        }
        true
    }

    fn set_pressure(&mut self, is_short: bool) {
        if self.is_under_pressure != is_short {
            self.is_under_pressure = is_short;
            self.driver.metrics.space.pressure.set(is_short.into());
            let _ = self
                .driver
                .inbox
                .send(Mail::Input(Input::DiskPressure(is_short)));
        }
    }
}

/// About how much a checkpoint adds to the tables, without encoding it.
fn estimate_row_bytes(changes: &Changes) -> u64 {
    let events = changes.history.iter().map(|event| event.payload_bytes());
    let mut bytes = changes.len() * ROW_BYTES + events.sum::<usize>();
    for row in changes.rows.values().flatten() {
        if let Row::Key(key) = row {
            bytes += key.value.len();
        } else if let Row::Answer(answer) = row
            && let Ok(Some(event)) = &answer.outcome
        {
            bytes += event.payload_bytes();
        }
    }
    bytes as u64
}
