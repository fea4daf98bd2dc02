//! Lists the retained changes in pages, and finds the revision at a cluster time.
//!
//! Unlike watches, these reads disregard v3 compaction, which hides history without deleting it.

use alloc::vec::Vec;

use super::{KeyRange, KeyValue, WatchEvent};
use crate::ids::V3Revision;
use crate::store::history::{Segment, SegmentRows, WholeSlices};
use crate::store::tag::Effect;
use crate::store::{
    Action, Event, HistoryLost, NodeState, Record, SliceEvents, SliceId, SliceReader, Store,
    Stored, Value, ValueRef, ValueSource,
};
use crate::time::ClusterTime;

/// A page ends at the next revision once it has visited this many records.
const PAGE_ROWS_MAX: usize = 1 << 18;
/// The most slices that a page reads from disk.
const PAGE_LOADS_MAX: usize = 2;
const EVENT_BYTES: usize = 320;

/// A member's history at one moment. Later changes to the store do not affect it.
#[derive(Clone, Debug)]
pub struct HistoryView {
    /// The last revision whose events are all included.
    pub revision: V3Revision,
    /// The oldest revision whose events this member retains.
    pub oldest: V3Revision,
    /// The revision of the last explicit compaction, or -1.
    pub compacted: V3Revision,
    clock: ClusterTime,
    source: ValueSource,
    segments: Vec<Segment>,
    stored: Vec<Segment>,
}

/// A position in the events of a key range. It is the same on every member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HistoryPosition {
    /// The revision.
    pub revision: V3Revision,
    /// How many of that revision's events in the range precede it.
    pub offset: usize,
}

/// Selects a page of changes.
#[derive(Clone, Debug)]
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
    /// Whether the values that would have to be read from disk are left empty.
    pub omits_values: bool,
    /// Lists TTL changes instead of the keys' changes: a v2 directory in the range, or above its
    /// first key, gained or lost a TTL, or a v2 refresh gave a key in the range a TTL. These take
    /// no v3 revision, so each is reported at the revision that was current after it.
    pub lists_directories: bool,
}

/// Consecutive changes, oldest first.
#[derive(Clone, Debug, Default)]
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
pub struct HistoryEvent {
    /// The change as a watch reports it.
    pub change: WatchEvent,
    /// The size of its value and the previous one, even if the query omits them.
    pub value_bytes: usize,
    /// The revision after the change.
    pub revision: V3Revision,
    /// The cluster time of its log entry.
    pub at: ClusterTime,
    /// Whether a TTL or a lease expired.
    pub is_expiry: bool,
    /// Whether this is a put that came through v2.
    pub is_v2_put: bool,
    /// The end of the key's v2 TTL after the change.
    pub deadline: Option<ClusterTime>,
    /// The end of its v2 TTL before the change.
    pub previous_deadline: Option<ClusterTime>,
}

/// A needed revision has left the history, or its file cannot be read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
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
            source: self.source().clone(),
            segments: self.history.segments(oldest - 1, revision),
            stored: self.history.stored_segments(),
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
            omits_values: false,
            lists_directories: false,
        }
    }

    fn selects(&self, record: &Record) -> bool {
        if !self.lists_directories {
            return record.effect() != Effect::None && self.keys.contains(record.path());
        }
        let row = record.event();
        let below = self.keys.key.strip_prefix(&row.path[..]);
        let is_above = row.node.value.is_none() && below.is_some_and(|it| it.starts_with(b"/"));
        row.changes_ttl() && (is_above || self.keys.contains(&row.path))
    }

    fn may_select(&self, segment: &Segment, reader: &mut dyn SliceReader) -> bool {
        match &segment.rows {
            _ if !self.lists_directories => segment.may_change(&self.keys, reader),
            SegmentRows::Hot(_) => true,
            SegmentRows::Cold(info) => reader.may_change_ttl(info.id),
        }
    }
}

impl<V> Event<V> {
    /// Whether a v2 directory gains or loses a TTL, or a v2 refresh gives a key one.
    #[must_use]
    pub fn changes_ttl(&self) -> bool {
        let had_ttl = self.previous.as_ref().is_some_and(|it| it.lease.is_some());
        let has_effect = self
            .audience
            .tag()
            .is_some_and(|it| it.effect != Effect::None);
        // A key has a value, and a directory has none. A refresh has no v3 effect.
        match self.node.value {
            Some(_) => !had_ttl && self.node.lease.is_some() && !has_effect,
            None => had_ttl != self.node.lease.is_some(),
        }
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
        self.page_from(query, &mut WholeSlices(load))
    }

    /// Like [`page`](Self::page), but reads only the values that the page has.
    ///
    /// # Errors
    /// The page would need a revision that is not available.
    pub fn page_from(
        &self,
        query: &HistoryQuery,
        reader: &mut dyn SliceReader,
    ) -> Result<HistoryPage, HistoryGone> {
        let mut cold = Vec::new();
        let mut page = self.select(query, reader, &mut cold)?;
        if query.omits_values {
            return Ok(page);
        }
        cold.truncate(page.events.len());
        let references = Vec::from_iter(cold.iter().flatten().flatten().copied());
        let mut values = self
            .source
            .read(&references)
            .into_iter()
            .map_while(Result::ok);
        let oldest = page.events.last().map_or(self.revision, |it| it.revision) + 1;
        for (event, cold) in page.events.iter_mut().zip(cold) {
            let WatchEvent { kv, prev_kv, .. } = &mut event.change;
            for (kv, _) in [Some(kv), prev_kv.as_mut()]
                .into_iter()
                .zip(cold)
                .filter(|it| it.1.is_some())
            {
                let value = values.next().ok_or(HistoryGone { oldest })?;
                kv.expect("the event has this value").value = value;
            }
        }
        Ok(page)
    }

    /// Returns a page whose cold values are empty. For each of its events, `cold` gets the
    /// references of those.
    fn select(
        &self,
        query: &HistoryQuery,
        reader: &mut dyn SliceReader,
        cold: &mut Vec<[Option<ValueRef>; 2]>,
    ) -> Result<HistoryPage, HistoryGone> {
        let (from, to) = (query.from.revision, query.to.min(self.revision));
        if from < self.oldest {
            let oldest = self.oldest;
            return Err(HistoryGone { oldest });
        }
        let mut page = HistoryPage::default();
        let (mut visited, mut loads, mut skipped) = (0, 0, 0);
        // The revision being read, and the size of the page before it in events and bytes.
        let (mut revision, mut events_before, mut bytes_before) = (from, 0, 0);
        let mut previous_last = from - 1;
        for segment in &self.segments[self.segments.partition_point(|it| it.last < from)..] {
            let first = previous_last.saturating_add(1);
            previous_last = segment.last;
            // The page may end before a cold segment. Only closed slices precede it, and they never
            // end inside a revision, so the next page can start at `first`.
            if segment.is_cold() && first > to {
                return Ok(page);
            }
            if !query.may_select(segment, reader) {
                continue;
            }
            if segment.is_cold() {
                if loads == PAGE_LOADS_MAX {
                    page.next = Some(HistoryPosition::new(first, 0));
                    return Ok(page);
                }
                loads += 1;
            }
            let events = events_of(segment, reader)?;
            let start = events.partition_point(|row| row.v3_revision() < from);
            for row in events.iter().skip(start) {
                if row.v3_revision() > to {
                    return Ok(page);
                }
                if row.v3_revision() > revision {
                    revision = row.v3_revision();
                    (events_before, bytes_before) = (page.events.len(), page.bytes);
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
                let Some(event) = HistoryEvent::of(row) else {
                    continue;
                };
                let values = if query.has_values {
                    event.value_bytes
                } else {
                    0
                };
                // The key counts twice: once in the new state, and once in the previous one.
                let bytes = EVENT_BYTES + 2 * row.path().len() + values;
                if !page.events.is_empty() && page.bytes + bytes > query.bytes_max {
                    // The page is full. If it holds only this revision, the next page continues
                    // after the events on this one and those that earlier pages had (`skipped`).
                    let mut offset = page.events.len() + if revision == from { skipped } else { 0 };
                    // Leave this whole revision to the next page, unless it alone fills this one.
                    if events_before > 0 {
                        page.events.truncate(events_before);
                        (page.bytes, offset) = (bytes_before, 0);
                    }
                    page.next = Some(HistoryPosition::new(revision, offset));
                    return Ok(page);
                }
                page.bytes += bytes;
                page.events.push(event);
                cold.push(row.cold_values());
            }
        }
        Ok(page)
    }

    /// Visits the key and the [size](Event::payload_bytes) of each stored record after the revision
    /// `after`, or of all if that is -1. This includes records that take no revision. A slice that
    /// is only on disk, and counts in full, is added to `slices` instead of being read.
    ///
    /// # Errors
    /// The slice in which `after` ends cannot be read. All others have been handled.
    pub fn visit_records(
        &self,
        after: V3Revision,
        reader: &mut dyn SliceReader,
        slices: &mut Vec<SliceId>,
        visit: &mut dyn FnMut(&Value, usize),
    ) -> Result<(), HistoryGone> {
        let later = &self.stored[self.stored.partition_point(|it| it.last <= after)..];
        for (number, segment) in later.iter().enumerate().rev() {
            if let SegmentRows::Cold(info) = &segment.rows
                && (number > 0 || after < 0)
            {
                slices.push(info.id);
                continue;
            }
            let events = events_of(segment, reader)?;
            for row in events.iter() {
                if row.v3_revision() > after {
                    visit(&row.key(), row.payload_bytes());
                }
            }
        }
        Ok(())
    }

    /// The revision that was current at the cluster time `stamp`, or `None` if no retained change
    /// is that old. Reads at most one slice.
    ///
    /// # Errors
    /// That slice cannot be read.
    pub fn revision_at(
        &self,
        stamp: ClusterTime,
        load: &mut dyn FnMut(SliceId) -> Result<SliceEvents, HistoryLost>,
    ) -> Result<Option<V3Revision>, HistoryGone> {
        let earlier = self.segments.partition_point(|it| match &it.rows {
            SegmentRows::Hot(rows) => rows.last().is_none_or(|row| row.at() <= stamp),
            SegmentRows::Cold(info) => info.at <= stamp,
        });
        let mut found = self.segments[..earlier].last().map(|it| it.last);
        if stamp >= self.clock {
            found = Some(self.revision);
        } else if let Some(segment) = self.segments.get(earlier) {
            let rows = events_of(segment, &mut WholeSlices(load))?;
            let row = rows[..rows.partition_point(|row| row.at() <= stamp)].last();
            found = found.max(row.map(Record::v3_revision));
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
        let rows = events_of(segment, &mut WholeSlices(load))?;
        let first = rows.get(rows.partition_point(|row| row.v3_revision() < self.oldest));
        Ok(first.map_or(self.clock, Record::at))
    }
}

impl HistoryEvent {
    /// Its cold values are empty. Returns `None` for a record without v3 fields.
    fn of(record: &Record) -> Option<Self> {
        let row = &*record.event();
        let tag = row.tag()?;
        // A record shows a v3 lease to v2 as a TTL. Only a node without a lease has a TTL of its
        // own.
        let deadline = |node: Option<&NodeState<Stored>>, lease: i64| {
            Some(node?.lease.filter(|_| lease == 0)?.deadline)
        };
        let values = row
            .values()
            .map(|it| Some(it?.resident().unwrap_or_default()));
        let mut change = WatchEvent::of(row, values)?;
        // A directory has no v3 metadata, so only its path and the revision are reported.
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
            value_bytes: row.payload_bytes() - row.path.len(),
            revision: row.v3_revision(),
            at: row.at,
            is_expiry: row.action == Action::Expire,
            is_v2_put: tag.by_v2 && tag.effect == Effect::Put,
            deadline: deadline(Some(&row.node), tag.lease),
            previous_deadline: deadline(row.previous.as_ref(), tag.before.lease),
        })
    }
}

fn events_of(segment: &Segment, reader: &mut dyn SliceReader) -> Result<SliceEvents, HistoryGone> {
    let oldest = segment.last.saturating_add(1);
    segment.load(reader).or(Err(HistoryGone { oldest }))
}
