//! Lists the retained changes in pages, and finds the revision at a cluster time.
//!
//! Unlike watches, these reads disregard v3 compaction, which hides history without deleting it.
//!
//! History is divided into *slices* of consecutive events, of which older ones are only on disk.

use alloc::sync::Arc;
use alloc::vec::Vec;

use super::{KeyRange, KeyValue, WatchEvent};
use crate::ids::V3Revision;
use crate::store::history::{KeyFilter, Segment, SegmentRows};
use crate::store::tag::Effect;
use crate::store::{Action, Event, HistoryLost, NodeState, SliceEvents, SliceId, Store};
use crate::time::ClusterTime;

/// A page ends at the next revision once it has visited this many rows.
const PAGE_ROWS_MAX: usize = 1 << 18;
/// The most slices that a page reads from disk.
const PAGE_LOADS_MAX: usize = 2;
/// The size of an event besides its key and values.
const EVENT_BYTES: usize = 320;

/// A member's history at one moment. Later changes to the store do not affect it.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct HistoryView {
    /// The last revision whose events are all included.
    pub revision: V3Revision,
    /// The oldest revision whose events this member retains.
    pub oldest: V3Revision,
    /// The revision of the last explicit compaction, or -1.
    pub compacted: V3Revision,
    clock: ClusterTime,
    segments: Vec<Segment>,
}

/// A position in the events of a key range. It is the same on every member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct HistoryPosition {
    /// The revision.
    pub revision: V3Revision,
    /// How many of that revision's events in the range precede it.
    pub offset: usize,
}

/// Selects a page of changes.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct HistoryQuery {
    /// The keys.
    pub keys: KeyRange,
    /// Where the page starts.
    pub from: HistoryPosition,
    /// The last revision to include.
    pub to: V3Revision,
    /// The page ends at the next revision once it has this many events.
    pub limit: usize,
    /// The page's size limit. Only a revision that exceeds it alone is divided between pages.
    pub bytes_max: usize,
    /// Whether values count toward the size.
    pub has_values: bool,
    /// Lists TTL changes instead of the keys' changes: those in which a v2 directory among or above
    /// the keys gained or lost a TTL, or a v2 refresh gave one of the keys a TTL. Such a change has
    /// the revision that was current after it.
    pub lists_directories: bool,
}

/// Consecutive changes, oldest first.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct HistoryPage {
    /// The changes.
    pub events: Vec<HistoryEvent>,
    /// Their approximate size.
    pub bytes: usize,
    /// Where the next page starts, unless this is the last.
    pub next: Option<HistoryPosition>,
}

/// A change to one key.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct HistoryEvent {
    /// The change as a watch reports it.
    pub change: WatchEvent,
    /// The revision after the change.
    pub revision: V3Revision,
    /// The cluster time of its log entry.
    pub at: ClusterTime,
    /// Whether a TTL or a lease expired.
    pub is_expiry: bool,
    /// The end of the key's v2 TTL after the change.
    pub deadline: Option<ClusterTime>,
    /// The end of its v2 TTL before the change.
    pub previous_deadline: Option<ClusterTime>,
}

/// A needed revision has left the history, or its file cannot be read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct HistoryGone {
    /// The next revision that may be available.
    pub oldest: V3Revision,
}

impl Store {
    /// Captures the history. The cost depends on the number of slices, not on their contents.
    #[must_use]
    pub fn history_view(&self) -> HistoryView {
        let revision = self.recorded_v3_revision();
        let oldest = self.history.v3_floor.max(self.history.evicted_floor());
        let oldest = oldest.max(1);
        HistoryView {
            revision,
            oldest,
            compacted: self.v3_compacted(),
            clock: self.clock,
            segments: self.history.segments(oldest - 1, revision),
        }
    }
}

impl HistoryPosition {
    /// The position after the first `offset` events of `revision`.
    #[must_use]
    pub const fn new(revision: V3Revision, offset: usize) -> Self {
        Self { revision, offset }
    }
}

impl HistoryQuery {
    /// A query without limits.
    #[must_use]
    pub const fn new(keys: KeyRange, from: HistoryPosition) -> Self {
        Self {
            keys,
            from,
            to: V3Revision::MAX,
            limit: usize::MAX,
            bytes_max: usize::MAX,
            has_values: true,
            lists_directories: false,
        }
    }

    fn selects(&self, row: &Event) -> bool {
        if !self.lists_directories {
            return row.effect() != Effect::None && self.keys.contains(&row.path);
        }
        let had_ttl = row.previous.as_ref().is_some_and(|it| it.lease.is_some());
        if row.node.value.is_some() {
            let gains_ttl = !had_ttl && row.node.lease.is_some();
            return gains_ttl && row.effect() == Effect::None && self.keys.contains(&row.path);
        }
        let below = self.keys.key.strip_prefix(&row.path[..]);
        had_ttl != row.node.lease.is_some()
            && (self.keys.contains(&row.path) || below.is_some_and(|it| it.starts_with(b"/")))
    }
}

impl HistoryView {
    /// Reads a page. It may be empty and still have a successor. `load` reads a slice from disk.
    ///
    /// # Errors
    /// The page would need a revision that is not available.
    pub fn page(
        &self,
        query: &HistoryQuery,
        load: &mut dyn FnMut(SliceId) -> Result<SliceEvents, HistoryLost>,
    ) -> Result<HistoryPage, HistoryGone> {
        let (from, to) = (query.from.revision, query.to.min(self.revision));
        if from < self.oldest {
            let oldest = self.oldest;
            return Err(HistoryGone { oldest });
        }
        let single_key = query.keys.end.is_empty() && !query.lists_directories;
        let hash = single_key.then(|| KeyFilter::hash(&query.keys.key));
        let mut page = HistoryPage::default();
        let (mut visited, mut loads, mut skipped) = (0, 0, 0);
        // The revision being read, and the size of the page before it in events and bytes.
        let (mut revision, mut complete) = (from, (0, 0));
        let mut passed = from - 1;
        for segment in &self.segments[self.segments.partition_point(|it| it.last < from)..] {
            let first = core::mem::replace(&mut passed, segment.last).saturating_add(1);
            let filter = segment.keys.as_ref().zip(hash);
            if filter.is_some_and(|(keys, hash)| !keys.may_contain(hash)) {
                continue;
            }
            // Slices end between revisions, and all those on disk precede the open one.
            if matches!(segment.rows, SegmentRows::Cold(_)) {
                if first > to || loads == PAGE_LOADS_MAX {
                    page.next = (first <= to).then_some(HistoryPosition::new(first, 0));
                    return Ok(page);
                }
                loads += 1;
            }
            let rows = rows_of(segment, load)?;
            for row in &rows[rows.partition_point(|row| row.v3_revision() < from)..] {
                if row.v3_revision() > to {
                    return Ok(page);
                }
                if row.v3_revision() > revision {
                    (revision, complete) = (row.v3_revision(), (page.events.len(), page.bytes));
                    if page.events.len() >= query.limit.max(1) || visited >= PAGE_ROWS_MAX {
                        page.next = Some(HistoryPosition::new(revision, 0));
                        return Ok(page);
                    }
                }
                visited += 1;
                if !query.selects(row) {
                    continue;
                }
                if revision == from && skipped < query.from.offset {
                    skipped += 1;
                    continue;
                }
                let payload = match query.has_values {
                    true => row.payload_bytes(),
                    false => row.path.len(),
                };
                let bytes = EVENT_BYTES + row.path.len() + payload;
                if !page.events.is_empty() && page.bytes + bytes > query.bytes_max {
                    let mut offset = page.events.len() + if revision == from { skipped } else { 0 };
                    if complete.0 > 0 {
                        page.events.truncate(complete.0);
                        (page.bytes, offset) = (complete.1, 0);
                    }
                    page.next = Some(HistoryPosition::new(revision, offset));
                    return Ok(page);
                }
                page.bytes += bytes;
                page.events.extend(HistoryEvent::of(row));
            }
        }
        Ok(page)
    }

    /// The revision after the entries stamped up to `stamp`, or `None` if no retained change is
    /// that old. Reads at most one slice.
    ///
    /// # Errors
    /// That slice cannot be read.
    pub fn revision_at(
        &self,
        stamp: ClusterTime,
        load: &mut dyn FnMut(SliceId) -> Result<SliceEvents, HistoryLost>,
    ) -> Result<Option<V3Revision>, HistoryGone> {
        let earlier = self.segments.partition_point(|it| match &it.rows {
            SegmentRows::Hot(rows) => rows.last().is_none_or(|row| row.at <= stamp),
            SegmentRows::Cold(info) => info.at <= stamp,
        });
        let mut found = self.segments[..earlier].last().map(|it| it.last);
        if stamp >= self.clock {
            found = Some(self.revision);
        } else if let Some(segment) = self.segments.get(earlier) {
            let rows = rows_of(segment, load)?;
            let row = rows[..rows.partition_point(|row| row.at <= stamp)].last();
            found = found.max(row.map(|row| row.v3_revision()));
        }
        Ok(found.map(|revision| revision.min(self.revision)))
    }

    /// The cluster time of the oldest retained change, or of the last entry if there is none.
    ///
    /// # Errors
    /// Its slice cannot be read.
    pub fn oldest_stamp(
        &self,
        load: &mut dyn FnMut(SliceId) -> Result<SliceEvents, HistoryLost>,
    ) -> Result<ClusterTime, HistoryGone> {
        let Some(segment) = self.segments.first() else {
            return Ok(self.clock);
        };
        let rows = rows_of(segment, load)?;
        let first = rows.get(rows.partition_point(|row| row.v3_revision() < self.oldest));
        Ok(first.map_or(self.clock, |row| row.at))
    }
}

impl HistoryEvent {
    fn of(row: &Arc<Event>) -> Option<Self> {
        let tag = row.tag()?;
        // A row also shows a v3 lease as a TTL.
        let deadline = |node: Option<&NodeState>, lease: i64| {
            Some(node?.lease.filter(|_| lease == 0)?.deadline)
        };
        let mut change = WatchEvent::of(row)?;
        if row.node.value.is_none() {
            change.is_delete = row.action.removes();
            change.kv = KeyValue {
                key: change.kv.key,
                mod_revision: tag.revision,
                ..KeyValue::default()
            };
        }
        Some(Self {
            change,
            revision: row.v3_revision(),
            at: row.at,
            is_expiry: row.action == Action::Expire,
            deadline: deadline(Some(&row.node), tag.lease),
            previous_deadline: deadline(row.previous.as_ref(), tag.before.lease),
        })
    }
}

fn rows_of(
    segment: &Segment,
    load: &mut dyn FnMut(SliceId) -> Result<SliceEvents, HistoryLost>,
) -> Result<SliceEvents, HistoryGone> {
    let oldest = segment.last.saturating_add(1);
    segment.load(load).or(Err(HistoryGone { oldest }))
}
