//! Computes a lower bound for the age of each full backup, so that a jump of a wall clock cannot
//! make one expire early.
//!
//! The writer (the process that maintains the archive) and the members may share a wrong clock, and
//! a deletion cannot be undone when that clock is corrected. The clock may have been wrong since
//! the writer started, so the evidence must come from the archive. There, a jump looks like a long
//! pause between two objects, so each pause counts only up to a limit.

use std::time::Duration;

use super::{Catalog, Object};

/// The writer's measure of time, which needs no wall clock.
#[derive(Clone, Copy, Debug)]
pub(super) struct Observation {
    /// The last object of a listing.
    pub(super) newest: Object,
    /// The monotonic time since a listing first showed it.
    pub(super) seen_for: Duration,
    /// The longest pause between two objects of a running writer.
    pub(super) pause_max: Duration,
}

impl Catalog {
    /// The full backups, newest first, each with its age. A jump of a clock adds at most
    /// `pause_max` to an age.
    pub(super) fn ages(&self, seen: Observation) -> impl Iterator<Item = (Object, Duration)> {
        let end = seen.newest.mark;
        let limit_ms = i128::try_from(seen.pause_max.as_millis()).unwrap_or(i128::MAX);
        let (mut later_ms, mut covered_ms) = (i128::from(end.time_ms), 0_i128);
        let objects = self.objects.iter().rev();
        let objects = objects.skip_while(move |it| it.order() > seen.newest.order());
        objects.filter_map(move |object| {
            let time_ms = i128::from(object.mark.time_ms);
            covered_ms += (later_ms - time_ms).clamp(-limit_ms, limit_ms);
            later_ms = time_ms;
            let covered = Duration::from_millis(covered_ms.try_into().unwrap_or(0));
            // Cluster time (the entries' stamps) never runs fast, so it is a second lower bound. It
            // also advances while the writer is down, unless the cluster is idle or down too.
            let stamps = (end.position.stamp).saturating_sub(object.mark.position.stamp);
            let age = covered.max(Duration::from_nanos(stamps)) + seen.seen_for;
            object.is_full().then_some((*object, age))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::archive::{Mark, Timeline};

    #[test]
    fn only_cluster_time_and_short_pauses_count() {
        // The cluster time and the date of each object in seconds, and the age of the first.
        let cases: [(&[(u64, u64)], u64); 4] = [
            (&[(0, 0), (0, 60), (0, 120), (0, 180)], 180),
            (&[(0, 0), (0, 60), (1, 9_000_000), (2, 9_000_010)], 170),
            (&[(0, 0), (1, 9_000_000), (2, 20), (3, 30)], 10),
            (&[(0, 0), (5000, 5000), (5001, 9_000_000)], 5001),
        ];
        let timeline = Timeline::new(1, 1);
        for (times, expected) in cases {
            let objects = times.iter().enumerate().map(|(index, (stamp, time))| {
                let mark = format!("{index}-1-{stamp}000000000-0-0-{time}000");
                Object {
                    timeline,
                    after: None,
                    mark: Mark::parse(&mark).unwrap(),
                    is_encrypted: false,
                    bytes: 0,
                    version: 0,
                }
            });
            let catalog = Catalog::new(timeline, objects.collect());
            let ages = catalog.ages(Observation {
                newest: *catalog.objects.last().unwrap(),
                seen_for: Duration::from_secs(7),
                pause_max: Duration::from_secs(100),
            });
            assert_eq!(ages.last().unwrap().1.as_secs(), expected + 7, "{times:?}");
        }
    }
}
