//! Addresses history by v3 revision. A slice never ends inside a revision's events.
//!
//! A slice's `revision` is the v3 revision at its end, or 0 if it predates v3.

use alloc::collections::BTreeMap;
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::ops::Range;

use super::{Closed, EventLocation, History, Open, SliceEvents, SliceId, SliceInfo};
use crate::ids::V3Revision;
use crate::store::SystemTable;
use crate::store::{Record, Row, RowKey, Settings, reserved};
use crate::time::ClusterTime;

/// The most slices that are kept beyond the limits because the first is pinned; see `is_pinned`.
const PINNED_SLICES_MAX: usize = 1024;

/// A closed slice or a part of the open one, in a form that a read can hold after the store has
/// changed.
#[derive(Clone, Debug)]
pub(in crate::store) struct Segment {
    pub(in crate::store) last: V3Revision,
    pub(in crate::store) rows: SegmentRows,
}

#[derive(Clone, Debug)]
pub(in crate::store) enum SegmentRows {
    Hot(SliceEvents),
    Cold(Arc<SliceInfo>),
}

impl Segment {
    pub(super) fn into_hot(self) -> Option<SliceEvents> {
        match self.rows {
            SegmentRows::Hot(rows) => Some(rows),
            SegmentRows::Cold(_) => None,
        }
    }
}

impl Closed {
    /// The row that holds the slice's last revision, unless the slice predates v3.
    pub(super) fn revision_row(&self) -> Option<(RowKey, Row)> {
        let key = SystemTable::SliceRevisions.key(&self.info.id.revision.0.to_be_bytes());
        (self.revision > 0).then(|| (key, reserved::row(&self.revision)))
    }

    fn segment(&self) -> Segment {
        let cold = || SegmentRows::Cold(self.info.clone());
        Segment {
            last: self.revision,
            rows: self.events.clone().map_or_else(cold, SegmentRows::Hot),
        }
    }

    pub(super) const fn floor_after(&self) -> i64 {
        if self.revision > 0 {
            self.revision + 1
        } else {
            0
        }
    }
}

impl Open {
    fn last_part(&self) -> Option<Segment> {
        let rows = &self.events[self.rows_in_parts..];
        Some(Segment {
            last: rows.last()?.v3_revision(),
            rows: SegmentRows::Hot(rows.into()),
        })
    }
}

impl History {
    /// Copies the newest records of the open slice into a new immutable part, if there are more
    /// than `rows_min`. Reads share the parts, so that none has to copy the slice.
    pub(in crate::store) fn end_part(&mut self, rows_min: usize) {
        let open = &mut self.open;
        if open.events.len() - open.rows_in_parts > rows_min {
            open.parts.extend(open.last_part());
            open.rows_in_parts = open.events.len();
        }
    }

    /// An upper bound on the `Arc` clones that [`segments`](Self::segments) makes.
    pub(in crate::store) fn references(&self) -> usize {
        let open = &self.open;
        self.closed.len() + open.parts.len() + open.events.len() - open.rows_in_parts
    }

    pub(in crate::store) fn revision_rows(&self) -> impl Iterator<Item = (RowKey, Row)> {
        self.closed.iter().filter_map(Closed::revision_row)
    }

    /// Restores each closed slice's last revision from `saved`, which is keyed by the slice's first
    /// v2 index. Returns whether all were used, and revisions never decrease up to `current`.
    pub(in crate::store) fn restore_revisions(
        &mut self,
        mut saved: BTreeMap<u64, i64>,
        current: V3Revision,
    ) -> bool {
        for slice in &mut self.closed {
            slice.revision = saved.remove(&slice.info.id.revision.0).unwrap_or(0);
        }
        let closed = self.closed.iter().map(|slice| slice.revision);
        let open = self.open.events.iter().map(Record::v3_revision);
        saved.is_empty()
            && [0]
                .into_iter()
                .chain(closed)
                .chain(open)
                .chain([current])
                .is_sorted()
    }

    /// The oldest revision that this member can serve, given the slices that it has evicted from
    /// its disk and the events that it has lost to corruption. 0 if there are none.
    pub(in crate::store) fn evicted_floor(&self) -> i64 {
        let evicted = self.last_evicted().map_or(0, Closed::floor_after);
        let (_, after_lost) = self.after_lost;
        evicted.max(after_lost)
    }

    pub(in crate::store) fn locate_v3(&self, revision: V3Revision) -> EventLocation<'_> {
        let rows = match self
            .closed
            .get(self.closed.partition_point(|it| it.revision < revision))
        {
            Some(Closed {
                events: Some(events),
                ..
            }) => &events[..],
            Some(Closed { info, .. }) => return EventLocation::Cold(info),
            None => &self.open.events,
        };
        EventLocation::Hot(&rows[rows.partition_point(|row| row.v3_revision() < revision)..])
    }

    pub(in crate::store) fn last_revision_of(&self, id: SliceId) -> V3Revision {
        self.closed[self.closed.partition_point(|it| it.info.id < id)].revision
    }

    pub(in crate::store) fn segments(
        &self,
        after: V3Revision,
        through: V3Revision,
    ) -> Vec<Segment> {
        let (_, after_lost) = self.after_lost;
        assert!(
            after >= through || after + 1 >= after_lost,
            "revision {after} is followed by lost rows"
        );
        let mut segments = Vec::new();
        let mut reached = after;
        for slice in self
            .closed
            .range(self.closed.partition_point(|it| it.revision <= after)..)
        {
            if reached < through && reached < slice.revision {
                reached = slice.revision;
                segments.push(slice.segment());
            }
        }
        if reached < through {
            let parts = &self.open.parts;
            let parts = &parts[parts.partition_point(|it| it.last <= reached)..];
            // A part can end inside a revision, so the one after `through` may be needed too.
            let needed = parts.partition_point(|it| it.last <= through) + 1;
            segments.extend(parts.iter().take(needed).cloned());
            if needed > parts.len() {
                segments.extend(self.open.last_part());
            }
        }
        segments
    }

    /// All records that this member stores. [`segments`](Self::segments) leaves out the slices that
    /// add no revision, such as those full of v2 refreshes.
    pub(in crate::store) fn stored_segments(&self) -> Vec<Segment> {
        let evicted = self.last_evicted().map(|it| it.info.id);
        let closed = self.closed.iter().filter(|it| Some(it.info.id) > evicted);
        let open = self.open.parts.iter().cloned().chain(self.open.last_part());
        closed.map(Closed::segment).chain(open).collect()
    }

    /// Applies `Settings::history_events` to the v3 floor, after an entry that advanced the
    /// revision over `revisions`.
    pub(super) fn limit_revisions(&mut self, settings: &Settings, revisions: &Range<i64>) {
        if settings.history_events > 0 {
            let by_count = (revisions.end + 1).saturating_sub_unsigned(settings.history_events);
            self.v3_floor = self.v3_floor.max(by_count.min(revisions.start + 1));
        }
    }

    /// Whether the first slice is *pinned*: it stays despite the limits, because it holds the
    /// newest revision, from which clients watch an idle cluster. Later slices cannot be dropped
    /// before it, and v2 TTL refreshes keep adding those without a new revision. So the pin ends
    /// once they exceed the size limit, or `PINNED_SLICES_MAX`.
    pub(super) fn is_pinned(
        &self,
        first: &Closed,
        settings: &Settings,
        revision: V3Revision,
    ) -> bool {
        first.revision == revision
            && self.v3_floor.max(1) <= revision
            && self.bytes() - first.info.bytes <= settings.history_bytes
            && self.closed.len() <= PINNED_SLICES_MAX
    }

    /// Moves the v2 floor as if the pinned slice and the outdated ones after it were dropped.
    pub(super) fn hide_pinned(&mut self, settings: &Settings, clock: ClusterTime) {
        let outdated = self
            .closed
            .partition_point(|it| clock.since(it.info.at) > settings.history_age);
        let last = &self.closed[outdated.saturating_sub(1)];
        self.oldest = self.oldest.max(last.info.last_index.next());
    }
}
