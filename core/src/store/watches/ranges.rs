//! The v3 side of [`Watches`]: cursors that count revisions, and credit in bytes.
//!
//! A revision is never split, so a watch can overdraw its credit by one revision.

use alloc::collections::{BTreeMap, BTreeSet, VecDeque};
use alloc::sync::Arc;
use alloc::vec::Vec;

use super::intervals::Intervals;
use super::{Cursor, State, Target, Watches};
use crate::ids::{V2Index, V3Revision, WatchId};
use crate::protocol::EndReason;
use crate::store::history::EventLocation;
use crate::store::v3::{Batch, Notification, Watch, WatchUpdate};
use crate::store::{Event, SliceEvents, Store};

/// The credit that a row uses besides its key and values.
const ROW_BYTES: usize = 256;

#[derive(Clone, Debug, Default)]
pub(super) struct Ranges {
    pub(super) live: Intervals,
    /// The last revision that was offered to live watches.
    pub(super) seen: i64,
    pub(super) ready: VecDeque<Notification>,
    pub(super) streams: BTreeSet<(u64, WatchId)>,
    /// The streams that await progress, each with the watch that last held it up.
    awaiting: BTreeMap<u64, WatchId>,
}

impl Ranges {
    pub(super) fn send(&mut self, stream: u64, watch: Option<WatchId>, update: WatchUpdate) {
        self.ready.push_back(Notification {
            stream,
            watch,
            update,
        });
    }
}

/// A v3 revision as a cursor position.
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
        let mut send = |update| self.ranges.send(stream, Some(watch), update);
        if self.stopping {
            return send(WatchUpdate::Ended(EndReason::Stopping));
        }
        if self.cursors.len() >= self.watches_max || !store.has_v3() {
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
        let cursor = Cursor {
            filter: Target::Range {
                stream,
                filter: Arc::new(filter),
            },
            next: position(next),
            credit: credit.into(),
            state: State::Idle,
            slice: None,
        };
        self.cursors.insert(watch, cursor);
        self.ranges.streams.insert((stream, watch));
        self.resume(watch);
    }

    /// The v3 watches that are behind `store`, and the revisions that they have yet to scan. Takes
    /// time in proportion to the number of watches.
    #[must_use]
    pub fn backlog_v3(&self, store: &Store) -> (usize, u64) {
        let end = position(store.v3_revision() + 1);
        let behind = self
            .cursors
            .values()
            .filter(|it| it.filter.is_v3() && it.state != State::Live && it.next < end);
        behind.fold((0, 0), |(watches, revisions), cursor| {
            (watches + 1, revisions.saturating_add(end.0 - cursor.next.0))
        })
    }

    /// Requests one progress notification, for when every watch of `stream` has caught up.
    pub fn request_progress_v3(&mut self, stream: u64) {
        self.ranges.awaiting.entry(stream).or_default();
    }

    /// Closes the watches of `stream`, and drops its progress request.
    pub(crate) fn close_stream(&mut self, stream: u64) {
        let all = (stream, WatchId::ZERO)..=(stream, WatchId(u64::MAX));
        while let Some(&(_, watch)) = self.ranges.streams.range(all.clone()).next() {
            self.remove(watch);
        }
        self.ranges.awaiting.remove(&stream);
    }

    /// The next update for a v3 watch. Lagging watches advance in [`poll`](Self::poll).
    pub fn poll_v3(&mut self, store: &Store) -> Option<Notification> {
        let revision = self.ranges.seen;
        if self.ranges.ready.is_empty() && revision == store.v3_revision() {
            let mut awaiting = core::mem::take(&mut self.ranges.awaiting);
            awaiting.retain(|&stream, blocker| {
                let later = self
                    .ranges
                    .streams
                    .range((stream, *blocker)..=(stream, WatchId(u64::MAX)));
                let earlier = self
                    .ranges
                    .streams
                    .range((stream, WatchId::ZERO)..(stream, *blocker));
                let behind = later
                    .chain(earlier)
                    .map(|it| it.1)
                    .find(|watch| !self.is_caught_up(*watch));
                match behind {
                    Some(watch) => *blocker = watch,
                    None => self
                        .ranges
                        .send(stream, None, WatchUpdate::Progress { revision }),
                }
                behind.is_some()
            });
            self.ranges.awaiting = awaiting;
        }
        self.ranges.ready.pop_front()
    }

    /// Whether a v3 watch has had every event, and does not start in the future.
    pub(super) fn is_caught_up(&self, watch: WatchId) -> bool {
        self.owed(&self.cursors[&watch]) == position(self.ranges.seen + 1)
    }

    /// Offers the new revisions to the live v3 watches.
    pub(super) fn offer_revisions(&mut self, store: &Store) {
        let recorded = store.recorded_v3_revision();
        while self.ranges.seen < recorded && !self.ranges.live.is_empty() {
            let next = self.ranges.seen + 1;
            // Compaction does not concern a live watch, as long as history has the rows.
            let (EventLocation::Hot(rows), true) =
                (store.place_v3(next), next >= store.history.v3_floor)
            else {
                return self.rescan(store);
            };
            let matched_max = store.thresholds.matched_rows_max;
            revisions(rows).for_each(|rows| self.offer_revision(rows, matched_max));
            self.ranges.seen = rows.last().map_or(recorded, |row| row.v3_revision());
        }
        self.ranges.seen = recorded;
    }

    fn offer_revision(&mut self, rows: &[Arc<Event>], matched_max: usize) {
        let revision = position(rows[0].v3_revision());
        let mut watches = Vec::new();
        if rows.len() <= matched_max {
            for row in rows {
                watches.extend(self.ranges.live.containing(&row.path));
            }
            watches.sort_unstable();
            watches.dedup();
        } else {
            let keys = rows.iter().map(|row| &*row.path);
            let start = (&*rows[0].path, &*rows[0].path);
            let (first, last) =
                keys.fold(start, |(first, last), key| (first.min(key), last.max(key)));
            watches.extend(self.ranges.live.overlapping(first, last));
        }
        let mut shared = None;
        for watch in watches {
            let cursor = self
                .cursors
                .get_mut(&watch)
                .expect("a live watch has a cursor");
            let is_wanted =
                rows.len() > matched_max || rows.iter().any(|row| cursor.filter.matches_v3(row));
            if is_wanted && cursor.next <= revision {
                cursor.next = revision.next();
                let (rows, bytes) = shared.get_or_insert_with(|| {
                    (
                        SliceEvents::from(rows),
                        rows.iter().map(|row| cost(row)).sum(),
                    )
                });
                self.send_batch(watch, rows.clone(), *bytes);
            }
        }
    }

    /// Gives a lagging v3 watch its events among `rows`. Returns the number of rows visited.
    pub(super) fn scan_revisions(
        &mut self,
        watch: WatchId,
        rows: &[Arc<Event>],
        budget: usize,
    ) -> usize {
        let cursor = self
            .cursors
            .get_mut(&watch)
            .expect("a lagging watch has a cursor");
        let rows = &rows[rows.partition_point(|row| position(row.v3_revision()) < cursor.next)..];
        if rows.is_empty() {
            // The revision at which v3 starts has no rows.
            cursor.next = cursor.next.max(position(self.ranges.seen + 1));
        }
        let (mut matched, mut bytes, mut visited) = (Vec::new(), 0, 0);
        for rows in revisions(rows) {
            for row in rows.iter().filter(|row| cursor.filter.matches_v3(row)) {
                bytes += cost(row);
                matched.push(row.clone());
            }
            cursor.next = position(rows[0].v3_revision()).next();
            visited += rows.len();
            if visited >= budget || bytes as i64 >= cursor.credit {
                break;
            }
        }
        if !matched.is_empty() {
            self.send_batch(watch, matched.into(), bytes);
        }
        self.resume(watch);
        visited
    }

    fn send_batch(&mut self, watch: WatchId, rows: SliceEvents, bytes: usize) {
        let cursor = self.cursors.get_mut(&watch).expect("the watch is open");
        let credit = u32::try_from(bytes).unwrap_or(u32::MAX);
        if let Target::Range { stream, filter } = &cursor.filter {
            let batch = Batch {
                rows,
                filter: filter.clone(),
                credit,
            };
            self.ranges
                .send(*stream, Some(watch), WatchUpdate::Events(batch));
        }
        cursor.credit -= i64::from(credit);
        if cursor.credit <= 0 {
            self.settle(watch, State::Idle);
        }
    }
}

fn revisions(rows: &[Arc<Event>]) -> impl Iterator<Item = &[Arc<Event>]> {
    rows.chunk_by(|a, b| a.v3_revision() == b.v3_revision())
}

fn cost(row: &Event) -> usize {
    ROW_BYTES + row.payload_bytes()
}
