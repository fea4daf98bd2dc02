//! Estimates the age of each full backup cautiously, so that a wall clock that jumps ahead does not
//! make the writer delete one early.
//!
//! "Now minus the date" is not a safe age. If the clocks of the writer and the members jump a year
//! ahead, every backup looks expired, and correcting the clocks does not undo the deletion. The
//! jump may have happened before the writer started. But the objects record it: two consecutive
//! ones have dates a year apart, whereas a running writer stores an object at least every
//! `pause_max`, even for an idle cluster. So the age adds up the differences between consecutive
//! dates, and counts each only up to `pause_max`. A real outage of the writer is cut short in the
//! same way, which only delays a deletion.

use std::time::Duration;

use super::{Catalog, Object};

/// What the writer knows about time without trusting a wall clock. An age is the time from a full
/// backup to `newest`, plus `seen_for`.
#[derive(Clone, Copy, Debug)]
pub(super) struct Observation {
    /// The last object of the writer's latest listing.
    pub(super) newest: Object,
    /// The monotonic time since a listing first showed `newest`, which is at least that old.
    pub(super) seen_for: Duration,
    /// The longest time between two consecutive objects while a writer runs.
    pub(super) pause_max: Duration,
}

impl Catalog {
    /// The full backups, newest first, each with its age.
    pub(super) fn ages(&self, seen: Observation) -> impl Iterator<Item = (Object, Duration)> {
        let newest = seen.newest.mark;
        let limit_ms = i128::try_from(seen.pause_max.as_millis()).unwrap_or(i128::MAX);
        let (mut later_ms, mut pauses_ms) = (i128::from(newest.time_ms), 0_i128);
        let mut ages = Vec::new();
        // `seen_for` does not apply to objects that were stored after `seen.newest`, so skip them.
        let newest_first = self.objects.iter().rev();
        for object in newest_first.skip_while(|it| it.order() > seen.newest.order()) {
            let time_ms = i128::from(object.mark.time_ms);
            // A pause is negative where a clock was set back. It is subtracted, up to the same
            // limit, so that a jump ahead and its correction cancel out.
            pauses_ms += (later_ms - time_ms).clamp(-limit_ms, limit_ms);
            later_ms = time_ms;
            let by_dates = Duration::from_millis(pauses_ms.try_into().unwrap_or(0));
            // Stamps never advance faster than real time, so their difference is a safe age too. It
            // is the larger one after an outage of the writer during which the cluster took writes.
            let stamp = object.mark.position.stamp;
            let by_stamps = Duration::from_nanos(newest.position.stamp.saturating_sub(stamp));
            if object.is_full() {
                ages.push((*object, by_dates.max(by_stamps) + seen.seen_for));
            }
        }
        ages.into_iter()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::archive::{Mark, Timeline};

    #[test]
    fn only_cluster_time_and_short_pauses_count() {
        // Each case has the `(stamp, date)` of its objects in seconds, oldest first, and the
        // expected time from the first object to the last.
        let cases: [(&[(u64, u64)], u64); 4] = [
            // An idle cluster with a correct clock.
            (&[(0, 0), (0, 60), (0, 120), (0, 180)], 180),
            // The clock jumps ahead.
            (&[(0, 0), (0, 60), (1, 9_000_000), (2, 9_000_010)], 170),
            // The clock jumps ahead and is corrected.
            (&[(0, 0), (1, 9_000_000), (2, 20), (3, 30)], 10),
            // The writer is down for 5000 s, which only the stamps prove.
            (&[(0, 0), (5000, 5000), (5001, 9_000_000)], 5001),
        ];
        let timeline = Timeline::new(1, 1);
        for (times, expected) in cases {
            let objects = times.iter().enumerate().map(|(index, (stamp, date))| {
                let (stamp_ns, date_ms) = (stamp * 1_000_000_000, date * 1000);
                let (term, v2_index, revision) = (1, 0, 0);
                let mark = format!("{index}-{term}-{stamp_ns}-{v2_index}-{revision}-{date_ms}");
                Object::new(timeline, None, Mark::parse(&mark).unwrap())
            });
            let catalog = Catalog::new(timeline, objects.collect());
            let ages = catalog.ages(Observation {
                newest: *catalog.objects.last().unwrap(),
                seen_for: Duration::from_secs(7),
                pause_max: Duration::from_secs(100),
            });
            let (_, oldest_age) = ages.last().unwrap();
            assert_eq!(oldest_age.as_secs(), expected + 7, "{times:?}");
        }
    }
}
