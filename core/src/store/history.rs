//! Table `hist`: the history. A *command* is the group of records whose IDs have the same
//! `revision` field, which is the v2 index of its first event.
//!
//! The `sub` field numbers a command's records, events first. For example, if the removal of a
//! directory with two keys has the v2 index 7, its event is (7, 0), and its descendant records are
//! (7, 1) and (7, 2).
//!
//! A slice is closed between two log entries, once its encoding reaches [`Settings::slice_bytes`]
//! or an eighth of the retention limit. The age and size limits advance the floor by whole slices,
//! and the count limit by single events; records are deleted with their slice. This happens while
//! applying entries, so replicas agree at each index. Caching is local: a closed slice may be
//! dropped from memory once it is on disk, and is read back for watches that need it.

mod cut;
mod lost;
mod reader;
mod revisions;
mod sum;

use alloc::collections::{BTreeSet, VecDeque};
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::mem;
use core::ops::Range;

use serde::{Deserialize, Serialize};

pub(super) use cut::Cut;
use lost::LostRows;
pub(super) use lost::UNHASHED;
pub use reader::SliceReader;
pub(super) use reader::WholeSlices;
pub(super) use revisions::{Segment, SegmentRows};
pub use sum::SliceSum;

use super::changes::ClosedSlice;
use super::event::Audience;
use super::record::Record;
use super::row::{Row, RowKey};
use super::tracker::ChangeTracker;
use crate::ids::{ChangeId, Index, LogId, V2Index, V3Revision};
use crate::protocol::{Settings, below};
use crate::time::ClusterTime;

/// An upper bound on a slice's size. Only corrupt metadata exceeds it.
const BYTES_MAX: u64 = 1 << 40;

/// The minimum number of slices that [`Settings::history_bytes`] is divided into, because the floor
/// advances by whole slices.
const SLICES_MIN: u32 = 8;

/// Identifies a history slice by its first change.
pub type SliceId = ChangeId;

/// All events of one slice, in order.
pub type SliceEvents = Arc<[Record]>;

/// A history slice could not be read from disk.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HistoryLost;

/// The metadata of a closed slice.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SliceInfo {
    /// Its first change, which is also its ID.
    pub id: SliceId,
    /// Its last change.
    pub last: ChangeId,
    /// The v2 index of its last v2 event. The first one's is `id.index()`.
    pub last_index: V2Index,
    /// The number of records, including descendant records.
    pub rows: u64,
    /// The size of the records in canonical encoding.
    pub bytes: u64,
    /// The wrapping sum of its records' contributions to the state hash.
    pub hash: u128,
    /// The cluster time (the replicated clock) of its last change.
    pub at: ClusterTime,
}

impl SliceInfo {
    pub(super) fn has_expected_bounds(&self, events: &[Record]) -> bool {
        events.first().map(Record::id) == Some(self.id)
            && events.last().map(Record::id) == Some(self.last)
            && events.len() as u64 == self.rows
    }
}

/// A v2 event, with the records of the descendants that it removed.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Change<'a> {
    /// The event.
    pub event: &'a Record,
    /// The removed descendants, in path order.
    pub gone: &'a [Record],
}

/// Iterates over the v2 events in `rows`, which must start at a command boundary. Descendant
/// records are skipped by binary search rather than visited.
pub(crate) fn changes(rows: &[Record]) -> impl Iterator<Item = Change<'_>> {
    let (mut rows, mut events, mut records) = (rows, &[][..], &[][..]);
    core::iter::from_fn(move || {
        if events.is_empty() {
            let revision = rows.first()?.id().revision;
            let command;
            (command, rows) =
                rows.split_at(first_position(rows, |row| row.id().revision != revision));
            let is_record = |row: &Record| row.audience().v2() == Audience::Records;
            (events, records) = command.split_at(first_position(command, is_record));
        }
        let (event, others) = events
            .split_first()
            .expect("a command's rows begin with its event");
        // Descendant records are grouped in event order. No two events of a command remove the same
        // node, so a directory's records end at the first path outside it.
        let outside = |row: &Record| below(row.path(), event.path()).is_none();
        let gone;
        (gone, records) = records.split_at(first_position(records, outside));
        events = others;
        Some(Change { event, gone })
    })
}

/// Returns the first position where the monotonic `predicate` holds. It checks two records before
/// the binary search, because most commands have only one.
pub(super) fn first_position(rows: &[Record], predicate: impl Fn(&Record) -> bool) -> usize {
    let near = rows.iter().take(2).position(&predicate);
    near.unwrap_or_else(|| rows.partition_point(|row| !predicate(row)))
}

#[derive(Clone, Debug)]
struct Closed {
    info: Arc<SliceInfo>,
    revision: V3Revision,
    /// `None` if the events are only on disk. It omits lost records.
    events: Option<SliceEvents>,
    /// How many of its first records a checkpoint may have saved as table rows while it was open.
    /// Those must be deleted when its file is written, or when it is dropped.
    stored: usize,
    /// The entry that closed the slice. The first checkpoint that includes it writes the file.
    closed_at: Index,
    /// Whether the slice has yet to be included in a checkpoint.
    is_unsaved: bool,
    durable: bool,
}

#[derive(Clone, Debug, Default)]
struct Open {
    lost: LostRows,
    events: Vec<Record>,
    /// Immutable copies of the first `rows_in_parts` events, which reads can share.
    parts: Vec<Segment>,
    rows_in_parts: usize,
    bytes: u64,
    hash: u128,
    /// Records from here on have not been taken by a checkpoint.
    first_unsaved: usize,
    has_cold_values: bool,
    /// Records below here may be in the tables on disk.
    stored: usize,
}

#[derive(Debug)]
pub(super) enum EventLocation<'a> {
    /// In memory: the records from the command of that index to the end of its slice.
    Hot(&'a [Record]),
    Cold(&'a SliceInfo),
}

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Slice<'a> {
    pub(super) rows: &'a [Record],
    /// The same records, unless the slice is still open.
    pub(super) shared: Option<&'a SliceEvents>,
    bytes: u64,
}

impl<'a> Slice<'a> {
    pub(super) fn closed(events: &'a SliceEvents, info: &SliceInfo) -> Self {
        Self {
            rows: events,
            shared: Some(events),
            bytes: info.bytes,
        }
    }

    pub(super) fn mean_row_bytes(self) -> usize {
        usize::try_from(self.bytes / self.rows.len().max(1) as u64).unwrap_or(usize::MAX)
    }
}

/// The retained events.
///
/// Invariants:
/// - Slices are contiguous.
/// - Every v2 index from the start of the first slice to the store's index has exactly one v2
///   event.
/// - `oldest` never decreases.
#[derive(Clone, Debug)]
pub(super) struct History {
    closed: VecDeque<Closed>,
    closed_bytes: u64,
    open: Open,
    oldest: V2Index,
    pub(super) v3_floor: V3Revision,
    /// This member has deleted the files of the slices through this v2 index. Not replicated.
    pub(super) evicted: V2Index,
    /// The first v2 index and v3 revision after the lost records, or zeros. Not replicated.
    after_lost: (V2Index, V3Revision),
    /// The newest closed slice that was unhashed; see `lost`.
    last_unhashed: Option<SliceId>,
    /// Slices that have left memory, if the caller wants to free them on another thread.
    pub(super) garbage: Option<Vec<SliceEvents>>,
}

impl History {
    pub(super) fn new() -> Self {
        Self {
            closed: VecDeque::new(),
            closed_bytes: 0,
            open: Open::default(),
            oldest: V2Index(1),
            v3_floor: 0,
            evicted: V2Index::ZERO,
            after_lost: (V2Index::ZERO, 0),
            last_unhashed: None,
            garbage: None,
        }
    }

    /// Rebuilds history from the saved metadata of closed slices and the records of the open one.
    /// The caller must [`check`](Self::check) the result.
    pub(super) fn restore(
        tracker: &mut ChangeTracker,
        oldest: V2Index,
        slices: Vec<Arc<SliceInfo>>,
        rows: Vec<Record>,
    ) -> Self {
        let mut history = Self {
            oldest,
            ..Self::new()
        };
        for info in slices {
            tracker.add(info.hash);
            if info.hash == UNHASHED {
                history.last_unhashed = Some(info.id);
            }
            history.closed_bytes = history.closed_bytes.saturating_add(info.bytes);
            history.closed.push_back(Closed {
                info,
                events: None,
                revision: 0,
                stored: 0,
                closed_at: Index::ZERO,
                is_unsaved: false,
                durable: true,
            });
        }
        for row in rows {
            history.push(tracker, row);
        }
        history.end_part(0);
        history.open.first_unsaved = history.open.events.len();
        history.open.stored = history.open.first_unsaved;
        history
    }

    /// Checks the invariants that loaded rows could violate. `v2_index` is the store's.
    pub(super) fn check(&self, v2_index: V2Index) -> Result<(), &'static str> {
        let above = |row: &Record| row.id().revision > v2_index;
        if self.open.events.iter().any(above) {
            return Err("event index exceeds the store's index");
        }
        // The v2 index at which the next slice or command must start. `None` accepts any.
        let mut next = self.closed.front().map(|slice| slice.info.id.revision);
        for Closed { info, .. } in &self.closed {
            if next != Some(info.id.revision) || info.id.sub != 0 || info.last < info.id {
                return Err("slices do not follow each other");
            }
            let indexes = info.last.revision..=v2_index;
            if !indexes.contains(&info.last_index) || info.rows == 0 || info.bytes > BYTES_MAX {
                return Err("inconsistent history slice metadata");
            }
            next = Some(info.last_index.next());
        }
        if !self.open.events.is_sorted_by(|a, b| a.id() < b.id()) {
            return Err("events out of order");
        }
        let mut rows = &self.open.events[..];
        while let Some(row) = rows.first() {
            if next.is_some_and(|next| next != row.id().revision) {
                return Err("an index is missing");
            }
            let command =
                &rows[..first_position(rows, |other| other.id().revision != row.id().revision)];
            // A command's records are numbered from 0, and its events (at least one) come first.
            let dense = command
                .iter()
                .zip(0..)
                .all(|(row, sub)| row.id().sub == sub);
            let events = command
                .iter()
                .filter(|row| row.audience().v2() != Audience::Records);
            let leading = first_position(command, |row| row.audience().v2() == Audience::Records);
            if !dense || leading == 0 || events.count() != leading {
                return Err("a command's rows are incomplete");
            }
            next = Some(command[leading - 1].id().index().next());
            rows = &rows[command.len()..];
        }
        if next.is_some_and(|next| next != v2_index.next()) {
            return Err("history does not end at the store's index");
        }
        if self.oldest > v2_index.next() {
            return Err("history starts after the store's index");
        }
        let lowest = self.first_row().map_or(v2_index.next(), |id| id.revision);
        if self.oldest < lowest {
            return Err("the oldest retained events are missing");
        }
        Ok(())
    }

    pub(super) fn push(&mut self, tracker: &mut ChangeTracker, event: Record) {
        let (hash, bytes) = tracker.hash_record(&event);
        if !self.open.lost.is_unhashed {
            tracker.add(hash);
        }
        self.open.hash = self.open.hash.wrapping_add(hash);
        self.open.bytes += bytes;
        self.open.has_cold_values |= event.cold_values() != [None; 2];
        self.open.events.push(event);
    }

    /// Runs after the entry `at`, which advanced the v2 index over `changes` and the v3 revision
    /// over `revisions`. Closes the open slice if it is too large or too old, and advances the
    /// floors. This entry's events are kept until the next entry regardless of the limits, so that
    /// watches that are caught up receive them.
    pub(super) fn enforce_limits(
        &mut self,
        tracker: &mut ChangeTracker,
        settings: &Settings,
        clock: ClusterTime,
        changes: Range<V2Index>,
        revisions: Range<i64>,
        at: Index,
    ) {
        let Range { start, end } = changes;
        let slice_bytes = settings
            .slice_bytes
            .min(settings.history_bytes / u64::from(SLICES_MIN));
        // Only closed slices are dropped, and in an idle cluster one could stay open for months.
        let slice_age = settings.history_age / SLICES_MIN;
        if let Some(first) = self.open.first()
            && (self.open.bytes >= slice_bytes || clock.since(first.at) > slice_age)
        {
            self.close(tracker, end, at);
        }
        if settings.history_events > 0 {
            // The floor that leaves exactly `history_events` events, up to and including `end`.
            let by_count = V2Index((end.0 + 1).saturating_sub(settings.history_events));
            self.oldest = self.oldest.max(by_count.min(start.next()));
        }
        self.limit_revisions(settings, &revisions);
        while let Some(first) = self.closed.front().filter(|it| it.info.last_index <= start) {
            let too_old = clock.since(first.info.at) > settings.history_age;
            let too_many = self.closed_bytes + self.open.bytes > settings.history_bytes;
            if !(too_old || too_many || first.info.last_index < self.oldest) {
                break;
            }
            // A slice is *pinned*, and stays despite the limits, while it holds the newest v3
            // revision: clients of an idle cluster start their watches there.
            if self.is_pinned(first, settings, revisions.end) {
                return self.hide_pinned(settings, clock);
            }
            self.drop_first(tracker);
        }
    }

    /// Drops all events, because the entry `at` advances the v2 index over `gap` without any.
    pub(super) fn skip(&mut self, tracker: &mut ChangeTracker, gap: Range<V2Index>, at: Index) {
        self.close(tracker, gap.start, at);
        while !self.closed.is_empty() {
            self.drop_first(tracker);
        }
        self.oldest = gap.end.next();
    }

    pub(super) fn oldest(&self) -> V2Index {
        self.oldest
    }

    /// The oldest v2 index that is retained and either in memory or on this member's disk.
    pub(super) fn oldest_available(&self) -> V2Index {
        let evicted = self.last_evicted().map(|it| it.info.last_index.next());
        let (after_lost, _) = self.after_lost;
        self.oldest.max(after_lost).max(evicted.unwrap_or_default())
    }

    fn last_evicted(&self) -> Option<&Closed> {
        let is_gone = |it: &Closed| it.events.is_none() && it.info.last_index <= self.evicted;
        self.closed
            .get(self.closed.partition_point(is_gone).checked_sub(1)?)
    }

    /// The first stored change, if any. It is never above the floor.
    pub(super) fn first_row(&self) -> Option<ChangeId> {
        let closed = self.closed.front().map(|slice| slice.info.id);
        closed.or_else(|| self.open.first().map(|row| row.id))
    }

    /// Locates the event of `index`. Returns `None` if there is none to read yet.
    pub(super) fn locate(&self, index: V2Index) -> Option<EventLocation<'_>> {
        assert!(
            index >= self.oldest,
            "{index} is below the floor {}",
            self.oldest
        );
        let at = self
            .closed
            .partition_point(|slice| slice.info.last_index < index);
        let rows = match self.closed.get(at) {
            Some(Closed { info, events, .. }) => match events {
                Some(events) => &events[..],
                None => return Some(EventLocation::Cold(info)),
            },
            None => &self.open.events,
        };
        rows_from_index(rows, index).map(EventLocation::Hot)
    }

    /// The slice of the record `id`, which must be in memory.
    pub(super) fn slice(&self, id: ChangeId) -> Slice<'_> {
        let at = self.closed.partition_point(|slice| slice.info.last < id);
        match self.closed.get(at) {
            Some(Closed { info, events, .. }) => {
                Slice::closed(events.as_ref().expect("the row is in memory"), info)
            }
            None => Slice {
                rows: &self.open.events,
                shared: None,
                bytes: self.open.bytes,
            },
        }
    }

    /// Takes what the next checkpoint must write: newly closed slices and new records of the open
    /// one.
    pub(super) fn take(&mut self) -> (Vec<ClosedSlice>, Vec<Record>) {
        let mut closed = Vec::new();
        for slice in self.closed.iter_mut().filter(|slice| slice.is_unsaved) {
            slice.is_unsaved = false;
            closed.push(ClosedSlice {
                info: slice.info.clone(),
                events: slice
                    .events
                    .clone()
                    .expect("what is not on disk is in memory"),
                stored: slice.stored,
            });
        }
        let rows = self.open.events[self.open.first_unsaved..].to_vec();
        self.open.first_unsaved = self.open.events.len();
        // From now on they may be on disk, even if the checkpoint fails.
        self.open.stored = self.open.first_unsaved;
        (closed, rows)
    }

    pub(super) fn merge_back(&mut self, closed: &[ClosedSlice], rows: &[Record]) {
        let taken: BTreeSet<_> = closed.iter().map(|slice| slice.info.id).collect();
        for slice in &mut self.closed {
            slice.is_unsaved |= taken.contains(&slice.info.id);
        }
        if let Some(first) = rows.first() {
            let before = self
                .open
                .events
                .partition_point(|row| row.id() < first.id());
            self.open.first_unsaved = self.open.first_unsaved.min(before);
        }
    }

    /// Marks the slices of the checkpoint through `applied` as durable, then drops durable slices
    /// from memory, oldest first, until at most `hot_bytes` remain.
    pub(super) fn checkpointed(&mut self, applied: LogId, hot_bytes: u64) {
        for slice in &mut self.closed {
            slice.durable |= !slice.is_unsaved && slice.closed_at <= applied.index;
        }
        let hot = self.closed.iter().filter(|slice| slice.events.is_some());
        let mut hot: u64 = hot.map(|slice| slice.info.bytes).sum();
        for slice in self.closed.iter_mut().filter(|slice| slice.durable) {
            if hot <= hot_bytes {
                break;
            }
            if let Some(events) = slice.events.take() {
                hot -= slice.info.bytes;
                if let Some(garbage) = &mut self.garbage {
                    garbage.push(events);
                }
            }
        }
    }

    /// The retained closed slices, oldest first, whose files must be kept.
    pub(super) fn slices(&self) -> impl Iterator<Item = &Arc<SliceInfo>> {
        self.closed.iter().map(|slice| &slice.info)
    }

    /// The slices from `first` on while they are only on disk, each with its last v3 revision.
    pub(super) fn cold_slices(
        &self,
        first: SliceId,
    ) -> impl Iterator<Item = (&SliceInfo, V3Revision)> {
        let later = self
            .closed
            .range(self.closed.partition_point(|it| it.info.last < first)..);
        later.map_while(|it| it.events.is_none().then_some((&*it.info, it.revision)))
    }

    pub(super) fn open_rows(&self) -> &[Record] {
        &self.open.events
    }

    pub(super) const fn has_cold_open_records(&self) -> bool {
        self.open.has_cold_values
    }

    pub(super) const fn open_bytes(&self) -> u64 {
        self.open.bytes
    }

    pub(super) fn bytes(&self) -> u64 {
        self.closed_bytes + self.open.bytes
    }

    /// Closes the open slice, if it has records. It ends at the v2 index `last_index`, in the entry
    /// `at`.
    pub(super) fn close(&mut self, tracker: &mut ChangeTracker, last_index: V2Index, at: Index) {
        let Some((first, last)) = self.open.first().zip(self.open.last()) else {
            return;
        };
        let mut open = mem::take(&mut self.open);
        let info = Arc::new(SliceInfo {
            id: first.id,
            last: last.id,
            last_index,
            rows: (open.lost.rows.len() + open.events.len()) as u64,
            bytes: open.bytes,
            hash: open.state_hash(),
            at: last.at,
        });
        tracker.change(RowKey::Slice(info.id), None, Some(Row::Slice(info.clone())));
        self.closed_bytes += info.bytes;
        if open.lost.is_unhashed {
            self.last_unhashed = Some(info.id);
        }
        // A slice with lost records gets no file, so the next checkpoint only deletes its rows.
        let is_complete = open.lost.rows.is_empty();
        if !is_complete {
            open.cut_lost(tracker, open.lost.rows.len());
            for row in &open.events[..mem::take(&mut open.stored)] {
                tracker.erase(RowKey::Event(row.id()));
            }
        }
        if let Some(garbage) = &mut self.garbage {
            garbage.extend(open.parts.into_iter().filter_map(Segment::into_hot));
        }
        let slice = Closed {
            info,
            revision: last.revision,
            events: Some(open.events.into()),
            stored: open.stored,
            closed_at: at,
            is_unsaved: is_complete,
            durable: false,
        };
        if let Some((key, row)) = slice.revision_row() {
            tracker.change(key, None, Some(row));
        }
        self.closed.push_back(slice);
    }

    fn drop_first(&mut self, tracker: &mut ChangeTracker) {
        let slice = self
            .closed
            .pop_front()
            .expect("the caller saw a first slice");
        self.closed_bytes -= slice.info.bytes;
        self.oldest = self.oldest.max(slice.info.last_index.next());
        tracker.subtract(slice.info.hash);
        self.v3_floor = self.v3_floor.max(slice.floor_after());
        if let Some((key, row)) = slice.revision_row() {
            tracker.change(key, Some(row), None);
        }
        // The slice has no file yet, but its rows may be in the tables and would otherwise leak.
        if let Some(events) = slice.events.as_ref().filter(|_| !slice.durable) {
            for row in &events[..slice.stored] {
                tracker.erase(RowKey::Event(row.id()));
            }
        }
        if let Some(garbage) = &mut self.garbage {
            garbage.extend(slice.events);
        }
        let id = slice.info.id;
        tracker.change(RowKey::Slice(id), Some(Row::Slice(slice.info)), None);
    }
}

/// Returns the records from the last command that starts at or before `index`, or `None` if there
/// is no such command.
pub(super) fn rows_from_index(rows: &[Record], index: V2Index) -> Option<&[Record]> {
    // A command can have several events, so `index` may lie between the starts of two commands.
    let end = rows.partition_point(|row| row.id().revision <= index);
    let command_index = rows[..end].last()?.id().revision;
    let start = rows[..end].partition_point(|row| row.id().revision < command_index);
    Some(&rows[start..])
}
