//! Schedules checkpoints and tracks the one in flight.
//!
//! *Disk pressure* means that free space is short even after all history has been deleted.

use super::checkpoint_pace::{Progress, Speed};
use crate::config::Config;
use crate::ids::LogId;
use crate::space::scaled_checkpoint_bytes;
use crate::time::{Duration, Instant};

/// Under disk pressure, the threshold in bytes is lower by this factor and deleted data counts
/// toward it, since only a checkpoint frees the log and the rows of deleted keys.
const PRESSURE_DIVISOR: u64 = 4;

/// Failures are counted up to this number, which limits the backoff to 32 seconds.
const COUNTED_FAILURES_MAX: u32 = 6;

/// The most that the backlog may reach while writes are paced, if its `limit` is otherwise this.
///
/// A member cannot tell a burst from a lasting load. Pacing within the limit would make bursts miss
/// deadlines that they can meet, so it begins at the limit, and has further room of its own. The
/// burst becomes one checkpoint, which frees nothing until it ends. Writes can keep up with the
/// disk meanwhile only if that room is as large again.
const fn paced_limit(limit: usize) -> usize {
    limit.saturating_mul(2)
}

/// Decides when to checkpoint. At most one checkpoint is in flight. The next is due when enough
/// bytes were applied or deleted since the last one began, or the oldest unsaved change is too old.
#[derive(Clone, Debug)]
pub(super) struct Schedule {
    /// The configured number of applied bytes that makes a checkpoint due.
    base_bytes: usize,
    /// The same threshold, scaled to the store's current size.
    scaled_bytes: usize,
    /// The highest threshold that the memory allows.
    planned_bytes: usize,
    interval: Duration,
    in_flight: Option<InFlight>,
    /// The applied bytes that no finished or running checkpoint covers.
    bytes: usize,
    /// The time of the oldest change that no such checkpoint covers, if there is one.
    changed_at: Option<Instant>,
    not_before: Instant,
    failures: u32,
    /// Live bytes deleted since the last checkpoint began.
    freed: u64,
    /// Whether they count without disk pressure too.
    pub(super) counts_freed: bool,
    is_under_pressure: bool,
    is_expedited: bool,
    election_timeout: Duration,
    /// Whether the driver reports progress. Writes are paced only then.
    has_reports: bool,
    progress: Option<Progress>,
    /// The time that the previous checkpoint took after its last report, unless it was stuck.
    last_tail: Duration,
    /// The speed of the last large checkpoint that was not stuck.
    speed: Option<Speed>,
    /// Whether the checkpoint is slow, and paces writes or will end after the next is due.
    pub(super) is_saturated: bool,
    /// The backlog when writes were last paced, unless it has been lower since.
    paced_backlog: usize,
}

#[derive(Clone, Debug)]
struct InFlight {
    applied: LogId,
    bytes: usize,
    changed_at: Option<Instant>,
    awaits_space: bool,
}

impl Schedule {
    pub(super) fn new(config: &Config, now: Instant) -> Self {
        Self {
            base_bytes: config.checkpoint_bytes,
            scaled_bytes: config.checkpoint_bytes,
            planned_bytes: usize::MAX,
            interval: config.checkpoint_interval,
            in_flight: None,
            bytes: 0,
            changed_at: None,
            not_before: now,
            failures: 0,
            freed: 0,
            counts_freed: false,
            is_under_pressure: false,
            is_expedited: false,
            election_timeout: config.election_timeout,
            has_reports: false,
            progress: None,
            last_tail: Duration::ZERO,
            speed: None,
            is_saturated: false,
            paced_backlog: 0,
        }
    }

    pub(super) const fn set_disk_pressure(&mut self, is_short: bool) {
        self.is_under_pressure = is_short;
    }

    pub(super) fn scale_to(&mut self, row_bytes: u64) {
        let bytes = scaled_checkpoint_bytes(self.base_bytes as u64, row_bytes);
        self.scaled_bytes = usize::try_from(bytes).unwrap_or(usize::MAX);
    }

    pub(super) const fn limit_to(&mut self, bytes: usize) {
        self.planned_bytes = bytes;
    }

    fn bytes_max(&self) -> usize {
        self.scaled_bytes.min(self.planned_bytes)
    }

    pub(super) const fn expedite(&mut self) {
        self.is_expedited = true;
    }

    pub(super) fn postpone(&mut self, until: Instant) {
        self.not_before = self.not_before.max(until);
    }

    /// Makes a checkpoint due at once, even if nothing has changed since the last one.
    pub(super) fn repeat(&mut self, now: Instant) {
        self.changed_at.get_or_insert(now);
        self.expedite();
    }

    /// Brings a nearly due checkpoint forward, because a slice has just closed. A checkpoint writes
    /// the open slice's events into the tables, and they are written again, to a file, when it
    /// closes. Right now the open slice is empty, so nothing is written twice.
    pub(super) fn on_slice_closed(&mut self) {
        // "Nearly" is three quarters of the threshold.
        self.is_expedited |= self.bytes >= self.bytes_max() - self.bytes_max() / 4;
    }

    pub(super) const fn freed(&mut self, bytes: u64) {
        self.freed = self.freed.saturating_add(bytes);
    }

    pub(super) fn applied(&mut self, now: Instant, bytes: usize) {
        self.bytes = self.bytes.saturating_add(bytes);
        self.changed_at.get_or_insert(now);
    }

    /// When the next checkpoint is due; `None` while one is in flight or nothing has changed.
    pub(super) fn deadline(&self) -> Option<Instant> {
        let changed_at = self.changed_at?;
        if self.in_flight.is_some() {
            return None;
        }
        if self.is_expedited {
            return Some(changed_at.max(self.not_before));
        }
        let reclaimable = self.freed.saturating_add(self.bytes as u64);
        let is_urgent =
            self.is_under_pressure && reclaimable >= self.base_bytes as u64 / PRESSURE_DIVISOR;
        // `changed_at` is in the past, so it means "at once".
        let due = if is_urgent || self.is_failing() || self.is_large() {
            changed_at
        } else {
            changed_at + self.interval
        };
        Some(due.max(self.not_before))
    }

    /// Deleted values count, because history keeps them in memory until it is saved.
    fn is_large(&self) -> bool {
        self.bytes >= self.bytes_max() || self.counts_freed && self.freed >= self.bytes_max() as u64
    }

    pub(super) fn on_progress(&mut self, now: Instant, done: u64, total: u64) {
        self.has_reports = true;
        if let Some(progress) = &mut self.progress {
            progress.report(now, done, total);
        }
    }

    /// The bytes per second at which the backlog stays within the [`paced_limit`], if it has passed
    /// `limit` beside a checkpoint that progresses. Call this in every step, since it also times
    /// the checkpoint. Only a leader has `accepted` bytes, which will join the backlog.
    pub(super) fn write_rate(
        &mut self,
        now: Instant,
        limit: Option<usize>,
        accepted: Option<usize>,
    ) -> Option<u64> {
        self.is_saturated = false;
        self.paced_backlog = self.paced_backlog.min(self.backlog());
        // A checkpoint that is due may have to wait until a large removal is recorded.
        let is_pending = self.in_flight() || self.is_large();
        if !is_pending || !self.has_reports || self.is_failing() {
            self.progress = None;
            return None;
        }
        let progress = self.progress.get_or_insert(Progress::new(now));
        if self.in_flight.is_none() {
            progress.keep_alive(now);
        }
        let limit = limit?;
        let timeout = self.election_timeout;
        let expected = self.speed.zip(self.in_flight.as_ref());
        let expected = expected.map_or(Duration::ZERO, |(speed, it)| speed.time_for(it.bytes));
        let estimate = progress.estimate(now, timeout, self.last_tail, expected)?;
        // Waiting for a removal to be recorded says nothing about the disk.
        let is_writing_slowly = estimate.is_slow && self.in_flight.is_some();
        self.is_saturated = is_writing_slowly && estimate.reaches(self.bytes, self.bytes_max());
        let (backlog, backlog_max) = (self.backlog(), paced_limit(limit));
        // Once writes have been paced, the load is known to last while checkpoints stay large. A
        // pause in the pacing would admit a burst, which later writes and followers must make up.
        let is_lasting = self.paced_backlog > limit / 2;
        // Many writes in flight could take most of the room before pacing begins. On a fast disk
        // they do no harm, and pacing would only cost throughput.
        let is_fast = self.speed.is_some_and(|it| it.is_fast(timeout));
        let coming = accepted.filter(|_| !is_fast).unwrap_or(0);
        if backlog + coming <= limit && !is_lasting {
            return None;
        }
        let room = backlog_max.checked_sub(backlog)?.saturating_sub(coming);
        (self.paced_backlog, self.is_saturated) = (backlog, estimate.is_slow);
        if self.in_flight.is_none() {
            // The estimate grows with the wait, so most of the room is left when it ends.
            return Some(estimate.rate_for(room));
        }
        // These bytes make up the next checkpoint, beside which writes need room too. A follower
        // takes more, so that it keeps up with a leader whose checkpoints are about as slow.
        let (next_max, share_min) = if accepted.is_some() {
            (backlog_max / 8 * 3, room / 8)
        } else {
            (backlog_max / 2, room / 2)
        };
        let share = next_max
            .saturating_sub(self.bytes + coming)
            .clamp(share_min, room);
        Some(estimate.rate_for(share))
    }

    /// The backlog beyond both `limit` and what pacing has admitted.
    pub(super) fn unpaced_excess(&self, limit: usize) -> usize {
        self.backlog().saturating_sub(limit.max(self.paced_backlog))
    }

    pub(super) fn begin(&mut self, applied: LogId) {
        self.progress = None;
        assert!(self.in_flight.is_none(), "two checkpoints in flight");
        self.freed = 0;
        self.is_expedited = false;
        let bytes = core::mem::take(&mut self.bytes);
        self.in_flight = Some(InFlight {
            applied,
            bytes,
            changed_at: self.changed_at.take(),
            awaits_space: false,
        });
    }

    pub(super) const fn on_awaiting_space(&mut self) {
        if let Some(taken) = &mut self.in_flight {
            taken.awaits_space = true;
        }
    }

    pub(super) fn awaits_space(&self) -> bool {
        self.in_flight.as_ref().is_some_and(|it| it.awaits_space)
    }

    pub(super) fn succeeded(&mut self, now: Instant, applied: LogId) {
        let bytes = self.in_flight.as_ref().map_or(0, |it| it.bytes);
        let done = self.in_flight.take().map(|taken| taken.applied);
        assert_eq!(done, Some(applied), "this checkpoint was not requested");
        self.failures = 0;
        let progress = self
            .progress
            .take()
            .filter(|it| !it.is_stuck(now, self.election_timeout));
        // The time of a small checkpoint is mostly that of its syncs.
        let large = progress.filter(|_| bytes >= self.bytes_max() / 2);
        self.speed = large.map(|it| it.speed(now, bytes)).or(self.speed);
        self.last_tail = progress.and_then(|it| it.tail(now)).unwrap_or_default();
    }

    /// Records that the checkpoint failed and its changes are unsaved again. It is retried with
    /// exponential backoff from one second.
    pub(super) fn failed(&mut self, now: Instant) {
        let taken = self
            .in_flight
            .take()
            .expect("only a checkpoint in flight can fail");
        self.bytes = self.bytes.saturating_add(taken.bytes);
        self.changed_at = taken.changed_at.or(self.changed_at);
        self.failures = (self.failures + 1).min(COUNTED_FAILURES_MAX);
        self.not_before = now + Duration::from_secs(1 << (self.failures - 1));
    }

    pub(super) fn superseded(&mut self) {
        assert!(self.in_flight.is_none(), "superseded in flight");
        self.is_expedited = false;
        self.bytes = 0;
        self.freed = 0;
        self.changed_at = None;
    }

    pub(super) const fn in_flight(&self) -> bool {
        self.in_flight.is_some()
    }

    /// The applied bytes that no durable checkpoint holds, while one is in flight or enough of them
    /// wait for the next; otherwise zero. The replica throttles writes when this grows too large.
    pub(super) fn backlog(&self) -> usize {
        match &self.in_flight {
            Some(taken) => taken.bytes.saturating_add(self.bytes),
            None if self.bytes >= self.bytes_max() => self.bytes,
            None => 0,
        }
    }

    pub(super) const fn is_under_pressure(&self) -> bool {
        self.is_under_pressure
    }

    pub(super) const fn is_failing(&self) -> bool {
        self.failures > 0
    }

    pub(super) const fn is_behind(&self) -> bool {
        self.changed_at.is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::id;

    const APPLIED: LogId = id(1, 9);

    fn seconds(n: u64) -> Instant {
        Instant::default() + Duration::from_secs(n)
    }

    fn schedule() -> Schedule {
        let config = Config {
            checkpoint_bytes: 100,
            ..Config::default()
        };
        Schedule::new(&config, Instant::default())
    }

    #[test]
    fn a_checkpoint_is_due_by_the_age_of_the_first_change_or_by_size() {
        let mut schedule = schedule();
        assert_eq!(schedule.deadline(), None);
        schedule.applied(seconds(1), 60);
        schedule.applied(seconds(2), 39);
        assert_eq!(schedule.deadline(), Some(seconds(301)));
        schedule.applied(seconds(3), 1);
        assert_eq!(schedule.deadline(), Some(seconds(1)));
    }

    #[test]
    fn a_large_delete_makes_a_checkpoint_due() {
        let mut schedule = schedule();
        schedule.applied(seconds(1), 1);
        schedule.counts_freed = true;
        schedule.freed(99);
        assert_eq!(schedule.deadline(), Some(seconds(301)));
        schedule.freed(1);
        assert_eq!(schedule.deadline(), Some(seconds(1)));
    }

    #[test]
    fn writes_are_paced_only_beyond_the_limit_and_while_the_checkpoint_progresses() {
        let mut schedule = schedule();
        let rate = |it: &mut Schedule, at| it.write_rate(seconds(at), Some(8_000), Some(0));
        schedule.on_progress(seconds(0), 1, 1);
        schedule.begin(APPLIED);
        assert_eq!(rate(&mut schedule, 0), None);
        schedule.on_progress(seconds(10), 1, 4);
        schedule.applied(seconds(10), 8_000);
        assert_eq!(rate(&mut schedule, 10), None);
        schedule.applied(seconds(10), 800);
        // An eighth of the room lasts for the remaining 30 s, and a margin of 10 s.
        assert_eq!(rate(&mut schedule, 10), Some(22));
        assert_eq!(rate(&mut schedule, 16), None);
        schedule.on_progress(seconds(20), 2, 4);
        assert!(rate(&mut schedule, 20).is_some());
        schedule.applied(seconds(20), 7_201);
        assert_eq!(rate(&mut schedule, 20), None);
    }

    #[test]
    fn checkpoints_grow_with_the_store_up_to_a_limit() {
        for (row_bytes, expected) in [(0, 100), (6_400, 200), (u64::MAX, 400)] {
            let mut schedule = schedule();
            schedule.scale_to(row_bytes);
            schedule.applied(seconds(1), expected - 1);
            assert_eq!(schedule.deadline(), Some(seconds(301)));
            schedule.applied(seconds(1), 1);
            assert_eq!(schedule.deadline(), Some(seconds(1)));
        }
    }

    #[test]
    fn the_end_of_a_slice_starts_a_checkpoint_that_is_nearly_due() {
        let mut schedule = schedule();
        schedule.applied(seconds(1), 74);
        schedule.on_slice_closed();
        schedule.applied(seconds(2), 1);
        assert_eq!(schedule.deadline(), Some(seconds(301)));
        schedule.on_slice_closed();
        assert_eq!(schedule.deadline(), Some(seconds(1)));
    }

    #[test]
    fn changes_during_a_checkpoint_go_into_the_next() {
        let mut schedule = schedule();
        schedule.applied(seconds(1), 100);
        schedule.begin(APPLIED);
        schedule.applied(seconds(2), 100);
        assert_eq!(schedule.deadline(), None);
        schedule.succeeded(seconds(2), APPLIED);
        assert_eq!(schedule.deadline(), Some(seconds(2)));
    }

    #[test]
    fn failed_checkpoints_are_retried_with_backoff() {
        let mut schedule = schedule();
        schedule.applied(seconds(0), 100);
        for (now, next) in [(10, 11), (20, 22), (30, 34)] {
            schedule.begin(APPLIED);
            schedule.failed(seconds(now));
            assert_eq!(schedule.deadline(), Some(seconds(next)));
        }
        for _ in 0..40 {
            schedule.begin(APPLIED);
            schedule.failed(seconds(100));
        }
        assert_eq!(
            schedule.deadline(),
            Some(seconds(132)),
            "the delay is bounded"
        );
    }
}
