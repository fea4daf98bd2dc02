//! The v3 side of [`Watches`]: cursors that count revisions, and credit in bytes.
//!
//! A revision is never split, so a watch can overdraw its credit by one revision.

use alloc::collections::{BTreeMap, BTreeSet, VecDeque};
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::ops::Range;

use super::intervals::Intervals;
use super::{Api, Cursor, State, Target, Watches};
use crate::ids::{V2Index, V3Revision, WatchId};
use crate::protocol::EndReason;
use crate::store::history::first_position;
use crate::store::v3::{Batch, Notification, Watch, WatchUpdate};
use crate::store::{Record, SliceEvents, Store};
use crate::work;

pub(super) const RECORD_BYTES: usize = 256;

#[derive(Clone, Debug, Default)]
pub(super) struct Ranges {
    pub(super) live: Intervals,
    pub(super) seen: V3Revision,
    pub(super) ready: VecDeque<Notification>,
    streams: BTreeMap<u64, BTreeSet<WatchId>>,
    /// The watches of closed streams that are still to be removed. They get no updates.
    pub(super) closed: Closed,
    /// The streams that await progress, each with the watch that last held it up.
    awaiting: BTreeMap<u64, WatchId>,
    /// Whether the step's budget ended before all streams in `awaiting` were checked.
    owes_progress: bool,
}

#[derive(Clone, Debug, Default)]
pub(super) struct Closed {
    streams: BTreeMap<u64, BTreeSet<WatchId>>,
    len: usize,
}

impl Closed {
    pub(super) const fn len(&self) -> usize {
        self.len
    }
}

impl Ranges {
    pub(super) fn has_work(&self) -> bool {
        !self.ready.is_empty() || self.closed.len > 0 || self.owes_progress
    }

    pub(super) fn forget(&mut self, stream: u64, watch: WatchId) {
        let was_open = remove(&mut self.streams, stream, watch);
        if !was_open {
            let was_closed = remove(&mut self.closed.streams, stream, watch);
            self.closed.len -= usize::from(was_closed);
        }
    }

    pub(super) fn send(&mut self, stream: u64, watch: Option<WatchId>, update: WatchUpdate) {
        let closed = self.closed.streams.get(&stream).zip(watch);
        if closed.is_some_and(|(closed, watch)| closed.contains(&watch)) {
            return;
        }
        self.ready.push_back(Notification {
            stream,
            watch,
            update,
        });
    }
}

pub(super) const fn position(revision: V3Revision) -> V2Index {
    V2Index(revision.cast_unsigned())
}

impl Watches {
    /// Opens a v3 watch on `stream`, with `credit` bytes.
    pub fn open_v3(
        &mut self,
        store: &Store,
        stream: u64,
        watch: WatchId,
        filter: Watch,
        credit: u32,
    ) {
        assert!(
            !self.cursors.contains_key(&watch),
            "watch {watch} is in use"
        );
        self.applied(store);
        let is_full = self.len() >= self.watches_max;
        let mut send = |update| self.ranges.send(stream, Some(watch), update);
        if self.stopping {
            return send(WatchUpdate::Ended(EndReason::Stopping));
        }
        if is_full || !store.has_v3() {
            return send(WatchUpdate::Ended(EndReason::Busy));
        }
        let (revision, compact_revision) = (store.v3_revision(), store.v3_floor());
        send(WatchUpdate::Created { revision });
        let mut next = match filter.start_revision {
            0 => revision + 1,
            start => start.max(1),
        };
        if next < compact_revision {
            return send(WatchUpdate::Compacted { compact_revision });
        }
        // A single key that has not changed since needs no scan of history.
        let key = store.keyspace.all().get(&filter.keys.key);
        if filter.keys.end.is_empty() && key.is_some_and(|key| key.meta().mod_revision < next) {
            next = next.max(self.ranges.seen + 1);
        }
        let filter = Arc::new(filter);
        let target = Target::Range { stream, filter };
        let cursor = Cursor::new(target, position(next), credit, self.next_failover);
        self.cursors.insert(watch, cursor);
        self.ranges.streams.entry(stream).or_default().insert(watch);
        self.recompute_state(watch);
    }

    /// The v3 watches that are behind `store`, and the revisions that they have yet to scan. Takes
    /// time in proportion to the number of watches.
    #[must_use]
    pub fn backlog_v3(&self, store: &Store) -> (usize, u64) {
        let end = position(store.v3_revision() + 1);
        let behind = self
            .cursors
            .values()
            .filter(|it| it.filter.api() == Api::V3 && it.state != State::Live && it.next < end);
        behind.fold((0, 0), |(watches, revisions), cursor| {
            (watches + 1, revisions.saturating_add(end.0 - cursor.next.0))
        })
    }

    /// Requests one progress notification, for when every watch of `stream` has caught up.
    pub fn request_progress_v3(&mut self, stream: u64) {
        self.ranges.awaiting.entry(stream).or_default();
    }

    pub(crate) fn close_stream(&mut self, stream: u64) {
        self.ranges.awaiting.remove(&stream);
        if let Some(mut watches) = self.ranges.streams.remove(&stream) {
            let closed = &mut self.ranges.closed;
            closed.len += watches.len();
            closed
                .streams
                .entry(stream)
                .or_default()
                .append(&mut watches);
        }
        self.remove_closed();
    }

    pub(super) fn remove_closed(&mut self) {
        while self.scan_work.has_budget()
            && let Some(&watch) = self.ranges.closed.streams.values().flatten().next()
        {
            self.scan_work.add(work::ROW);
            self.remove(watch);
        }
    }

    pub(crate) fn has_v3_update(&self) -> bool {
        !self.ranges.ready.is_empty()
    }

    /// The next update for a v3 watch. Lagging watches advance in [`poll`](Self::poll).
    pub fn poll_v3(&mut self, store: &Store) -> Option<Notification> {
        if self.ranges.ready.is_empty() {
            self.ranges.owes_progress = false;
            if self.ranges.seen == store.v3_revision() {
                self.report_progress();
            }
        }
        self.ranges.ready.pop_front()
    }

    fn report_progress(&mut self) {
        let mut awaiting = core::mem::take(&mut self.ranges.awaiting);
        // A stream stays in `awaiting` while a watch is behind. The search begins at the watch that
        // blocked it last time, which probably still does.
        awaiting.retain(|&stream, blocker| {
            let mut visited = 0;
            let watches = self.ranges.streams.get(&stream).into_iter();
            let mut watches = watches
                .flat_map(|it| it.range(*blocker..).chain(it.range(..*blocker)))
                .inspect(|_| visited += 1);
            let mut behind = watches.next().copied();
            if behind.is_some_and(|first| self.is_caught_up(first)) {
                // The first watch has caught up, so all the others must be checked too. Only this
                // takes from the budget: one unit for every four watches.
                if !self.fan_outs[Api::V3 as usize].work.has_budget() {
                    self.ranges.owes_progress = true;
                    return true;
                }
                behind = watches.copied().find(|&watch| !self.is_caught_up(watch));
                self.fan_out(Api::V3).work.add(visited / 4);
            }
            let revision = self.ranges.seen;
            match behind {
                Some(watch) => *blocker = watch,
                None => (self.ranges).send(stream, None, WatchUpdate::Progress { revision }),
            }
            behind.is_some()
        });
        self.ranges.awaiting = awaiting;
    }

    /// Whether a v3 watch has had every event, and does not start in the future.
    pub(super) fn is_caught_up(&self, watch: WatchId) -> bool {
        self.first_unoffered(&self.cursors[&watch]) == position(self.ranges.seen + 1)
    }

    /// If a scan has made `watch` live, sets `caught_up_at` in the batch that this scan has added
    /// to `Ranges::ready`, at the position `queued`.
    pub(super) fn mark_caught_up(&mut self, watch: WatchId, queued: usize) {
        let cursor = &self.cursors[&watch];
        let (is_live, next) = (cursor.state == State::Live, self.first_unoffered(cursor));
        if is_live
            && let Some(notification) = self.ranges.ready.get_mut(queued)
            && let WatchUpdate::Events(batch) = &mut notification.update
        {
            batch.caught_up_at = Some(next.0.cast_signed() - 1);
        }
    }

    pub(super) fn send_batch(
        &mut self,
        store: &Store,
        watch: WatchId,
        records: SliceEvents,
        span: Range<usize>,
        bytes: usize,
    ) {
        let cursor = self.cursors.get_mut(&watch).expect("the watch is open");
        let credit = u32::try_from(bytes).unwrap_or(u32::MAX);
        cursor.credit -= i64::from(credit);
        if let Target::Range { stream, filter } = &cursor.filter {
            let is_live = cursor.state == State::Live && cursor.credit > 0;
            // Only its reader has the time to look through a large batch.
            let is_cold = |it: &Record| it.needed(cursor.needs_previous).next().is_some();
            let may_be_cold = span.len() > store.thresholds.matched_rows_max
                || records[span.clone()].iter().any(is_cold);
            let batch = Batch {
                needs_previous: cursor.needs_previous,
                source: may_be_cold.then(|| store.source().clone()),
                shared: records,
                span,
                later: Vec::new(),
                filter: filter.clone(),
                credit,
                exhausts_credit: cursor.credit <= 0,
                caught_up_at: is_live.then(|| cursor.next.0.cast_signed() - 1),
            };
            self.ranges
                .send(*stream, Some(watch), WatchUpdate::Events(batch));
        }
        if cursor.credit <= 0 {
            self.set_state(watch, State::Idle);
        }
    }
}

/// Removes a watch from its stream, and returns whether it was there. No stream stays empty.
fn remove(streams: &mut BTreeMap<u64, BTreeSet<WatchId>>, stream: u64, watch: WatchId) -> bool {
    let Some(watches) = streams.get_mut(&stream) else {
        return false;
    };
    let was_there = watches.remove(&watch);
    if watches.is_empty() {
        streams.remove(&stream);
    }
    was_there
}

pub(super) fn first_revision(records: &[Record]) -> &[Record] {
    let revision = records.first().map(Record::v3_revision);
    &records[..first_position(records, |record| Some(record.v3_revision()) != revision)]
}

pub(super) fn cost(record: &Record) -> usize {
    RECORD_BYTES + record.payload_bytes()
}
