//! A member's open watches, kept as cursors into history.
//!
//! A watch has a filter, its next v2 index, and flow-control credit. Each event sent consumes
//! credit, so a slow reader costs only a cursor. Up-to-date (*live*) watches with credit are
//! indexed by path, and each new event is *offered* only to those that it matches (`fan_out`). The
//! others take turns scanning history in bounded chunks (`catch_up`). Both use the same filter. v3
//! watches share all of this, but count revisions and are indexed by range (`ranges`).
//!
//! A *position* is a v2 index or a v3 revision, depending on the watch. Both are held in the type
//! `V2Index` here.

mod catch_up;
mod fan_out;
mod held;
mod intervals;
mod key_index;
mod ranges;
mod search;

use alloc::boxed::Box;
use alloc::collections::{BTreeMap, BTreeSet, VecDeque};
use alloc::sync::{Arc, Weak};
use alloc::vec::Vec;
use core::num::NonZeroUsize;

use super::Store;
use super::cold::{ColdSlices, Coverage, Loaded, outermost};
use super::history::{Change, HistoryLost, SliceEvents, SliceId};
use super::record::Record;
use super::v3::{KeyRange, Watch, WatchUpdate};
use super::watch::{Filter, WatchOutput};
use crate::ids::{V2Index, WatchId};
use crate::protocol::{EndReason, Failover, Path};
use crate::time::Instant;
use crate::work::Meter;
use fan_out::FanOut;
use held::{Held, Queued};
use key_index::KeyIndexes;
use ranges::{Ranges, position};
use search::Searched;
pub use search::{HistoryRequest, HistoryResponse, KeyVisitor};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Api {
    V2,
    V3,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    /// Caught up, and receiving events as they happen. `next` may lag if no event has matched
    /// since, or be ahead if the watch starts at a future index.
    Live,
    Idle,
    Lagging,
    Waiting,
}

#[derive(Clone, Debug)]
enum Target {
    Path(Filter),
    Range { stream: u64, filter: Arc<Watch> },
}

impl Target {
    fn matches(&self, change: &Change<'_>) -> bool {
        matches!(self, Self::Path(filter) if filter.matches(change))
    }

    fn matches_v3(&self, row: &Record) -> bool {
        matches!(self, Self::Range { filter, .. } if filter.matches(row))
    }

    /// A range that includes the keys of all history records that decide what this watch gets.
    fn keys(&self) -> KeyRange {
        match self {
            Self::Path(Filter { path, recursive }) => {
                // `0` is the byte after `/`, so this range ends after all descendants.
                let end = [if path.is_root() { &[] } else { &path[..] }, b"0"].concat();
                KeyRange::new(path, if *recursive { &end } else { &[] })
            }
            Self::Range { filter, .. } => filter.keys.clone(),
        }
    }

    const fn api(&self) -> Api {
        match self {
            Self::Path(_) => Api::V2,
            Self::Range { .. } => Api::V3,
        }
    }

    fn floor(&self, store: &Store) -> V2Index {
        match self {
            Self::Path(_) => store.oldest_available(),
            Self::Range { .. } => position(store.v3_floor()),
        }
    }
}

#[derive(Clone, Debug)]
struct Cursor {
    filter: Target,
    /// The next position to deliver: a v2 index or a v3 revision.
    next: V2Index,
    /// Negative after an event that cost more than was left.
    credit: i64,
    state: State,
    slice: Option<SliceId>,
    searched: Option<Box<Searched>>,
    needs_previous: bool,
    /// Whether the member made this watch lag to shed load, and it has not caught up since.
    is_demoted: bool,
    failover: Failover,
}

impl Cursor {
    const fn new(filter: Target, next: V2Index, credit: u32, failover: Failover) -> Self {
        Self {
            filter,
            next,
            credit: credit as i64,
            state: State::Idle,
            slice: None,
            searched: None,
            needs_previous: true,
            is_demoted: false,
            failover,
        }
    }

    /// The oldest position from which the watch can continue. v3 compaction ends only watches that
    /// lag because of their client, not those that the member made lag.
    fn floor(&self, store: &Store) -> V2Index {
        match (self.is_demoted, self.filter.api()) {
            (true, Api::V3) => position(store.history.v3_floor.max(store.history.evicted_floor())),
            _ => self.filter.floor(store),
        }
    }
}

#[derive(Clone, Debug, Default)]
struct Listeners {
    plain: BTreeSet<WatchId>,
    recursive: BTreeSet<WatchId>,
}

/// All watches of one member.
///
/// Invariants:
/// - `live` holds exactly the v2 watches in `State::Live`, and `lagging` all watches in
///   `State::Lagging`.
/// - Live and lagging watches have credit.
/// - `seen` is the last v2 index offered to live watches.
#[derive(Clone, Debug)]
pub struct Watches {
    watches_max: usize,
    scan_max: usize,
    pub(crate) credit_bytes: Option<NonZeroUsize>,
    cursors: BTreeMap<WatchId, Cursor>,
    live: BTreeMap<Path, Listeners>,
    lagging: BTreeSet<WatchId>,
    /// The waiting watches for which history has yet to be searched: see `search`.
    unsearched: BTreeSet<WatchId>,
    last_scanned: WatchId,
    cold: ColdSlices,
    seen: V2Index,
    fan_outs: [FanOut; 2],
    scan_work: Meter,
    indexes: KeyIndexes,
    /// The last large revision that was copied from its slice, while a watch holds it.
    last_copy: Option<Weak<[Record]>>,
    ranges: Ranges,
    ready: VecDeque<Queued>,
    held: Held,
    /// Watches that were closed while `ready` may still hold output for them.
    unwatched: BTreeSet<WatchId>,
    /// Whether to refuse the next watch, because the member is shutting down or wants that client
    /// to use another member.
    stopping: bool,
    next_failover: Failover,
}

impl Watches {
    /// Creates an empty set of watches on `store`. At most `watches_max` may be open, one poll
    /// scans about `scan_max` events for lagging watches, and at most `cold_max` slices from disk
    /// are cached.
    #[must_use]
    pub fn new(watches_max: usize, scan_max: usize, cold_max: usize, store: &Store) -> Self {
        assert!(scan_max > 0, "watches that lag would never catch up");
        Self {
            watches_max,
            scan_max,
            credit_bytes: None,
            cursors: BTreeMap::new(),
            live: BTreeMap::new(),
            lagging: BTreeSet::new(),
            unsearched: BTreeSet::new(),
            last_scanned: WatchId::ZERO,
            cold: ColdSlices::new(cold_max),
            seen: store.recorded_revision(),
            fan_outs: Default::default(),
            scan_work: Meter::default(),
            indexes: KeyIndexes::default(),
            last_copy: None,
            ranges: Ranges::default(),
            ready: VecDeque::new(),
            held: Held::default(),
            unwatched: BTreeSet::new(),
            stopping: false,
            next_failover: Failover::default(),
        }
    }

    /// Opens a v2 watch at the index `since`, which may be in the future, or at the next index.
    /// [`WatchOutput::Watching`] or [`WatchOutput::End`] follows.
    pub fn open(
        &mut self,
        store: &Store,
        watch: WatchId,
        filter: Filter,
        since: Option<V2Index>,
        credit: u32,
    ) {
        assert!(
            !self.cursors.contains_key(&watch),
            "watch {watch} is in use"
        );
        self.applied(store);
        let next = since.unwrap_or(store.revision().next());
        let reason = if self.stopping {
            Some(EndReason::Stopping)
        } else if self.len() >= self.watches_max {
            Some(EndReason::Busy)
        } else {
            let oldest = store.oldest_available();
            (next < oldest).then_some(EndReason::Cleared { oldest })
        };
        if let Some(reason) = reason {
            let resume = next;
            self.send(WatchOutput::End {
                watch,
                reason,
                resume,
            });
            return;
        }
        self.send(WatchOutput::Watching { watch });
        // If the key has not changed since `next`, history holds nothing for this watch. Skipping
        // the scan keeps repeated long polls on an idle key cheap.
        let changed = store.key_changed(&filter.path);
        let is_unchanged_since_next = changed.is_some_and(|changed| changed < next);
        let next = match is_unchanged_since_next {
            true => next.max(self.seen.next()),
            false => next,
        };
        let cursor = Cursor::new(Target::Path(filter), next, credit, self.next_failover);
        self.cursors.insert(watch, cursor);
        self.recompute_state(watch);
    }

    /// Grants a watch more credit. An unknown ID is ignored, because the watch may have ended.
    pub fn credit(&mut self, store: &Store, watch: WatchId, events: u32) {
        self.applied(store);
        if let Some(cursor) = self.cursors.get_mut(&watch) {
            cursor.credit = cursor.credit.saturating_add(events.into());
            if cursor.state == State::Idle {
                self.recompute_state(watch);
            }
        }
    }

    /// Takes credit from a watch, which pauses if none is left. An unknown ID is ignored.
    pub(crate) fn reclaim(&mut self, watch: WatchId, bytes: u32) {
        let Some(next) = self
            .cursors
            .get(&watch)
            .map(|cursor| self.first_unoffered(cursor))
        else {
            return;
        };
        let cursor = self.cursors.get_mut(&watch).expect("it was there above");
        cursor.credit -= i64::from(bytes);
        if cursor.credit <= 0 {
            cursor.next = next;
            self.set_state(watch, State::Idle);
        }
    }

    /// Requests a progress notification ([`WatchOutput::Progress`] for a v2 watch), so that an idle
    /// watch can later resume without old history. An unknown ID is ignored, because the watch may
    /// have ended.
    pub fn progress(&mut self, store: &Store, watch: WatchId) {
        self.applied(store);
        if let Some(cursor) = self.cursors.get(&watch) {
            let next = self.first_unoffered(cursor);
            match cursor.filter {
                Target::Path(_) => self.send(WatchOutput::Progress { watch, next }),
                Target::Range { stream, .. } if self.is_caught_up(watch) => {
                    let revision = self.ranges.seen;
                    self.ranges
                        .send(stream, Some(watch), WatchUpdate::Progress { revision });
                }
                Target::Range { .. } => {}
            }
        }
    }

    /// Closes a watch and suppresses its pending output. An unknown ID is ignored.
    pub fn unwatch(&mut self, watch: WatchId) {
        self.remove(watch);
        self.held.forget(watch);
        if !self.ready.is_empty() {
            self.unwatched.insert(watch);
        }
    }

    /// Sets the work budget until the next call, separately for v2 delivery, v3 delivery and
    /// catching up.
    pub(crate) const fn begin_step(&mut self, budget: u64) {
        self.fan_out(Api::V2).work.begin_step(budget);
        self.fan_out(Api::V3).work.begin_step(budget);
        self.scan_work.begin_step(budget);
    }

    pub(crate) const fn work_done(&self) -> u64 {
        let [v2, v3] = &self.fan_outs;
        v2.work.done() + v3.work.done() + self.scan_work.done()
    }

    /// Handles a replacement of the store, as by a snapshot. Every watch must scan the new store's
    /// history from its cursor.
    pub fn replaced(&mut self, store: &Store) {
        self.cold.clear();
        self.last_copy = None;
        self.indexes = KeyIndexes::default();
        self.rescan(store);
    }

    /// Makes every watch scan history from its cursor. Unlike `replaced`, this does not clear the
    /// cache of slices from disk, so reads that are in flight keep their place in it.
    fn rescan(&mut self, store: &Store) {
        for (&watch, cursor) in &mut self.cursors {
            if let Some(slice) = cursor.slice {
                self.cold.leave(slice, watch);
            }
            let unseen = match cursor.filter.api() {
                Api::V2 => self.seen.next(),
                Api::V3 => position(self.ranges.seen + 1),
            };
            if cursor.state == State::Live {
                cursor.next = cursor.next.max(unseen);
            }
            (cursor.state, cursor.slice) = (State::Idle, None);
        }
        for fan_out in &mut self.fan_outs {
            fan_out.offer = None;
        }
        self.live.clear();
        self.ranges.live = Default::default();
        self.ranges.seen = store.recorded_v3_revision();
        self.lagging.clear();
        self.unsearched.clear();
        self.seen = store.recorded_revision();
        let watches: Vec<_> = self.cursors.keys().copied().collect();
        for watch in watches {
            self.recompute_state(watch);
        }
    }

    /// The keys of the watches that need `slice`; never `None`. The driver may read only their
    /// values, and complete `ReadHistory` with
    /// [`Input::HistoryReadFor`](crate::replica::Input::HistoryReadFor).
    ///
    /// The ranges are sorted by their first key. A key that is in any of them is in the last one
    /// that begins at or before it.
    #[must_use]
    pub fn watched_keys(&self, slice: SliceId) -> Option<Arc<[KeyRange]>> {
        let readers = self.cold.readers(slice);
        let keys = readers.map(|watch| self.cursors[watch].filter.keys());
        Some(outermost(keys.collect()))
    }

    /// Completes a `ReadHistory` output with the slice's events or an error.
    pub fn history_read(
        &mut self,
        store: &Store,
        slice: SliceId,
        events: Result<SliceEvents, HistoryLost>,
    ) {
        self.history_read_for(store, slice, None, events);
    }

    pub(crate) fn history_read_for(
        &mut self,
        store: &Store,
        slice: SliceId,
        keys: Option<Arc<[KeyRange]>>,
        events: Result<SliceEvents, HistoryLost>,
    ) {
        let coverage = keys.map(|keys| Coverage {
            previous: keys.clone(),
            keys,
        });
        let loaded = events.ok().map(|events| search::loaded(events, coverage));
        self.on_slice_loaded(store, slice, loaded);
    }

    fn on_slice_loaded(&mut self, store: &Store, slice: SliceId, loaded: Option<Loaded>) {
        // `last_copy` may be from an earlier read of this slice, without the values of other keys.
        self.last_copy = None;
        let lost = loaded.is_none();
        for watch in self.cold.arrived(slice, loaded) {
            // If retention dropped the slice meanwhile, its readers end as cleared instead.
            let cursor = &self.cursors[&watch];
            if lost && cursor.state == State::Waiting && cursor.next >= cursor.floor(store) {
                self.end(watch, EndReason::HistoryLost);
            } else {
                self.set_state(watch, State::Lagging);
            }
        }
    }

    /// Drops the cached slices beyond their limit in bytes. The store passes them on to be freed.
    pub(crate) fn trim_cache(&mut self, now: Instant, store: &mut Store) {
        while let Some((slice, events)) = self.cold.take_excess(now) {
            self.indexes.forget(slice);
            if let Some(garbage) = &mut store.history.garbage {
                garbage.push(events);
            }
        }
    }

    pub(crate) fn cache_deadline(&self) -> Option<Instant> {
        self.cold.deadline()
    }

    /// Ends all watches and refuses new ones, when the member shuts down.
    pub(crate) fn stop(&mut self, store: &Store) {
        self.stopping = true;
        self.send_away(store, Failover::LastResort);
    }

    /// Ends the watches whose [`Failover`] class is `last` or an earlier one, so that their clients
    /// move to another member.
    pub(crate) fn send_away(&mut self, store: &Store, last: Failover) {
        self.applied(store);
        let ended = self.cursors.iter().filter(|(_, it)| it.failover <= last);
        for watch in ended.map(|(&watch, _)| watch).collect::<Vec<_>>() {
            self.end(watch, EndReason::Stopping);
        }
    }

    pub(crate) const fn expect_client(&mut self, failover: Failover, is_refused: bool) {
        (self.next_failover, self.stopping) = (failover, is_refused);
    }

    /// The class of each open watch, for the simulator's checkers.
    pub fn failovers(&self) -> impl Iterator<Item = Failover> {
        self.cursors.values().map(|it| it.failover)
    }

    /// Returns the next output. `None` can mean that one chunk of history held no matching event,
    /// so poll again while [`has_work`](Self::has_work) is true.
    pub fn poll(&mut self, store: &Store) -> Option<WatchOutput> {
        self.forget_purged(store);
        self.remove_closed();
        self.applied(store);
        if self.ready.is_empty() {
            self.scan(store);
        }
        if let Some(output) = self.held.release() {
            return Some(output);
        }
        while let Some(mut item) = self.ready.pop_front() {
            let is_open =
                self.unwatched.is_empty() || item.retain(|it| !self.unwatched.contains(it));
            if is_open && let Some(output) = self.held.pass(item) {
                return Some(output);
            }
        }
        self.unwatched.clear();
        let slice = self.cold.next_to_load()?;
        Some(WatchOutput::ReadHistory { slice })
    }

    /// Drops what is cached of purged history, including slices whose reads have ended since.
    fn forget_purged(&mut self, store: &Store) {
        if store.last_purge().is_some() {
            let first = store.history.first_row().unwrap_or(store.next_change());
            self.cold.forget_before(first);
            self.indexes.forget_before(first);
        }
    }

    fn send(&mut self, output: WatchOutput) {
        self.ready.push_back(Queued::Ready(output));
    }

    /// Whether another poll would make progress.
    #[must_use]
    pub fn has_work(&self) -> bool {
        !self.ready.is_empty()
            || self.held.can_release()
            || !self.lagging.is_empty()
            || self.fan_outs.iter().any(|it| it.is_behind)
            || self.ranges.has_work()
    }

    /// Whether this watch is caught up and has credit.
    #[must_use]
    pub fn is_live(&self, watch: WatchId) -> bool {
        let cursor = self.cursors.get(&watch);
        cursor.is_some_and(|cursor| cursor.state == State::Live) && !self.held.has(watch)
    }

    /// The number of history slices on disk that watches are reading or waiting for.
    #[must_use]
    pub fn slices_needed(&self) -> usize {
        self.cold.needed()
    }

    pub(crate) const fn set_cold_slices_max(&mut self, slices: usize) {
        self.cold.set_slots_max(slices);
    }

    /// The number of paths with a live v2 watch.
    #[must_use]
    pub(crate) fn live_paths(&self) -> usize {
        self.live.len()
    }

    /// The number of open watches.
    #[must_use]
    pub fn len(&self) -> usize {
        self.cursors.len() - self.ranges.closed.len()
    }

    /// Whether no watch is open.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    fn charge_credit(&mut self, watch: WatchId, record: &Record) {
        let index = record.id().index();
        let cursor = self
            .cursors
            .get_mut(&watch)
            .expect("an event leaves for an open watch");
        assert!(cursor.credit > 0, "watch {watch} has no credit for {index}");
        cursor.credit -= i64::from(record.credits(self.credit_bytes));
        cursor.next = index.next();
        if cursor.credit <= 0 {
            self.set_state(watch, State::Idle);
        }
    }

    fn recompute_state(&mut self, watch: WatchId) {
        let cursor = &self.cursors[&watch];
        let is_offering = self.fan_outs[cursor.filter.api() as usize].offer.is_some();
        // A watch cannot become live while an event is partly offered, because the recipients of
        // that event are already chosen and the watch would miss it.
        let state = match cursor.credit {
            ..=0 => State::Idle,
            _ if cursor.next > self.seen_by(cursor) && !is_offering => State::Live,
            _ => State::Lagging,
        };
        if state != State::Lagging || cursor.state != State::Lagging {
            self.set_state(watch, state);
        }
    }

    const fn seen_by(&self, cursor: &Cursor) -> V2Index {
        match cursor.filter.api() {
            Api::V2 => self.seen,
            Api::V3 => position(self.ranges.seen),
        }
    }

    fn end(&mut self, watch: WatchId, reason: EndReason) {
        if let Target::Range { stream, .. } = self.cursors[&watch].filter {
            let update = if let EndReason::Cleared { oldest } = reason {
                WatchUpdate::Compacted {
                    compact_revision: oldest.0.cast_signed(),
                }
            } else {
                WatchUpdate::Ended(reason)
            };
            self.ranges.send(stream, Some(watch), update);
            return self.remove(watch);
        }
        let resume = self.first_unoffered(&self.cursors[&watch]);
        self.send(WatchOutput::End {
            watch,
            reason,
            resume,
        });
        self.remove(watch);
    }

    fn first_unoffered(&self, cursor: &Cursor) -> V2Index {
        match cursor.state {
            // A live watch is caught up, even if its cursor lags.
            State::Live => cursor.next.max(self.seen_by(cursor).next()),
            State::Idle | State::Lagging | State::Waiting => cursor.next,
        }
    }

    /// Removes a watch. Its pending output is still delivered.
    fn remove(&mut self, watch: WatchId) {
        self.set_state(watch, State::Idle);
        if let Some(Target::Range { stream, .. }) = self.cursors.remove(&watch).map(|it| it.filter)
        {
            self.ranges.forget(stream, watch);
        }
    }

    /// Moves a watch to `state` and updates the indexes. An unknown ID is ignored.
    fn set_state(&mut self, watch: WatchId, state: State) {
        let Some(cursor) = self.cursors.get_mut(&watch) else {
            return;
        };
        match cursor.state {
            State::Live => self.leave_live(watch),
            State::Lagging => {
                self.lagging.remove(&watch);
            }
            State::Waiting => {
                self.unsearched.remove(&watch);
            }
            State::Idle => {}
        }
        let cursor = self.cursors.get_mut(&watch).expect("it was there above");
        cursor.state = state;
        cursor.is_demoted &= state != State::Live;
        cursor.searched.take_if(|it| it.end <= cursor.next);
        if !matches!(state, State::Lagging | State::Waiting)
            && let Some(slice) = cursor.slice.take()
        {
            self.cold.leave(slice, watch);
        }
        match state {
            State::Live => match &cursor.filter {
                Target::Path(filter) => {
                    let listeners = self.live.entry(filter.path.clone()).or_default();
                    listeners.of(filter.recursive).insert(watch);
                }
                Target::Range { filter, .. } => self.ranges.live.insert(&filter.keys, watch),
            },
            State::Lagging => {
                self.lagging.insert(watch);
            }
            State::Waiting if cursor.searched.is_none() => {
                self.unsearched.insert(watch);
            }
            State::Idle | State::Waiting => {}
        }
    }

    fn leave_live(&mut self, watch: WatchId) {
        let cursor = self
            .cursors
            .get_mut(&watch)
            .expect("live watches have cursors");
        let Filter { path, recursive } = match &cursor.filter {
            Target::Path(filter) => filter,
            Target::Range { filter, .. } => return self.ranges.live.remove(&filter.keys, watch),
        };
        let listeners = self.live.get_mut(path).expect("a live watch is indexed");
        listeners.of(*recursive).remove(&watch);
        if listeners.plain.is_empty() && listeners.recursive.is_empty() {
            self.live.remove(path);
        }
    }
}

impl Listeners {
    fn all(&self) -> impl Iterator<Item = &WatchId> {
        self.plain.iter().chain(&self.recursive)
    }

    fn of(&mut self, recursive: bool) -> &mut BTreeSet<WatchId> {
        if recursive {
            &mut self.recursive
        } else {
            &mut self.plain
        }
    }
}
