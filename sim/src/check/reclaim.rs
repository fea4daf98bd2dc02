//! Checks how a member reacts to a shortage of disk space, as `docs/operations.md` describes it:
//! evicting history (F1) and disk pressure (F2).
//!
//! * **F1.** Only the oldest history is evicted, until the next writes fit, and none once space is
//!   ample.
//! * **F2.** Disk pressure is reported when the next writes do not fit, and ends when space is
//!   ample. Compaction and rewrites of the tables start only if they fit.
//!
//! History is evicted in *slices*, which are files of consecutive watch events. The *tables* hold
//! the checkpointed store. A member is *under pressure* if its next writes may not fit even after
//! eviction. The *reserve* is disk space that it sets aside, and releases when the disk is full.
//!
//! F1 and F2 do not fix how much free space a member aims for. Any amount is allowed between what
//! its next writes require and an *ample* amount, beyond which evicting history is never justified.
//!
//! One case is not simulated: after faults end, a disk that stays full until a failed checkpoint is
//! retried. In production that retry can take 32 s.

use std::sync::Arc;

use quorate_core::V2Index;
use quorate_core::space::{Eviction, Reclaimer, SpaceLimits, Usage};
use quorate_core::store::{Changes, Row, SliceInfo};

use super::{Verdict, Violation, ensure};

/// Wraps core's [`Reclaimer`], and checks each decision against the actual state of the disk.
#[derive(Clone, Debug)]
pub(crate) struct CheckedReclaimer {
    node_index: usize,
    reclaimer: Reclaimer,
    limits: SpaceLimits,
    /// The last v2 index of the slices that were deleted.
    deleted_through: V2Index,
    /// The latest measurement of the disk, and the free bytes after the eviction that followed it.
    usage: Usage,
    free_bytes: u64,
    /// Whether free space was ample at that measurement.
    was_ample: bool,
    /// Whether space has been ample ever since the tables were last rewritten.
    has_stayed_ample: bool,
    /// Whether the tables were rewritten since the last checkpoint.
    was_rewritten: bool,
}

impl CheckedReclaimer {
    pub(crate) fn new(node_index: usize, limits: SpaceLimits) -> Self {
        Self {
            node_index,
            reclaimer: Reclaimer::new(limits),
            limits,
            deleted_through: V2Index::ZERO,
            usage: Usage::default(),
            free_bytes: 0,
            was_ample: true,
            has_stayed_ample: true,
            was_rewritten: false,
        }
    }

    pub(crate) const fn is_under_pressure(&self) -> bool {
        self.reclaimer.is_under_pressure()
    }

    /// Returns two amounts of free bytes: the minimum that the log, `checkpoint` and taking back
    /// the reserve require, and the amount that is ample.
    pub(crate) fn bounds(&self, usage: Usage, checkpoint: Option<&Changes>) -> (u64, u64) {
        let limits = &self.limits;
        // A member whose disk was full has released its reserve, and must allocate it again.
        let mut write_bytes = if usage.is_full {
            limits.reserve_bytes
        } else {
            0
        };
        let mut row_overhead = 0;
        if let Some(changes) = checkpoint {
            let closed = changes.closed.iter().map(|slice| &slice.info);
            let written = closed.filter(|slice| slice.last_index > self.deleted_through);
            write_bytes += written.map(|slice| slice.bytes).sum::<u64>() + payload_bytes(changes);
            row_overhead = changes.len() as u64 * limits.row_overhead_bytes;
        }
        // The log's headroom is free space kept for its next writes. The two bounds leave a factor
        // of two on either side. With 8 MB of headroom, 1 MB to write and 10 MB of tables, the
        // member needs 4 + 1 = 5 MB, and 2 * (8 + 1 + 10) = 38 MB plus row overhead is ample.
        let log_headroom = limits.headroom_bytes.min(usage.total_bytes / 4);
        let required = log_headroom / 2 + write_bytes;
        let ample = 2 * (log_headroom + write_bytes + row_overhead + usage.table_bytes);
        (required, ample)
    }

    /// F1: only the oldest history is evicted, until the next writes fit, and none once space is
    /// ample. F2: pressure is reported if they do not fit even then, and never in ample space.
    pub(crate) fn make_room(
        &mut self,
        usage: Usage,
        stored: &[Arc<SliceInfo>],
        checkpoint: Option<&Changes>,
    ) -> Result<Option<Eviction>, Violation> {
        let eviction = self.reclaimer.make_room(usage, stored, checkpoint);
        let (required, ample) = self.bounds(usage, checkpoint);
        // List the slices that still exist, oldest first, including those that the checkpoint is
        // about to write. The eviction must be a prefix of that list.
        let closed = checkpoint.iter().flat_map(|changes| &changes.closed);
        let slices = stored.iter().chain(closed.map(|slice| &slice.info));
        let is_deleted = |slice: &SliceInfo| slice.last_index <= self.deleted_through;
        let is_tracked = |slice| self.reclaimer.is_evicted(slice) == is_deleted(slice);
        let agrees_on_deleted = slices.clone().all(|slice| is_tracked(slice));
        let existing = Vec::from_iter(slices.filter(|slice| !is_deleted(slice)).cloned());
        let count = eviction.as_ref().map_or(0, |it| it.slices.len());
        let (evicted, kept) = existing.split_at(count.min(existing.len()));
        check_eviction(self.node_index, eviction.as_ref(), evicted)?;

        let free = usage.available_bytes + evicted.iter().map(|it| it.bytes).sum::<u64>();
        // The eviction is excessive if space would have been ample without its last slice.
        let is_excessive = evicted.last().is_some_and(|it| free - it.bytes >= ample);
        let is_enough = free >= required || kept.is_empty();
        self.ensure(agrees_on_deleted && is_enough && !is_excessive, "F1", || {
            format!(
                "evicts {count} of {existing:?} at {usage:?}; it needs {required} to {ample} bytes"
            )
        })?;
        (self.free_bytes, self.usage) = (free, usage);
        self.was_ample = !usage.is_full && usage.available_bytes >= ample;
        self.has_stayed_ample &= self.was_ample;
        let is_allowed = if self.is_under_pressure() {
            usage.is_full || free < ample && kept.is_empty()
        } else {
            !usage.is_full && free >= required
        };
        self.ensure(is_allowed, "F2", || {
            let pressure = self.is_under_pressure();
            format!(
                "reports pressure={pressure} with {free} free bytes; it needs {required} to {ample}"
            )
        })?;
        Ok(eviction)
    }

    pub(crate) fn on_evicted(&mut self, slice: &SliceInfo) {
        self.reclaimer.on_evicted(slice);
        self.deleted_through = self.deleted_through.max(slice.last_index);
    }

    pub(crate) const fn on_checkpoint(&mut self) {
        self.reclaimer.on_checkpoint();
        self.was_rewritten = false;
    }

    /// Returns whether to pause compaction of the tables, given whether it `is_paused` now. F2: it
    /// never runs under pressure, resumes only if it fits, and runs in ample space.
    pub(crate) fn pauses_compaction(&self, is_paused: bool) -> Result<bool, Violation> {
        let pauses = self.reclaimer.pauses_compaction(is_paused);
        let fits = self.free_bytes >= self.usage.table_bytes.min(self.limits.compaction_bytes_max);
        let is_allowed = if pauses {
            !self.was_ample
        } else {
            !self.is_under_pressure() && (fits || !is_paused)
        };
        self.ensure(is_allowed, "F2", || {
            format!("wrongly sets paused={pauses} for compaction, after paused={is_paused}")
        })?;
        Ok(pauses)
    }

    /// F2: the tables are rewritten only after a shortage, if the copy fits and frees space, and
    /// once per checkpoint. Under pressure, tables that consist mostly of obsolete (dead) rows are
    /// rewritten if the copy fits. `live` is the size of the current rows.
    pub(crate) fn should_rewrite(&mut self, live: u64, usage: Usage) -> Result<bool, Violation> {
        let rewrites = self.reclaimer.should_rewrite(live, || Some(usage));
        let free = usage.available_bytes;
        let dead_bytes = usage.table_bytes.saturating_sub(live);
        // These limits are deliberately far apart. A rewrite is allowed once the dead rows exceed
        // an eighth of the live ones, but is required only when they exceed all of them.
        let is_allowed = if rewrites {
            !self.was_rewritten && !self.has_stayed_ample && free >= live && dead_bytes > live / 8
        } else {
            let is_worthwhile =
                dead_bytes > live + 2 * self.limits.dead_bytes_min && free > 2 * live;
            self.was_rewritten || !self.is_under_pressure() || !is_worthwhile
        };
        self.ensure(is_allowed, "F2", || {
            format!("wrongly decides rewrite={rewrites} for {live} live bytes at {usage:?}")
        })?;
        self.was_rewritten |= rewrites;
        self.has_stayed_ample |= rewrites;
        Ok(rewrites)
    }

    fn ensure(
        &self,
        holds: bool,
        id: &'static str,
        description: impl FnOnce() -> String,
    ) -> Verdict {
        ensure(holds, id, &[self.node_index], || {
            format!("n{} {}: {self:?}", self.node_index, description())
        })
    }
}

/// F1: checks that `eviction` covers exactly the `expected` slices.
pub(crate) fn check_eviction(
    node_index: usize,
    eviction: Option<&Eviction>,
    expected: &[Arc<SliceInfo>],
) -> Verdict {
    let ids = |slices: &[Arc<SliceInfo>]| Vec::from_iter(slices.iter().map(|slice| slice.id));
    let found = eviction.map(|it| (it.through, ids(&it.slices)));
    let expected = expected.last().map(|last| (last.last_index, ids(expected)));
    ensure(found == expected, "F1", &[node_index], || {
        format!("n{node_index} evicts the history {found:?} instead of {expected:?}")
    })
}

/// The bytes of users' data in a checkpoint's rows.
pub(crate) fn payload_bytes(changes: &Changes) -> u64 {
    let rows = changes.rows.values().flatten().map(|row| {
        // `Row::Answer` is a cached response, which may hold an event.
        if let Row::Answer(answer) = row {
            let event = answer.outcome.iter().flatten();
            event.map(|event| event.payload_bytes()).sum()
        } else if let Row::Key(key) = row {
            key.value.len()
        } else {
            0
        }
    });
    let events = changes.history.iter().map(|event| event.payload_bytes());
    rows.chain(events).sum::<usize>() as u64
}
