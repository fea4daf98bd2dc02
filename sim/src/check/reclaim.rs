//! F1 to F4: the decisions of the disk-space policy, as docs/operations.md states them.
//!
//! F1 and F2 leave open how much space a member wants, between the least that its next writes need
//! and an amount that is ample by any measure.

use std::sync::Arc;

use quorate_core::V2Index;
use quorate_core::space::{Eviction, QuotaAlarm, Reclaimer, SpaceLimits, Usage};
use quorate_core::store::{Changes, Row, SliceInfo};

use super::{Verdict, Violation, ensure};

/// Core's reclaimer, and a record of what really happened to its disk.
#[derive(Clone, Debug)]
pub(crate) struct CheckedReclaimer {
    node_index: usize,
    reclaimer: Reclaimer,
    limits: SpaceLimits,
    deleted: V2Index,
    /// The free bytes after the last eviction, and the measurement before it.
    last: (u64, Usage),
    was_ample: bool,
    /// Whether space has been ample ever since the tables were last rewritten.
    has_stayed_ample: bool,
    is_rewritten: bool,
}

impl CheckedReclaimer {
    pub(crate) fn new(node_index: usize, limits: SpaceLimits) -> Self {
        Self {
            node_index,
            reclaimer: Reclaimer::new(limits),
            limits,
            deleted: V2Index::ZERO,
            last: (0, Usage::default()),
            was_ample: true,
            has_stayed_ample: true,
            is_rewritten: false,
        }
    }

    pub(crate) const fn is_under_pressure(&self) -> bool {
        self.reclaimer.is_under_pressure()
    }

    /// The least free bytes that the log, a released reserve and `checkpoint` need, and an ample
    /// number.
    pub(crate) fn bounds(&self, usage: Usage, checkpoint: Option<&Changes>) -> (u64, u64) {
        let limits = &self.limits;
        let (mut writes, mut rows) = (u64::from(usage.is_full) * limits.reserve_bytes, 0);
        if let Some(changes) = checkpoint {
            let closed = changes.closed.iter().map(|slice| &slice.info);
            let written = closed.filter(|slice| slice.last_index > self.deleted);
            writes += written.map(|slice| slice.bytes).sum::<u64>() + payload_bytes(changes);
            rows = changes.len() as u64 * limits.row_overhead_bytes;
        }
        let log = limits.headroom_bytes.min(usage.total_bytes / 4);
        (
            log / 2 + writes,
            2 * (log + writes + rows + usage.table_bytes),
        )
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
        let (least, ample) = self.bounds(usage, checkpoint);
        let closed = checkpoint.iter().flat_map(|changes| &changes.closed);
        let slices = stored.iter().chain(closed.map(|slice| &slice.info));
        let is_deleted = |slice: &SliceInfo| slice.last_index <= self.deleted;
        let knows = |slice| self.reclaimer.is_evicted(slice) == is_deleted(slice);
        let is_known = slices.clone().all(|slice| knows(slice));
        let existing = Vec::from_iter(slices.filter(|slice| !is_deleted(slice)).cloned());
        let count = eviction.as_ref().map_or(0, |it| it.slices.len());
        let (evicted, kept) = existing.split_at(count.min(existing.len()));
        evicts(self.node_index, eviction.as_ref(), evicted)?;

        let free = usage.available_bytes + evicted.iter().map(|it| it.bytes).sum::<u64>();
        let is_needless = evicted.last().is_some_and(|it| free - it.bytes >= ample);
        let is_enough = free >= least || kept.is_empty();
        self.ensure(is_known && is_enough && !is_needless, "F1", || {
            format!(
                "evicts {count} of {existing:?} at {usage:?}; it needs {least} to {ample} bytes"
            )
        })?;
        self.last = (free, usage);
        self.was_ample = !usage.is_full && usage.available_bytes >= ample;
        self.has_stayed_ample &= self.was_ample;
        let is_right = if self.is_under_pressure() {
            usage.is_full || free < ample && kept.is_empty()
        } else {
            !usage.is_full && free >= least
        };
        self.ensure(is_right, "F2", || {
            format!("misjudges the pressure with {free} free bytes; it needs {least} to {ample}")
        })?;
        Ok(eviction)
    }

    pub(crate) fn on_evicted(&mut self, slice: &SliceInfo) {
        self.reclaimer.on_evicted(slice);
        self.deleted = self.deleted.max(slice.last_index);
    }

    pub(crate) const fn on_checkpoint(&mut self) {
        self.reclaimer.on_checkpoint();
        self.is_rewritten = false;
    }

    /// F2: compaction never runs under pressure, resumes only if it fits, and runs in ample space.
    pub(crate) fn pauses_compaction(&self, is_paused: bool) -> Result<bool, Violation> {
        let (pauses, (free, usage)) = (self.reclaimer.pauses_compaction(is_paused), self.last);
        let fits = free >= usage.table_bytes.min(self.limits.compaction_bytes_max);
        let is_right = if pauses {
            !self.was_ample
        } else {
            !self.is_under_pressure() && (fits || !is_paused)
        };
        self.ensure(is_right, "F2", || {
            format!("changes the pause of compaction from {is_paused} to {pauses}")
        })?;
        Ok(pauses)
    }

    /// F2: the tables are rewritten only after a shortage, if the copy fits and frees space, and
    /// once per checkpoint. Under pressure, tables that are mostly dead are rewritten if they fit.
    pub(crate) fn should_rewrite(&mut self, live: u64, usage: Usage) -> Result<bool, Violation> {
        let rewrites = self.reclaimer.should_rewrite(live, || Some(usage));
        let (free, dead) = (
            usage.available_bytes,
            usage.table_bytes.saturating_sub(live),
        );
        let is_right = if rewrites {
            !self.is_rewritten && !self.has_stayed_ample && free >= live && dead > live / 8
        } else {
            let is_worthwhile = dead > live + 2 * self.limits.dead_bytes_min && free > 2 * live;
            self.is_rewritten || !self.is_under_pressure() || !is_worthwhile
        };
        self.ensure(is_right, "F2", || {
            format!("decides {rewrites} on rewriting {live} live bytes at {usage:?}")
        })?;
        self.is_rewritten |= rewrites;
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

/// F1: `eviction` is of exactly the `expected` slices.
pub(crate) fn evicts(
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

/// What one job of the WAL thread met with, and what the member made of it.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct LogJob {
    pub(crate) was_full: bool,
    /// A write, a segment or a checkpoint did not fit.
    pub(crate) lacked_space: bool,
    /// Writes or a checkpoint still wait for space.
    pub(crate) is_waiting: bool,
    /// The disk has space for the reserve.
    pub(crate) has_space: bool,
    pub(crate) releases: u32,
    pub(crate) recovered: bool,
    pub(crate) is_full: bool,
}

/// F3: a disk counts as full from a failed allocation until nothing waits and the reserve fits.
/// The reserve is released once, at the start.
pub(crate) fn full_disk(node_index: usize, job: LogJob) -> Verdict {
    let (is_full, releases) = match job.was_full {
        true => (job.is_waiting || !job.has_space, 0),
        false => (job.lacked_space, job.lacked_space.into()),
    };
    let expected = (is_full, releases, job.was_full && !is_full);
    let found = (job.is_full, job.releases, job.recovered);
    ensure(found == expected, "F3", &[node_index], || {
        format!("n{node_index} misjudges its disk: {job:?}")
    })
}

/// F4: the quota alarm is raised while the live data is above the quota, or has not shrunk since a
/// refusal that was not disarmed.
#[derive(Clone, Debug, Default)]
pub(crate) struct CheckedAlarm {
    alarm: QuotaAlarm,
    /// The live bytes at the last refusal, and the least since.
    refusal: Option<(u64, u64)>,
}

/// What happens to the alarm besides a change of size.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum AlarmEvent {
    Refusal,
    Disarm,
}

impl CheckedAlarm {
    pub(crate) fn step(
        &mut self,
        node_index: usize,
        (live, quota): (u64, Option<u64>),
        event: Option<AlarmEvent>,
    ) -> Verdict {
        self.alarm.on_size(live, quota);
        self.refusal = match event {
            Some(AlarmEvent::Refusal) => {
                self.alarm.on_refusal();
                Some((live, live))
            }
            Some(AlarmEvent::Disarm) => {
                self.alarm.disarm();
                None
            }
            None => self.refusal.map(|(at, least)| (at, least.min(live))),
        };
        let is_refusing = self
            .refusal
            .is_some_and(|(at, least)| at > 0 && least == at);
        let expected = is_refusing || live > quota.unwrap_or(u64::MAX);
        ensure(
            self.alarm.is_raised() == expected,
            "F4",
            &[node_index],
            || format!("the alarm should be {expected} at {live} of {quota:?} bytes: {self:?}"),
        )
    }
}
