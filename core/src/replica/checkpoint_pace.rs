//! Estimates when a checkpoint will end, and the rate at which writes may fill the backlog's
//! remaining room until then.
//!
//! The syncs that end a checkpoint, its *tail*, come after the last report. On a slow disk they can
//! take longer than all the rest.

use crate::time::{Duration, Instant};

/// Until its first report, a checkpoint is assumed to take this multiple of its time so far.
const UNREPORTED_FACTOR: u32 = 4;

/// After that, it is assumed to take at most this multiple. Its time so far includes preparations
/// that count as no work, and a write that has got a late slot keeps it.
const REPORTED_FACTOR_MAX: u64 = 16;

/// The room must last longer than the estimate by its duration, divided by this.
const MARGIN_DIVISOR: u32 = 4;

/// A checkpoint is stuck after this many election timeouts without a report. Writes beyond the
/// backlog's limit then stop, and a leader hands over.
const STUCK_TIMEOUTS: u32 = 5;

/// A tail may also take this multiple of the time before it, up to this many election timeouts.
const TAIL_FACTOR: u32 = 8;
const TAIL_TIMEOUTS_MAX: u32 = 30;

/// The progress of a checkpoint that is in flight, or that is due and cannot begin yet.
#[derive(Clone, Copy, Debug)]
pub(super) struct Progress {
    began: Instant,
    reported_at: Instant,
    /// The units of work that are done, and those of the whole checkpoint.
    units: (u64, u64),
}

/// The bytes of log that a finished checkpoint covered, and the time that it took.
#[derive(Clone, Copy, Debug)]
pub(super) struct Speed {
    bytes: usize,
    time: Duration,
}

/// The times of a checkpoint.
#[derive(Clone, Copy, Debug)]
pub(super) struct Estimate {
    elapsed: Duration,
    duration: Duration,
    /// Otherwise it is brief, or has only just begun, and its `duration` is a guess.
    pub(super) is_slow: bool,
}

impl Progress {
    pub(super) const fn new(now: Instant) -> Self {
        Self {
            began: now,
            reported_at: now,
            units: (1, UNREPORTED_FACTOR as u64),
        }
    }

    pub(super) fn report(&mut self, now: Instant, done: u64, total: u64) {
        self.units = (
            done.max(total / REPORTED_FACTOR_MAX).max(1),
            total.max(done).max(1),
        );
        self.keep_alive(now);
    }

    pub(super) const fn keep_alive(&mut self, now: Instant) {
        self.reported_at = now;
    }

    /// The duration of the tail so far, if it has begun.
    pub(super) fn tail(&self, now: Instant) -> Option<Duration> {
        let (done, total) = self.units;
        (done == total).then(|| now.since(self.reported_at))
    }

    pub(super) fn is_stuck(&self, now: Instant, election_timeout: Duration) -> bool {
        let tail_max = self.reported_at.since(self.began) * TAIL_FACTOR;
        let tail_max = tail_max.min(election_timeout * TAIL_TIMEOUTS_MAX);
        now.since(self.reported_at) > election_timeout * STUCK_TIMEOUTS
            && self.tail(now).is_none_or(|it| it > tail_max)
    }

    pub(super) fn speed(&self, now: Instant, bytes: usize) -> Speed {
        let time = now.since(self.began);
        Speed { bytes, time }
    }

    /// `None` if the checkpoint is stuck. `expected` is its duration at an earlier one's speed.
    pub(super) fn estimate(
        &self,
        now: Instant,
        election_timeout: Duration,
        last_tail: Duration,
        expected: Duration,
    ) -> Option<Estimate> {
        let (elapsed, (done, total)) = (now.since(self.began), self.units);
        if self.is_stuck(now, election_timeout) {
            return None;
        }
        let nanos = elapsed.as_nanos() * u128::from(total) / u128::from(done);
        // The tail is assumed to last as long as the previous one, or else as long again.
        let tail = self.tail(now).unwrap_or_default();
        let duration = Duration::from_nanos(nanos.try_into().unwrap_or(u64::MAX))
            + last_tail.saturating_sub(tail).max(tail);
        // The first estimates can be so short that writes would take all their room at once.
        let duration = match elapsed < election_timeout {
            true => duration.max(expected),
            false => duration,
        };
        let duration_min = brief_max(election_timeout);
        Some(Estimate {
            elapsed,
            duration: duration.max(duration_min),
            // They can also be several times too long. A follower that believed one would
            // count as slow for long, and keep a leader that really is slow from handing over.
            is_slow: elapsed >= duration_min,
        })
    }
}

impl Speed {
    pub(super) fn time_for(self, bytes: usize) -> Duration {
        let nanos = self.time.as_nanos() * bytes as u128 / self.bytes.max(1) as u128;
        Duration::from_nanos(nanos.try_into().unwrap_or(u64::MAX))
    }

    pub(super) fn is_fast(self, election_timeout: Duration) -> bool {
        self.time < brief_max(election_timeout)
    }
}

impl Estimate {
    /// The bytes per second at which `room` lasts.
    pub(super) fn rate_for(self, room: usize) -> u64 {
        let time = self.duration.saturating_sub(self.elapsed) + self.duration / MARGIN_DIVISOR;
        let rate = room as u128 * 1_000_000 / time.as_micros().max(1);
        rate.try_into().unwrap_or(u64::MAX)
    }

    /// Whether the `bytes` since the checkpoint began will have grown to `threshold` by its end.
    pub(super) fn reaches(self, bytes: usize, threshold: usize) -> bool {
        bytes as u128 * self.duration.as_micros() >= threshold as u128 * self.elapsed.as_micros()
    }
}

/// A checkpoint that takes this long is slow.
fn brief_max(election_timeout: Duration) -> Duration {
    election_timeout / 2
}
