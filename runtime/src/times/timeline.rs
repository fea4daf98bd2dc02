//! Records how cluster time relates to the leader's wall clock, for the [`TimeMap`].
//!
//! Cluster time runs at a known rate, but stops during outages. A *span* is a stretch of it with
//! one offset to the wall clock. The leader starts a span when it is elected and when the offset
//! changes, and members exchange their spans. Each member extends a span over the entries of its
//! term, so a term without a span, such as that of an older release, has unknown times.
//!
//! Nothing here is replicated state, and no decision of the cluster depends on it.

use quorate_core::ClusterTime;
use quorate_storage::log_batch::LogBatch;
use serde::{Deserialize, Serialize};

use super::time_map::{Stretch, TimeMap, real_ms};

const SPANS_MAX: usize = 1024;

/// An upper bound on the size of an encoded [`Timeline`], with every varint at its longest.
pub(crate) const BYTES_MAX: usize = 16 + SPANS_MAX * 56;

/// A stretch of cluster time, as one leader's wall clock saw it. Stored and sent to peers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Span {
    pub(crate) term: u64,
    pub(crate) start: ClusterTime,
    /// The stamp of the last entry that is known to be committed in it.
    pub(crate) end: Option<ClusterTime>,
    pub(crate) origin_ms: i64,
    /// A v3 revision that the store had reached at `start`. It gives the time of a state whose own
    /// change is no longer in history.
    pub(crate) revision: i64,
}

impl Span {
    pub(crate) fn time_of(&self, stamp: ClusterTime) -> i64 {
        self.origin_ms.saturating_add(real_ms(stamp))
    }

    const fn key(&self) -> (u64, ClusterTime) {
        (self.term, self.start)
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Timeline(Vec<Span>);

impl Timeline {
    /// Replaces the wall-clock times in `batch`, which this member estimated from its own clock,
    /// with the leader's, where they are known. A backup then agrees with history queries.
    pub(crate) fn date_entries(&self, batch: &mut LogBatch) {
        for (time, entry) in &mut batch.entries {
            let known = self.time_of(entry.id.term.0, entry.stamp);
            *time = known.and_then(|it| it.try_into().ok()).unwrap_or(*time);
        }
    }

    pub(crate) const fn len(&self) -> usize {
        self.0.len()
    }

    /// Adds a span, or extends the known span with the same term and start. Returns whether the
    /// caller should save the timeline to disk. A later end of the newest span needs no saving:
    /// after a restart, `confirm` sets it again from the stamp of the last applied entry.
    pub(crate) fn insert(&mut self, span: Span) -> bool {
        match self.0.binary_search_by_key(&span.key(), Span::key) {
            Ok(position) => {
                let end = &mut self.0[position].end;
                // `None`, a span without committed entries, is less than any end.
                let is_longer = span.end > *end;
                *end = span.end.max(*end);
                let is_newest = position + 1 == self.0.len();
                is_longer && !is_newest
            }
            // The list is full, and this span would be the oldest.
            Err(0) if self.0.len() >= SPANS_MAX => false,
            Err(position) => {
                self.0.insert(position, span);
                self.0.drain(..self.0.len().saturating_sub(SPANS_MAX));
                true
            }
        }
    }

    /// Inserts the newest spans of `other`, and returns whether any was worth saving.
    pub(crate) fn merge(&mut self, other: &Self) -> bool {
        let newest = &other.0[other.len().saturating_sub(SPANS_MAX)..];
        let mut is_worth_saving = false;
        for &span in newest {
            is_worth_saving |= self.insert(span);
        }
        is_worth_saving
    }

    /// Records that an entry of `term` with this stamp is committed. Extends its span up to it.
    pub(crate) fn confirm(&mut self, term: u64, stamp: ClusterTime) {
        let earlier = self.0.partition_point(|span| span.key() <= (term, stamp));
        if let Some(span) = self.0[..earlier].last_mut().filter(|it| it.term == term) {
            span.end = span.end.max(Some(stamp));
        }
    }

    /// The Unix time in milliseconds of a committed entry, if a span of its term starts by then.
    pub(crate) fn time_of(&self, term: u64, stamp: ClusterTime) -> Option<i64> {
        let earlier = self.0.partition_point(|span| span.key() <= (term, stamp));
        let span = self.0[..earlier].last().filter(|it| it.term == term)?;
        Some(span.time_of(stamp))
    }

    pub(crate) fn dates(&self) -> Dates {
        let mut spans: Vec<(Span, ClusterTime)> = Vec::new();
        // Go from the newest span to the oldest, so that each can be cut where the next begins.
        for &span in self.0.iter().rev() {
            let end = match spans.last() {
                // A leader's span lasts until its next one, even if no member saw its last entry.
                Some((next, _)) if next.term == span.term => before(next.start),
                // The last span of a term ends at its last committed entry. If it has none, the
                // minimum is `None`, and the span is left out.
                Some((next, _)) => span.end.min(before(next.start)),
                None => span.end,
            };
            spans.extend(end.filter(|&end| end >= span.start).map(|end| (span, end)));
        }
        spans.reverse();
        let stretches = spans.iter().map(|&(span, end)| Stretch {
            term: span.term,
            start: span.start,
            end,
            origin_ms: span.origin_ms,
        });
        let map = TimeMap::new(stretches.collect());
        Dates { spans, map }
    }
}

fn before(stamp: ClusterTime) -> Option<ClusterTime> {
    stamp.0.checked_sub(1).map(ClusterTime)
}

#[derive(Clone, Debug)]
pub(crate) struct Dates {
    pub(crate) spans: Vec<(Span, ClusterTime)>,
    pub(crate) map: TimeMap,
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use quorate_core::time::certain;

    use super::*;
    use crate::times::time_map::origin;

    fn stamp(seconds: u64) -> ClusterTime {
        ClusterTime::ZERO + certain(Duration::from_secs(seconds))
    }

    /// A span that begins `start` real seconds into cluster time, at the Unix time `unix`.
    fn span(term: u64, start: u64, unix: i64) -> Span {
        Span {
            term,
            start: stamp(start),
            end: None,
            origin_ms: origin(stamp(start), unix * 1000),
            revision: 0,
        }
    }

    fn times<const N: usize>(timeline: &Timeline, seconds: [u64; N]) -> [Option<i64>; N] {
        let dates = timeline.dates();
        seconds.map(|it| Some((dates.map.time_of(stamp(it))? + 500) / 1000))
    }

    #[test]
    fn an_outage_shifts_only_later_times() {
        let mut timeline = Timeline::default();
        timeline.insert(span(1, 10, 1000));
        timeline.confirm(1, stamp(259_210));
        // This leader committed nothing.
        timeline.insert(span(2, 259_215, 400_000));
        timeline.insert(span(3, 259_211, 500_000));
        timeline.confirm(3, stamp(259_220));
        assert_eq!(
            times(&timeline, [9, 10, 259_210, 259_220, 259_221]),
            [None, Some(1000), Some(260_200), Some(500_009), None]
        );
    }

    #[test]
    fn a_term_without_a_span_has_unknown_times() {
        let mut timeline = Timeline::default();
        timeline.insert(span(1, 0, 1000));
        timeline.confirm(1, stamp(10));
        timeline.confirm(2, stamp(20));
        timeline.insert(span(3, 30, 2000));
        timeline.confirm(3, stamp(30));
        assert_eq!(
            times(&timeline, [10, 20, 30]),
            [Some(1010), None, Some(2000)]
        );
    }

    #[test]
    fn members_converge_on_the_newest_spans() {
        let [mut even, mut odd] = [0, 1].map(|parity| {
            let mut timeline = Timeline::default();
            for term in (parity..3000).step_by(2) {
                timeline.insert(Span {
                    term: u64::MAX - term,
                    start: ClusterTime(u64::MAX),
                    end: Some(ClusterTime(u64::MAX)),
                    origin_ms: i64::MIN,
                    revision: i64::MIN,
                });
            }
            timeline
        });
        assert!(even.merge(&odd) && odd.merge(&even));
        assert!(!even.merge(&odd));
        assert_eq!((even.len(), &even), (SPANS_MAX, &odd));
        assert!(postcard::to_allocvec(&even).expect("plain data").len() <= BYTES_MAX);
    }
}
