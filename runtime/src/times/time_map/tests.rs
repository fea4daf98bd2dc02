//! Compares the map with a model that knows what the leader's clock showed at every moment.

use std::collections::BTreeSet;
use std::convert::Infallible;

use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::*;
use crate::times::timeline::{Span, Timeline};

const HOUR: i64 = 3_600_000;
const START: i64 = 1_800_000_000_000;

/// A cluster whose leader's clock can jump, with the time maps that a member and a backup would
/// build for it.
#[derive(Default)]
struct Model {
    term: u64,
    elapsed: i64,
    clock: i64,
    /// The cluster time and the wall-clock time of each change. Their count is the revision.
    changes: Vec<(ClusterTime, i64)>,
    /// The periods that the clock went through, each with the revision during it.
    shown: Vec<(i64, i64, usize)>,
    last: (u64, ClusterTime),
    span: Option<Span>,
    /// What the members know, and what a backup holds.
    timeline: Timeline,
    backup: TimeMap,
}

impl Model {
    fn new() -> Self {
        let mut model = Self {
            clock: START,
            elapsed: 1,
            ..Self::default()
        };
        model.elect();
        model
    }

    fn stamp(&self) -> ClusterTime {
        let elapsed = Duration::from_millis(self.elapsed.unsigned_abs());
        ClusterTime::ZERO + certain(elapsed + Duration::from_micros(500))
    }

    fn advance(&mut self, ms: i64) {
        self.advance_during_outage(ms);
        self.elapsed += ms;
    }

    fn advance_during_outage(&mut self, ms: i64) {
        let revision = self.changes.len();
        self.shown.push((self.clock, self.clock + ms, revision));
        self.clock += ms;
    }

    fn elect(&mut self) {
        self.term += 1;
        self.append();
    }

    /// Appends an entry that changes no key. A new term or clock offset starts a new span.
    fn append(&mut self) {
        let (term, stamp) = (self.term, self.stamp());
        let origin_ms = origin(stamp, self.clock);
        let start = match self.span {
            Some(span) if span.term != term => Some(stamp),
            Some(span) => (span.origin_ms != origin_ms).then_some(next_stamp(self.last.1)),
            None => Some(stamp),
        };
        if let Some(start) = start {
            let span = Span {
                term,
                start,
                end: None,
                origin_ms,
                revision: 0,
            };
            self.timeline.insert(*self.span.insert(span));
        }
        self.timeline.confirm(term, stamp);
        self.backup.push(self.last, (term, stamp), self.clock, 0);
        self.last = (term, stamp);
    }

    fn write(&mut self) -> i64 {
        self.append();
        self.changes.push((self.stamp(), self.clock));
        let date = self.clock;
        self.advance(10);
        date
    }

    /// Looks up a time, and checks that a member and a backup agree on the result.
    fn locate(&self, time_ms: i64) -> Located<usize> {
        let state_at = |stamp| {
            let revision = self.changes.partition_point(|it| it.0 <= stamp);
            Ok::<_, Infallible>(revision)
        };
        let [Ok(member), Ok(backup)] =
            [&self.timeline.dates().map, &self.backup].map(|it| it.locate(time_ms, state_at));
        assert_eq!(member, backup, "at {time_ms}");
        member
    }

    fn revision_at(&self, time_ms: i64) -> Option<usize> {
        match self.locate(time_ms) {
            Located::At(revision, _) => Some(revision),
            Located::Before | Located::After(_) | Located::Undated(_) | Located::Ambiguous(..) => {
                None
            }
        }
    }

    fn occurrences(&self, time_ms: i64) -> BTreeSet<usize> {
        let periods = self.shown.iter();
        let periods = periods.filter(|(from, to, _)| (*from..*to).contains(&time_ms));
        periods.map(|it| it.2).collect()
    }
}

#[test]
fn a_brief_clock_error_does_not_affect_other_times() {
    for error in [-HOUR, HOUR] {
        let mut model = Model::new();
        model.advance(2 * HOUR);
        let good = model.write();
        model.advance(5000);
        let mistake = model.write();
        model.advance(5000);
        model.clock += error;
        let glitch = model.write();
        model.clock -= error;
        model.write();
        model.advance(2 * HOUR);
        model.write();
        let times = [good, mistake - 1, mistake, mistake + 2000, mistake + 60_000];
        let found = times.map(|time| model.revision_at(time));
        assert_eq!(found, [1, 1, 2, 2, 4].map(Some));
        assert!(matches!(model.locate(glitch), Located::Ambiguous(..)));
    }
}

#[test]
fn a_time_that_occurred_twice_is_ambiguous_unless_nothing_changed_in_between() {
    let mut model = Model::new();
    let first = model.write();
    model.advance(30_000);
    model.write();
    model.advance(30_000);
    model.append();
    model.clock -= 50_000;
    model.advance(100_000);
    model.write();
    assert_eq!(model.revision_at(first + 5000), Some(1));
    assert_eq!(model.locate(first + 20_000), Located::Ambiguous(Some(1), 2));
    assert_eq!(model.revision_at(first + 40_000), Some(2));
}

#[test]
fn a_time_before_the_map_that_a_clock_correction_skips_is_ambiguous() {
    let mut model = Model::new();
    model.write();
    model.clock -= HOUR;
    model.write();
    model.clock += HOUR;
    model.write();
    assert_eq!(model.locate(START - 60_000), Located::Ambiguous(None, 2));
    assert_eq!(model.locate(START - 2 * HOUR), Located::Before);
    assert_eq!(model.locate(i64::MAX), Located::After(3));
}

#[test]
fn a_time_among_missing_entries_is_undated() {
    let mut map = TimeMap::default();
    let entry = |seconds: u64| (1, ClusterTime::ZERO + certain(Duration::from_secs(seconds)));
    map.push(entry(1), entry(2), 2000, 0);
    map.push(entry(8), entry(9), 9000, 0);
    map.idle_until(20_000);
    let locate = |time| {
        let Ok(found) = map.locate(time, |it| Ok::<_, Infallible>(real_ms(it).min(9000) / 900));
        found
    };
    assert_eq!(locate(5000), Located::Undated(2));
    assert!(matches!(locate(20_000), Located::At(10, _)));
    assert_eq!(locate(20_001), Located::After(10));
}

#[test]
fn a_stamp_round_trips_through_its_time() {
    let stretch = Model::new().backup.0[0];
    for nanos in (0..1000).map(|n| 5_000_000_000 + n * 987_654_321_987) {
        let time = stretch.time_of(ClusterTime(nanos));
        assert!(stretch.stamp_at(time - 1) < ClusterTime(nanos));
        assert!(stretch.stamp_at(time) >= ClusterTime(nanos));
    }
}

/// In a third of the seeds the clock never jumps, and every time that it showed must resolve.
#[test]
fn a_time_resolves_to_its_only_matching_state_or_is_refused() {
    let (mut resolved, mut refused) = (0, 0);
    for seed in 0..1000 {
        let mut draws = 0_u64..;
        let mut below = |end: i64| {
            let draw = draws.next().unwrap_or(0).to_le_bytes();
            (xxh3_64_with_seed(&draw, seed) % end.unsigned_abs()).cast_signed()
        };
        let (mut model, has_jumps) = (Model::new(), seed % 3 > 0);
        for _ in 0..30 {
            let scale = [100, 5000, HOUR][usize::try_from(below(3)).expect("an index")];
            model.advance(1 + below(scale));
            let jump = (1000 + below(scale)) * (below(2) * 2 - 1) * i64::from(has_jumps);
            match below(20) {
                // The clock jumps while the cluster is idle.
                0 => {
                    model.clock += jump;
                    model.advance(below(scale));
                    model.append();
                }
                // A leader with another clock takes over.
                1 => {
                    model.clock += jump;
                    model.elect();
                }
                2 => {
                    model.advance_during_outage(1000 + below(scale));
                    model.elect();
                }
                // The clock is wrong for a single write.
                3 => {
                    model.clock += jump;
                    model.write();
                    model.clock -= jump;
                    model.append();
                }
                4..=6 => model.append(),
                _ => drop(model.write()),
            }
        }
        model.advance(1000);
        model.append();
        let dates = model.changes.iter().map(|it| it.1);
        for time in dates.flat_map(|it| [it - 1, it, it + 1, it + below(HOUR)]) {
            let (found, actual) = (model.revision_at(time), model.occurrences(time));
            let context = format!("seed {seed}, time {time}: {found:?}, really {actual:?}");
            match found {
                Some(found) => assert!(actual.iter().all(|&it| it == found), "{context}"),
                None => assert!(has_jumps || actual.is_empty(), "{context}"),
            }
            if has_jumps && actual.len() == 1 {
                resolved += usize::from(found.is_some());
                refused += usize::from(found.is_none());
            }
        }
        let map = model.timeline.dates().map;
        let mut changes = model.changes.iter();
        assert!(changes.all(|&(stamp, date)| map.time_of(stamp) == Some(date)));
    }
    assert!(resolved > 5 * refused, "{resolved} against {refused}");
}
