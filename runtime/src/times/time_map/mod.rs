//! Maps a wall-clock time to the state of the store at that time. It does no I/O.
//!
//! A [`TimeMap`] is a list of *stretches*: ranges of stamps that share one offset to the wall
//! clock. A jump of the wall clock starts a new stretch.
//!
//! An entry's wall-clock time comes from the leader that appended it. That clock may be wrong, may
//! jump, and differs between leaders, so the times need not increase. A time resolves to the state
//! that the store had while the leader's clock showed that time:
//!
//! - If the clock showed the time during two different states, the time is ambiguous.
//! - A jump is only noticed at the next entry, so both the old and the new reading count for the
//!   idle period before that entry. Both also count for the period between two terms, which may be
//!   an outage.
//! - If the clock never showed the time, it resolves to the state during which the clock jumped
//!   over it.
//!
//! A member builds the map from the clock offsets that leaders recorded (see `timeline`), and a
//! restore from the entries of a backup, which each carry a wall-clock time.
//!
//! # Example
//!
//! In seconds, with three entries of one term:
//!
//! | Stamp | Leader's wall clock | State after the entry |
//! |---|---|---|
//! | 0 | 100 | X |
//! | 10 | 110 | Y |
//! | 20 | 180 | Z |
//!
//! The clock jumped forward by 60 at an unknown moment between the last two entries. The first
//! stretch has the stamps 0 to 10 (times 100 to 110). The second begins just after stamp 10 and
//! ends at 20 (times 170 to 180).
//!
//! - 105 is in the first stretch, at stamp 5, and resolves to X.
//! - 115 is stamp 15 by the old reading, and 175 is stamp 15 by the new one. Both resolve to Y.
//! - The clock never showed 150. It jumped over it during Y, so 150 resolves to Y too.
//!
//! Had the clock jumped back, and shown 105 at the third entry, the second stretch would have the
//! times 95 to 105. Then 102 would be ambiguous: X by the first stretch, and Y by the second.

#[cfg(test)]
mod tests;

use std::time::Duration;

use quorate_core::ClusterTime;
use quorate_core::time::{certain, until_certain};

/// A smaller change of the offset between the clocks is drift, not a jump.
const JUMP_MIN_MS: u64 = 250;

/// One nanosecond less than a millisecond. Times are rounded down to milliseconds, so a time stands
/// for every instant up to this much later.
const REST_OF_MILLISECOND: Duration = Duration::from_nanos(999_999);

/// Gives the wall-clock time of log entries, and finds the state at a time. Times are Unix times in
/// milliseconds.
#[derive(Clone, Debug, Default)]
pub struct TimeMap(Vec<Stretch>);

#[derive(Clone, Copy, Debug)]
pub(crate) struct Stretch {
    pub(crate) term: u64,
    pub(crate) start: ClusterTime,
    pub(crate) end: ClusterTime,
    pub(crate) origin_ms: i64,
}

/// The result of looking up a time. `S` identifies a state, such as its revision.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Located<S> {
    /// The time resolves to this state, which follows the entries that are stamped up to this
    /// cluster time.
    At(S, ClusterTime),
    /// The time precedes the map.
    Before,
    /// The time follows the map, whose last state is this one.
    After(S),
    /// The time falls among entries with unknown times, which follow this state.
    Undated(S),
    /// The time may resolve to either state. `None` is a state before the map.
    Ambiguous(Option<S>, S),
}

impl TimeMap {
    /// `stretches` must be in the order of the log, and must not overlap.
    pub(crate) const fn new(stretches: Vec<Stretch>) -> Self {
        Self(stretches)
    }

    /// Adds a log entry with this `term` and `stamp`, whose wall-clock time is `time_ms`.
    ///
    /// `previous` is the term and stamp of the entry just before it in the log. That entry need not
    /// have been pushed: if the caller has skipped entries, their times stay unknown.
    ///
    /// The last stretch's offset predicts a time for the entry. If the entry continues that
    /// stretch, and `time_ms` is within `slack_ms` of the prediction, the stretch is extended and
    /// the map reports the predicted time. A larger slack thus trades precision for memory.
    pub fn push(
        &mut self,
        previous: (u64, ClusterTime),
        (term, stamp): (u64, ClusterTime),
        time_ms: i64,
        slack_ms: u64,
    ) {
        let origin_ms = origin(stamp, time_ms);
        let (previous_term, previous_stamp) = previous;
        // Within a term, a new stretch also covers the idle period before its first entry.
        let mut start = if previous_term == term {
            previous_stamp.min(stamp)
        } else {
            stamp
        };
        if let Some(last) = self.0.last_mut() {
            let continues = last.term == term && last.end == previous_stamp;
            let is_covered = stamp <= last.end;
            let is_as_predicted = last.origin_ms.abs_diff(origin_ms) <= slack_ms;
            if is_covered || (continues && is_as_predicted) {
                last.end = last.end.max(stamp);
                return;
            }
            start = start.max(next_stamp(last.end));
        }
        self.0.push(Stretch {
            term,
            start,
            end: stamp,
            origin_ms,
        });
    }

    /// Records that no entry followed the last one until `time_ms`. Call it after the last `push`.
    pub fn idle_until(&mut self, time_ms: i64) {
        if let Some(last) = self.0.last_mut().filter(|it| it.last_ms() < time_ms) {
            last.end = last.stamp_at(time_ms);
        }
    }

    /// The time of the entry with this stamp, if it is known.
    #[must_use]
    pub(crate) fn time_of(&self, stamp: ClusterTime) -> Option<i64> {
        let stretch = self.0.get(self.0.partition_point(|it| it.end < stamp))?;
        (stretch.start <= stamp).then(|| stretch.time_of(stamp))
    }

    /// Finds the state at `time_ms`. `state_at` identifies the state after the entries that are
    /// stamped up to a cluster time. It is called a few times for each occurrence of the time.
    ///
    /// # Errors
    /// Those of `state_at`.
    pub fn locate<S: Copy + PartialEq, E>(
        &self,
        time_ms: i64,
        mut state_at: impl FnMut(ClusterTime) -> Result<S, E>,
    ) -> Result<Located<S>, E> {
        let mut result = None;
        for position in 0..self.0.len() {
            let Some(found) = self.locate_in_stretch(position, time_ms, &mut state_at)? else {
                continue;
            };
            result = Some(result.map_or(found, |earlier| combine(earlier, found)));
            if matches!(result, Some(Located::Ambiguous(..))) {
                break;
            }
        }
        match result {
            Some(found) => Ok(found),
            None => self.locate_skipped(time_ms, &mut state_at),
        }
    }

    /// Looks for `time_ms` in the stretch at `position`, and in the gap before the next stretch.
    /// Returns `None` if the clock cannot have shown it there.
    fn locate_in_stretch<S: Copy + PartialEq, E>(
        &self,
        position: usize,
        time_ms: i64,
        state_at: &mut impl FnMut(ClusterTime) -> Result<S, E>,
    ) -> Result<Option<Located<S>>, E> {
        let (this, next) = (self.0[position], self.0.get(position + 1));
        // The stamp at which this stretch's clock shows the time. It may lie beyond `this.end`.
        let stamp = this.stamp_at(time_ms).max(this.start);
        if this.contains(time_ms) {
            // Drift can make the times of neighboring stretches overlap: one ends at 110.0 s, and
            // the next begins at 109.9 s. Counting both occurrences could make a time ambiguous
            // without a jump, so a stretch that has no change to add leaves it to its neighbor.
            let is_shared = |other: &&Stretch| !this.has_jump_to(other) && other.contains(time_ms);
            // At 110.0 s, all changes of this stretch are done, so the next one decides.
            if time_ms == this.last_ms() && next.filter(is_shared).is_some() {
                return Ok(None);
            }
            let stamp = stamp.min(this.end);
            let state = state_at(stamp)?;
            // At 109.95 s, the previous stretch decides, unless this one has changed the state.
            if let Some(previous) = self.0[..position].last().filter(is_shared)
                && time_ms < previous.last_ms()
                && state_at(previous.end)? == state
            {
                return Ok(None);
            }
            return Ok(Some(Located::At(state, stamp)));
        }
        // The time is outside this stretch, but it may fall in the gap that follows.
        let Some(next) = next else {
            return Ok(None);
        };
        if time_ms <= this.last_ms() {
            return Ok(None);
        }
        // The same leader continued, and no entry is missing between the two stretches.
        let is_adjacent = next.term == this.term && next.start == next_stamp(this.end);
        let is_step = this.has_jump_to(next);
        if is_adjacent && is_step {
            // The clock jumped at some point before the next change. Until that change, the old
            // reading still counts. In the module's example, 115 is stamp 15, where the state is
            // still Y, so it counts. 150 is stamp 50, beyond the next stretch, so it does not.
            if stamp > next.end {
                return Ok(None);
            }
            let state = state_at(this.end)?;
            return Ok((state_at(stamp)? == state).then_some(Located::At(state, this.end)));
        }
        // What remains is a change of term, missing entries, or drift. The time is in the gap if it
        // precedes the next stretch by either stretch's clock. This stretch's clock matters if the
        // next one is behind it: with a gap from stamp 10 (time 110) to stamp 12 (time 50), 111 is
        // stamp 11, and so in the gap.
        let is_in_gap_by_next_clock = time_ms < next.first_ms();
        let is_in_gap_by_this_clock = is_step && stamp < next.start;
        let is_in_gap = is_in_gap_by_next_clock || is_in_gap_by_this_clock;
        if !is_in_gap {
            return Ok(None);
        }
        // If the state changed within the gap, the entries there have unknown times.
        let state = state_at(this.end)?;
        let gap_end = ClusterTime(next.start.0.saturating_sub(1));
        Ok(Some(if state_at(gap_end)? == state {
            Located::At(state, this.end)
        } else {
            Located::Undated(state)
        }))
    }

    /// Resolves a time that the clock never showed: it jumped over it, or it lies outside the map.
    fn locate_skipped<S: Copy + PartialEq, E>(
        &self,
        time_ms: i64,
        state_at: &mut impl FnMut(ClusterTime) -> Result<S, E>,
    ) -> Result<Located<S>, E> {
        let is_early = self.0.first().is_none_or(|it| time_ms < it.first_ms());
        let mut result = is_early.then_some(Located::Before);
        for (position, this) in self.0.iter().enumerate() {
            // Only a time after this stretch and before the next was jumped over here.
            let found = match self.0.get(position + 1) {
                _ if time_ms <= this.last_ms() => continue,
                Some(next) if time_ms >= next.first_ms() => continue,
                Some(_) => Located::At(state_at(this.end)?, this.end),
                None => Located::After(state_at(this.end)?),
            };
            result = Some(result.map_or(found, |earlier| combine(earlier, found)));
            if matches!(result, Some(Located::Ambiguous(..))) {
                break;
            }
        }
        Ok(result.unwrap_or(Located::Before))
    }
}

/// Combines the results for two occurrences of the same time. Different states make it ambiguous.
/// With the same state, `Undated` wins, because it is the less certain result.
fn combine<S: Copy + PartialEq>(earlier: Located<S>, later: Located<S>) -> Located<S> {
    let state = |located| match located {
        Located::At(state, _) | Located::After(state) | Located::Undated(state) => Some(state),
        Located::Before | Located::Ambiguous(..) => None,
    };
    match (state(earlier), state(later)) {
        (first, Some(second)) if first != Some(second) => Located::Ambiguous(first, second),
        _ if matches!(later, Located::Undated(_)) => later,
        _ => earlier,
    }
}

impl Stretch {
    pub(crate) fn time_of(&self, stamp: ClusterTime) -> i64 {
        self.origin_ms.saturating_add(real_ms(stamp))
    }

    /// The last stamp whose time is at most `time_ms`, if the stretch continued that long.
    fn stamp_at(&self, time_ms: i64) -> ClusterTime {
        let elapsed = u64::try_from(time_ms.saturating_sub(self.origin_ms)).unwrap_or(0);
        // The inverse of `real_ms`: `certain` converts real time to the slower cluster time.
        ClusterTime::ZERO + certain(Duration::from_millis(elapsed) + REST_OF_MILLISECOND)
    }

    fn first_ms(&self) -> i64 {
        self.time_of(self.start)
    }

    fn last_ms(&self) -> i64 {
        self.time_of(self.end)
    }

    fn contains(&self, time_ms: i64) -> bool {
        (self.first_ms()..=self.last_ms()).contains(&time_ms)
    }

    const fn has_jump_to(&self, other: &Self) -> bool {
        self.origin_ms.abs_diff(other.origin_ms) > JUMP_MIN_MS
    }
}

/// The wall-clock time at cluster time zero, given that `stamp` corresponds to `time_ms`.
pub(crate) fn origin(stamp: ClusterTime, time_ms: i64) -> i64 {
    time_ms.saturating_sub(real_ms(stamp))
}

/// Converts a stamp to real milliseconds. Cluster time runs 0.1% slow on purpose, so that a fast
/// clock cannot expire a TTL early. `until_certain` undoes that: a stamp of 1,000 s gives 1,001 s.
pub(crate) fn real_ms(stamp: ClusterTime) -> i64 {
    let real = until_certain(stamp.since(ClusterTime::ZERO));
    i64::try_from(real.as_millis()).unwrap_or(i64::MAX)
}

const fn next_stamp(stamp: ClusterTime) -> ClusterTime {
    ClusterTime(stamp.0.saturating_add(1))
}
