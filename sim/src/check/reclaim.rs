//! F1 to F4: the decisions of the disk-space policy, as docs/architecture.md states them.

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
    /// Whether the headroom, and also a compaction, fit after the last eviction.
    fits: (bool, bool),
    was_short: bool,
    is_rewritten: bool,
}

impl CheckedReclaimer {
    pub(crate) const fn new(node_index: usize, limits: SpaceLimits) -> Self {
        Self {
            node_index,
            reclaimer: Reclaimer::new(limits),
            limits,
            deleted: V2Index::ZERO,
            fits: (true, true),
            was_short: false,
            is_rewritten: false,
        }
    }

    pub(crate) const fn is_under_pressure(&self) -> bool {
        self.reclaimer.is_under_pressure()
    }

    /// The free bytes that the member needs, and those that it wants in order to compact too.
    pub(crate) fn thresholds(&self, usage: Usage, checkpoint: Option<&Changes>) -> (u64, u64) {
        let limits = &self.limits;
        let mut needed = limits.headroom_bytes.min(usage.total_bytes / 4);
        needed += u64::from(usage.is_full) * limits.reserve_bytes;
        if let Some(changes) = checkpoint {
            let closed = changes.closed.iter().map(|slice| &slice.info);
            let written = closed.filter(|slice| slice.last_index > self.deleted);
            needed += written.map(|slice| slice.bytes).sum::<u64>();
            needed += payload_bytes(changes) + changes.len() as u64 * limits.row_overhead_bytes;
        }
        let compaction = usage.table_bytes.min(limits.compaction_bytes_max);
        (needed, needed + compaction)
    }

    /// F1: the oldest history is evicted, as far as needed and no further. F2: pressure is reported
    /// exactly if the headroom does not fit even then.
    pub(crate) fn make_room(
        &mut self,
        usage: Usage,
        stored: &[Arc<SliceInfo>],
        checkpoint: Option<&Changes>,
    ) -> Result<Option<Eviction>, Violation> {
        let eviction = self.reclaimer.make_room(usage, stored, checkpoint);
        let (needed, wanted) = self.thresholds(usage, checkpoint);
        let closed = checkpoint.iter().flat_map(|changes| &changes.closed);
        let (mut free, mut expected) = (usage.available_bytes, Vec::new());
        for slice in stored.iter().chain(closed.map(|slice| &slice.info)) {
            let is_deleted = slice.last_index <= self.deleted;
            let is_known = self.reclaimer.is_evicted(slice) == is_deleted;
            ensure(is_known, "F1", &[self.node_index], || {
                format!(
                    "n{} is wrong on whether {} exists",
                    self.node_index, slice.id
                )
            })?;
            if !is_deleted && free < wanted {
                free += slice.bytes;
                expected.push(slice.clone());
            }
        }
        evicts(self.node_index, eviction.as_ref(), &expected)?;
        self.was_short |= usage.available_bytes < wanted;
        self.fits = (!usage.is_full && free >= needed, free >= wanted);
        let pressure = self.is_under_pressure();
        ensure(pressure != self.fits.0, "F2", &[self.node_index], || {
            format!("pressure is {pressure} with {free} of {needed} bytes free after {usage:?}")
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

    /// F2: compaction is paused under pressure, and resumes once it fits.
    pub(crate) fn pauses_compaction(&self, is_paused: bool) -> Result<bool, Violation> {
        let pauses = self.reclaimer.pauses_compaction(is_paused);
        let expected = match self.fits {
            (false, _) => true,
            (true, false) => is_paused,
            (true, true) => false,
        };
        ensure(pauses == expected, "F2", &[self.node_index], || {
            let fits = self.fits;
            format!("pausing compaction goes from {is_paused} to {pauses}; what fits: {fits:?}")
        })?;
        Ok(pauses)
    }

    /// The most dead bytes that cause no rewrite.
    pub(crate) const fn tolerated(&self, live_bytes: u64) -> u64 {
        self.limits.dead_bytes_min + live_bytes / if self.fits.0 { 1 } else { 4 }
    }

    /// F2: the tables are rewritten when space is short, the copy fits and it frees enough, once
    /// per checkpoint.
    pub(crate) fn should_rewrite(&mut self, live: u64, usage: Usage) -> Result<bool, Violation> {
        let rewrites = self.reclaimer.should_rewrite(live, || Some(usage));
        let expected = !self.is_rewritten
            && (std::mem::take(&mut self.was_short) || !self.fits.0)
            && usage.available_bytes > live
            && usage.table_bytes > live + self.tolerated(live);
        ensure(rewrites == expected, "F2", &[self.node_index], || {
            format!("rewriting {live} live bytes is {rewrites} with {usage:?} and {self:?}")
        })?;
        self.is_rewritten |= rewrites;
        Ok(rewrites)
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
