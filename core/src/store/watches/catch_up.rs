//! Lets lagging watches take turns scanning history, in bounded steps.
//!
//! A scan covers part of one slice, and stops when the watch runs out of credit.

use alloc::sync::Arc;
use alloc::vec::Vec;
use core::ops::{Bound, Range};

use super::held::Queued;
use super::ranges::{RECORD_BYTES, cost, first_revision, position};
use super::{Api, State, Target, Watches};
use crate::ids::WatchId;
use crate::protocol::EndReason;
use crate::store::history::{EventLocation, Slice, changes, rows_from_index};
use crate::store::{Record, SliceEvents, Store};
use crate::work;

enum Selection {
    Records(Vec<Record>),
    All,
    Pending,
}

impl Watches {
    /// Scans until there is v2 output, about `scan_max` records were visited, or the step's budget
    /// is spent.
    pub(super) fn scan(&mut self, store: &Store) {
        let mut budget = self.scan_max;
        while budget > 0 && self.ready.is_empty() && self.scan_work.has_budget() {
            let after = (Bound::Excluded(self.last_scanned), Bound::Unbounded);
            let next = self.lagging.range(after).next().or(self.lagging.first());
            let Some(&watch) = next else {
                return;
            };
            self.last_scanned = watch;
            let visited = self.scan_one(store, watch, budget);
            self.scan_work.add(work::ROW + visited as u64 * work::VISIT);
            budget = budget.saturating_sub(visited.max(1));
        }
    }

    /// Scans history for one watch, until `budget` records, its credit or its slice ends. Returns
    /// the number of records visited, or 1 for the attempt if it could not scan.
    fn scan_one(&mut self, store: &Store, watch: WatchId, budget: usize) -> usize {
        let cursor = self.cursors.get_mut(&watch).expect("the watch is open");
        let (api, next) = (cursor.filter.api(), cursor.next);
        let oldest = cursor.floor(store);
        if next < oldest {
            // Report where a new watch could start. That can be later than this cursor's own floor,
            // which ignores v3 compaction if the member made the watch lag.
            let oldest = cursor.filter.floor(store);
            self.end(watch, EndReason::Cleared { oldest });
            return 1;
        }
        if let Some(end) = cursor.searched.as_ref().and_then(|it| it.quiet_until(next)) {
            cursor.next = end;
            if let Some(slice) = cursor.slice.take() {
                self.cold.leave(slice, watch);
            }
            self.recompute_state(watch);
            return 1;
        }
        let location = match api {
            Api::V2 => store.locate(next),
            Api::V3 => Some(store.locate_v3(next.0.cast_signed())),
        };
        let cold;
        let (slice, records) = match location {
            Some(EventLocation::Hot(records @ [first, ..])) => {
                (store.history.slice(first.id()), records)
            }
            Some(EventLocation::Cold(info)) => {
                if let Some(slice) = cursor.slice.filter(|&slice| slice != info.id) {
                    self.cold.leave(slice, watch);
                }
                cursor.slice = Some(info.id);
                let (keys, needs_previous) = (cursor.filter.keys(), cursor.needs_previous);
                let Some(events) = self.cold.read(info.id, watch, &keys, needs_previous) else {
                    self.set_state(watch, State::Waiting);
                    return 1;
                };
                // The slice has no event for this watch's keys, so the cursor moves past it.
                if self.cold.is_skipped(info.id) {
                    cursor.next = match api {
                        Api::V2 => info.last_index.next(),
                        Api::V3 => position(store.history.last_revision_of(info.id)).next(),
                    };
                    self.recompute_state(watch);
                    return 1;
                }
                if !info.has_expected_bounds(&events) {
                    self.end(watch, EndReason::HistoryLost);
                    return 1;
                }
                cold = events;
                let records = match api {
                    Api::V2 => rows_from_index(&cold, next).unwrap_or_default(),
                    Api::V3 => {
                        &cold[cold.partition_point(|it| position(it.v3_revision()) < next)..]
                    }
                };
                (Slice::closed(&cold, info), records)
            }
            Some(EventLocation::Hot([])) | None => (Slice::default(), &[][..]),
        };
        let queued = self.ranges.ready.len();
        let visited = match (self.select(store, watch, slice, records), api) {
            (Selection::Pending, _) => return 1,
            (Selection::All, Api::V2) => {
                let (visited, _is_past) = self.scan_events(watch, records, budget);
                visited
            }
            (Selection::All, Api::V3) => self.scan_revisions(store, watch, slice, records, budget),
            (Selection::Records(selected), Api::V2) => {
                self.skip_to_events(watch, records, &selected)
            }
            (Selection::Records(selected), Api::V3) => {
                self.skip_to_revisions(store, watch, records, &selected)
            }
        };
        self.recompute_state(watch);
        self.mark_caught_up(watch, queued);
        visited
    }

    /// Uses the key index of `slice` to narrow down `records`, the part that remains to be scanned,
    /// if they are many.
    fn select(
        &mut self,
        store: &Store,
        watch: WatchId,
        slice: Slice<'_>,
        records: &[Record],
    ) -> Selection {
        let limit = store.thresholds.matched_rows_max;
        if records.len() <= limit {
            return Selection::All;
        }
        let index = self.indexes.of(slice.rows[0].id());
        if !index.is_worthwhile(slice.rows, store.thresholds.scans_per_index) {
            // Count the records that this scan may visit without an index. Enough of them justify
            // one.
            index.wasted += records
                .len()
                .min(self.scan_max)
                .max(first_revision(records).len()) as u64;
            return Selection::All;
        }
        if !index.complete(slice.rows, &mut self.scan_work) {
            return Selection::Pending;
        }
        let selected = match &self.cursors[&watch].filter {
            Target::Range { filter, .. } => {
                let keys = &filter.keys;
                index.select(records, &keys.key, |key| keys.reaches(key), limit)
            }
            // A directory's removal reaches a watch through a record with the watch's own path.
            Target::Path(filter) => {
                let path = filter.path.as_key();
                let is_within =
                    |key: &[u8]| *key == **path || (filter.recursive && key.starts_with(path));
                index.select(records, path, is_within, limit)
            }
        };
        let found = selected.as_ref().map_or(limit, Vec::len);
        self.scan_work.add(found as u64 * work::VISIT);
        selected.map_or(Selection::All, Selection::Records)
    }

    /// Sends a v2 watch its events among `records`. Returns the number visited, and whether the
    /// watch got past all of them.
    fn scan_events(&mut self, watch: WatchId, records: &[Record], budget: usize) -> (usize, bool) {
        let mut visited = 0;
        for change in changes(records) {
            let index = change.event.id().index();
            let cursor = self.cursors.get_mut(&watch).expect("the watch is open");
            if index < cursor.next {
                continue;
            }
            if visited >= budget || cursor.state != State::Lagging {
                return (visited, false);
            }
            assert_eq!(index, cursor.next, "history has a gap");
            cursor.next = index.next();
            visited += 1;
            if cursor.filter.matches(&change) {
                let event = Queued::Event(alloc::vec![watch], change.event.clone());
                self.ready.push_back(event);
                self.scan_work.add(work::DELIVERY);
                self.charge_credit(watch, change.event);
            }
        }
        (visited, true)
    }

    /// Moves a v2 watch through `records`, visiting only the commands of the `selected` records and
    /// the last command, which shows where `records` end.
    fn skip_to_events(&mut self, watch: WatchId, records: &[Record], selected: &[Record]) -> usize {
        let mut visited = 0;
        for command in selected
            .iter()
            .chain(records.last())
            .map(|it| it.id().revision)
        {
            let cursor = self.cursors.get_mut(&watch).expect("the watch is open");
            cursor.next = cursor.next.max(command);
            let start = records.partition_point(|record| record.id().revision < command);
            let end = records.partition_point(|record| record.id().revision <= command);
            let (count, is_past) = self.scan_events(watch, &records[start..end], self.scan_max);
            visited += count;
            if !is_past || visited >= self.scan_max {
                break;
            }
        }
        visited
    }

    /// Sends a v3 watch its events among `records`. Returns the number of records visited.
    fn scan_revisions(
        &mut self,
        store: &Store,
        watch: WatchId,
        slice: Slice<'_>,
        records: &[Record],
        budget: usize,
    ) -> usize {
        let cursor = self.cursors.get_mut(&watch).expect("the watch is open");
        if records.is_empty() {
            // The revision at which v3 starts has no records.
            cursor.next = cursor.next.max(position(self.ranges.seen + 1));
            return 0;
        }
        let (revision, records_max) = (first_revision(records), store.thresholds.matched_rows_max);
        if revision.len() <= records_max {
            return self.match_revisions(store, watch, records, budget, records_max);
        }
        // A revision must be delivered as a whole, and filtering a large one here would take too
        // long. So it is sent unfiltered, and whoever reads the batch applies the watch's filter.
        cursor.next = position(revision[0].v3_revision()).next();
        let bytes = revision.len() * (RECORD_BYTES + slice.mean_row_bytes());
        let (shared, span) = self.share(slice, revision);
        self.send_batch(store, watch, shared, span, bytes);
        1
    }

    /// The records of `revision` as a span of an array that batches can share: the slice itself, or
    /// else a copy that the watches of this revision reuse.
    fn share(&mut self, slice: Slice<'_>, revision: &[Record]) -> (SliceEvents, Range<usize>) {
        let first = revision[0].id();
        // An unread batch keeps its array alive, so that must not be much larger than the revision.
        if let Some(shared) = slice.shared.filter(|it| it.len() <= 2 * revision.len()) {
            let start = shared.partition_point(|record| record.id() < first);
            return (shared.clone(), start..start + revision.len());
        }
        // Copying is cheap enough: a huge revision closes its slice and makes up most of it, so it
        // is shared above.
        let copy = self.last_copy.as_ref().and_then(|it| it.upgrade());
        let is_same = |copy: &SliceEvents| copy[0].id() == first && copy.len() == revision.len();
        let copy = copy.filter(is_same).unwrap_or_else(|| {
            self.scan_work.add(revision.len() as u64 / 16);
            revision.into()
        });
        self.last_copy = Some(Arc::downgrade(&copy));
        (copy, 0..revision.len())
    }

    fn skip_to_revisions(
        &mut self,
        store: &Store,
        watch: WatchId,
        records: &[Record],
        selected: &[Record],
    ) -> usize {
        let visited = self.match_revisions(store, watch, selected, usize::MAX, usize::MAX);
        // If the credit sufficed for all selected records, the rest of `records` has nothing to
        // send.
        if visited == selected.len()
            && let Some(last) = records.last()
        {
            let cursor = self.cursors.get_mut(&watch).expect("the watch is open");
            cursor.next = position(last.v3_revision()).next();
        }
        visited
    }

    /// Sends a v3 watch its events from whole revisions of `records`, until the budget or its
    /// credit ends or a revision has more than `records_max` records. Returns the number of records
    /// visited.
    fn match_revisions(
        &mut self,
        store: &Store,
        watch: WatchId,
        records: &[Record],
        budget: usize,
        records_max: usize,
    ) -> usize {
        let cursor = self.cursors.get_mut(&watch).expect("the watch is open");
        let (mut matched, mut bytes, mut visited) = (Vec::new(), 0, 0);
        while visited < budget.min(records.len()) && (bytes as i64) < cursor.credit {
            let revision = first_revision(&records[visited..]);
            if revision.len() > records_max {
                break;
            }
            for record in revision
                .iter()
                .filter(|record| cursor.filter.matches_v3(record))
            {
                bytes += cost(record);
                matched.push(record.clone());
            }
            cursor.next = position(revision[0].v3_revision()).next();
            visited += revision.len();
        }
        if !matched.is_empty() {
            let span = 0..matched.len();
            self.send_batch(store, watch, matched.into(), span, bytes);
        }
        visited
    }
}
