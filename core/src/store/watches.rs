//! A member's open watches, kept as cursors into history.
//!
//! A watch has a filter, its next v2 index, and flow-control credit. Each event sent consumes
//! credit, so a slow reader costs only a cursor. Up-to-date watches with credit are indexed by
//! path, so an event touches only the watches that it matches. The others take turns scanning
//! history in bounded chunks. Both paths use the same filter. v3 watches share all of this, but
//! count revisions and are indexed by range.

mod intervals;
mod ranges;

use alloc::collections::{BTreeMap, BTreeSet, VecDeque};
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::num::NonZeroUsize;
use core::ops::Bound;

use super::Store;
use super::cold::ColdSlices;
use super::event::Event;
use super::history::{Change, HistoryLost, Place, SliceEvents, SliceId, changes, from};
use super::v3::{Watch, WatchUpdate};
use super::watch::{Filter, WatchOutput};
use crate::ids::{Revision, WatchId};
use crate::protocol::{EndReason, Path};
use ranges::{Ranges, position};

/// Where a watch stands.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    /// It has seen everything: `next` may be far behind, but there was nothing for it since, or
    /// ahead, for one that begins in the future.
    Live,
    /// Without credit.
    Idle,
    /// There is history it has not seen.
    Lagging,
    /// The history it has to see is on disk.
    Waiting,
}

/// What a watch selects, and through which API.
#[derive(Clone, Debug)]
enum Target {
    Path(Filter),
    Range { stream: u64, filter: Arc<Watch> },
}

impl Target {
    fn matches(&self, change: &Change<'_>) -> bool {
        matches!(self, Self::Path(filter) if filter.matches(change))
    }

    fn matches_v3(&self, row: &Event) -> bool {
        matches!(self, Self::Range { filter, .. } if filter.matches(row))
    }

    const fn is_v3(&self) -> bool {
        matches!(self, Self::Range { .. })
    }

    /// The oldest position from which this member can serve it.
    fn floor(&self, store: &Store) -> Revision {
        match self {
            Self::Path(_) => store.oldest_available(),
            Self::Range { .. } => position(store.v3_floor()),
        }
    }
}

#[derive(Clone, Debug)]
struct Cursor {
    filter: Target,
    /// A v2 index or a v3 revision.
    next: Revision,
    /// Negative after an event that cost more than was left.
    credit: i64,
    state: State,
    /// The cold slice it is at.
    slice: Option<SliceId>,
}

/// The live watches of one path.
#[derive(Clone, Debug, Default)]
struct Listeners {
    plain: BTreeSet<WatchId>,
    recursive: BTreeSet<WatchId>,
}

/// All watches of one member.
///
/// Invariants: `live` holds exactly the watches that are `State::Live`, `lagging` those that are
/// `State::Lagging`; nobody live or lagging is without credit; `seen` is the last index that was
/// offered to live watches.
#[derive(Clone, Debug)]
pub struct Watches {
    watches_max: usize,
    scan_max: usize,
    /// See [`Event::credits`].
    pub(crate) credit_bytes: Option<NonZeroUsize>,
    cursors: BTreeMap<WatchId, Cursor>,
    live: BTreeMap<Path, Listeners>,
    lagging: BTreeSet<WatchId>,
    /// Who scanned last: the next one's turn comes after it.
    turn: WatchId,
    cold: ColdSlices,
    seen: Revision,
    /// Whether events after `seen` are still to be offered.
    has_unoffered: bool,
    ranges: Ranges,
    ready: VecDeque<WatchOutput>,
    /// Who left while there was something in `ready`, perhaps for them.
    gone: BTreeSet<WatchId>,
    /// Nobody is let in any more.
    stopping: bool,
}

impl Watches {
    /// None yet, over `store`. At most `watches_max` at a time; a poll looks at no more than about
    /// `scan_max` events for those that lag; at most `cold_max` slices read from disk are held.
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
            turn: WatchId::ZERO,
            cold: ColdSlices::new(cold_max),
            seen: store.recorded_revision(),
            has_unoffered: false,
            ranges: Ranges::default(),
            ready: VecDeque::new(),
            gone: BTreeSet::new(),
            stopping: false,
        }
    }

    /// Begins a watch at the v2 index `since`, or after now; an index in the future is waited for.
    /// Answered by [`WatchOutput::Watching`] or [`WatchOutput::End`].
    pub fn open(
        &mut self,
        store: &Store,
        watch: WatchId,
        filter: Filter,
        since: Option<Revision>,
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
        } else if self.cursors.len() >= self.watches_max {
            Some(EndReason::Busy)
        } else {
            let oldest = store.oldest_available();
            (next < oldest).then_some(EndReason::Cleared { oldest })
        };
        if let Some(reason) = reason {
            let resume = next;
            self.ready.push_back(WatchOutput::End {
                watch,
                reason,
                resume,
            });
            return;
        }
        self.ready.push_back(WatchOutput::Watching { watch });
        // A key that was last changed before shows that nothing has happened there since: whoever
        // asks again and again for a quiet one need not read all that happened elsewhere.
        let changed = store.key_changed(&filter.path);
        let next = match changed.is_some_and(|changed| changed < next) {
            true => next.max(self.seen.next()),
            false => next,
        };
        let cursor = Cursor {
            filter: Target::Path(filter),
            next,
            credit: credit.into(),
            state: State::Idle,
            slice: None,
        };
        self.cursors.insert(watch, cursor);
        self.resume(watch);
    }

    /// So many more events may leave for this watch. Unknown ones are ignored: it may have ended.
    pub fn credit(&mut self, store: &Store, watch: WatchId, events: u32) {
        self.applied(store);
        if let Some(cursor) = self.cursors.get_mut(&watch) {
            cursor.credit = cursor.credit.saturating_add(events.into());
            if cursor.state == State::Idle {
                self.resume(watch);
            }
        }
    }

    /// Says how far a watch is, by [`WatchOutput::Progress`]: whoever comes back after a long
    /// silence needs no history of it then. Unknown ones are ignored: it may have ended.
    pub fn progress(&mut self, store: &Store, watch: WatchId) {
        self.applied(store);
        if let Some(cursor) = self.cursors.get(&watch) {
            let next = self.owed(cursor);
            match cursor.filter {
                Target::Path(_) => self.ready.push_back(WatchOutput::Progress { watch, next }),
                Target::Range { stream, .. } if self.is_caught_up(watch) => {
                    let revision = self.ranges.seen;
                    self.ranges
                        .send(stream, Some(watch), WatchUpdate::Progress { revision });
                }
                Target::Range { .. } => {}
            }
        }
    }

    /// A watcher is gone: nothing more is said of it. Unknown ones are ignored.
    pub fn unwatch(&mut self, watch: WatchId) {
        self.remove(watch);
        if !self.ready.is_empty() {
            self.gone.insert(watch);
        }
    }

    /// Offers what the store did since the last call to the live watches. To be called after each
    /// entry that was applied: history that has left memory cannot be offered, only scanned.
    pub fn applied(&mut self, store: &Store) {
        self.offer_revisions(store);
        self.has_unoffered = false;
        let last = self.seen.plus(store.thresholds.offered_events_max);
        if self.live.is_empty() {
            self.seen = store.recorded_revision();
            return;
        }
        while self.seen < store.recorded_revision() {
            let next = self.seen.next();
            let place = (next >= store.oldest_available())
                .then(|| store.place(next))
                .flatten();
            let Some(Place::Hot(rows)) = place else {
                self.rescan(store);
                return;
            };
            for change in changes(rows) {
                let index = change.event.id.index();
                if index > last {
                    self.has_unoffered = true;
                    return;
                }
                if index > self.seen {
                    self.offer(&change);
                    self.seen = index;
                }
            }
            assert!(self.seen >= next, "history has no event {next}");
        }
    }

    /// Another state took the store's place, a snapshot for example: every watch has to look for
    /// itself what the history of that one holds for it.
    pub fn replaced(&mut self, store: &Store) {
        self.cold.clear();
        self.rescan(store);
    }

    /// Makes every watch scan history from its cursor. Slice reads in flight keep their slots.
    fn rescan(&mut self, store: &Store) {
        for (&watch, cursor) in &mut self.cursors {
            if let Some(slice) = cursor.slice {
                self.cold.leave(slice, watch);
            }
            let unseen = match cursor.filter.is_v3() {
                true => position(self.ranges.seen + 1),
                false => self.seen.next(),
            };
            if cursor.state == State::Live {
                cursor.next = cursor.next.max(unseen);
            }
            (cursor.state, cursor.slice) = (State::Idle, None);
        }
        self.live.clear();
        self.ranges.live = Default::default();
        self.ranges.seen = store.recorded_v3_revision();
        self.lagging.clear();
        self.seen = store.recorded_revision();
        let watches: Vec<_> = self.cursors.keys().copied().collect();
        for watch in watches {
            self.resume(watch);
        }
    }

    /// A slice that was asked for is here, or is lost.
    pub fn history_read(
        &mut self,
        store: &Store,
        slice: SliceId,
        events: Result<SliceEvents, HistoryLost>,
    ) {
        let events = events.ok();
        let lost = events.is_none();
        for watch in self.cold.arrived(slice, events) {
            // A slice that history dropped meanwhile is not lost: its readers fell behind.
            let cursor = &self.cursors[&watch];
            if lost && cursor.next >= cursor.filter.floor(store) {
                self.end(watch, EndReason::HistoryLost);
            } else {
                self.settle(watch, State::Lagging);
            }
        }
    }

    /// Ends all watches, and refuses those to come: the member shuts down or steps aside.
    pub fn stop(&mut self, store: &Store) {
        self.stopping = true;
        self.applied(store);
        let watches: Vec<_> = self.cursors.keys().copied().collect();
        for watch in watches {
            self.end(watch, EndReason::Stopping);
        }
    }

    /// Accepts new watches again after [`stop`](Self::stop).
    pub(crate) const fn reopen(&mut self) {
        self.stopping = false;
    }

    /// The next thing to say. `None` is not yet the end while [`has_work`](Self::has_work): then a
    /// chunk of history was scanned and held nothing for the watch whose turn it was.
    pub fn poll(&mut self, store: &Store) -> Option<WatchOutput> {
        self.applied(store);
        if self.ready.is_empty() {
            self.scan(store);
        }
        while let Some(mut output) = self.ready.pop_front() {
            if self.is_awaited(&mut output) {
                return Some(output);
            }
        }
        self.gone.clear();
        let slice = self.cold.ask()?;
        Some(WatchOutput::ReadHistory { slice })
    }

    /// Whether somebody is left to be told this. Takes out who is gone.
    fn is_awaited(&self, output: &mut WatchOutput) -> bool {
        if self.gone.is_empty() {
            return true;
        }
        match output {
            WatchOutput::Notify { watches, .. } => {
                watches.retain(|watch| !self.gone.contains(watch));
                !watches.is_empty()
            }
            WatchOutput::Watching { watch }
            | WatchOutput::Progress { watch, .. }
            | WatchOutput::End { watch, .. } => !self.gone.contains(watch),
            WatchOutput::ReadHistory { .. } => true,
        }
    }

    /// Whether polling again would get on with something.
    #[must_use]
    pub fn has_work(&self) -> bool {
        !self.ready.is_empty()
            || !self.lagging.is_empty()
            || self.has_unoffered
            || !self.ranges.ready.is_empty()
    }

    /// Whether this watch has seen all there is, and has credit for what comes.
    #[must_use]
    pub fn is_live(&self, watch: WatchId) -> bool {
        let cursor = self.cursors.get(&watch);
        cursor.is_some_and(|cursor| cursor.state == State::Live)
    }

    /// How many slices of history on disk some wait for, or read.
    #[must_use]
    pub fn slices_needed(&self) -> usize {
        self.cold.needed()
    }

    /// At how many paths there are some that wait for what comes.
    #[must_use]
    pub fn live_paths(&self) -> usize {
        self.live.len()
    }

    /// How many are open.
    #[must_use]
    pub fn len(&self) -> usize {
        self.cursors.len()
    }

    /// Whether none is open.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.cursors.is_empty()
    }

    /// Sends a change to the live watches that it concerns.
    fn offer(&mut self, change: &Change<'_>) {
        let index = change.event.id.index();
        let mut watches = self.candidates(change);
        watches.retain(|watch| {
            let cursor = &self.cursors[watch];
            cursor.next <= index && cursor.filter.matches(change)
        });
        for &watch in &watches {
            self.spend(watch, change.event);
        }
        if !watches.is_empty() {
            let event = change.event.to_v2();
            self.ready.push_back(WatchOutput::Notify { watches, event });
        }
    }

    /// The live watches that a change may concern, each once: a superset, which the filter decides.
    fn candidates(&self, change: &Change<'_>) -> Vec<WatchId> {
        let mut found = Vec::new();
        let path = &change.event.path;
        if let Some(listeners) = self.live.get(path) {
            found.extend(listeners.plain.iter().chain(&listeners.recursive));
        }
        for ancestor in path.ancestors() {
            if let Some(listeners) = self.live.get(&ancestor) {
                found.extend(&listeners.recursive);
            }
        }
        if let (Some(first), Some(last)) = (change.gone.first(), change.gone.last()) {
            let range = (Bound::Included(&first.path), Bound::Included(&last.path));
            for (_, listeners) in self.live.range::<Path, _>(range) {
                found.extend(listeners.plain.iter().chain(&listeners.recursive));
            }
        }
        found
    }

    /// Has those that lag look at history: about `scan_max` events, or until there is something to
    /// say.
    fn scan(&mut self, store: &Store) {
        let mut budget = self.scan_max;
        while budget > 0 && self.ready.is_empty() {
            let after = (Bound::Excluded(self.turn), Bound::Unbounded);
            let next = self.lagging.range(after).next().or(self.lagging.first());
            let Some(&watch) = next else {
                return;
            };
            self.turn = watch;
            let looked_at = self.scan_one(store, watch, budget);
            budget = budget.saturating_sub(looked_at.max(1));
        }
    }

    /// One turn of one watch: as far as the budget, its credit, and its slice go. Returns how many
    /// events it looked at.
    fn scan_one(&mut self, store: &Store, watch: WatchId, budget: usize) -> usize {
        let cursor = self.cursors.get_mut(&watch).expect("who lags has a cursor");
        let oldest = cursor.filter.floor(store);
        if cursor.next < oldest {
            self.end(watch, EndReason::Cleared { oldest });
            return 1;
        }
        let cold;
        let is_v3 = cursor.filter.is_v3();
        let place = match is_v3 {
            true => Some(store.place_v3(cursor.next.0.cast_signed())),
            false => store.place(cursor.next),
        };
        let rows = match place {
            Some(Place::Hot(rows)) => rows,
            Some(Place::Cold(info)) => {
                if let Some(slice) = cursor.slice.filter(|&slice| slice != info.id) {
                    self.cold.leave(slice, watch);
                }
                cursor.slice = Some(info.id);
                let Some(events) = self.cold.read(info.id, watch) else {
                    self.settle(watch, State::Waiting);
                    return 1;
                };
                if !info.frames(&events) {
                    self.end(watch, EndReason::HistoryLost);
                    return 1;
                }
                cold = events;
                if is_v3 {
                    &cold
                } else {
                    from(&cold, cursor.next).unwrap_or_default()
                }
            }
            None => &[],
        };
        if is_v3 {
            return self.scan_revisions(watch, rows, budget);
        }
        let mut looked_at = 0;
        for change in changes(rows) {
            let index = change.event.id.index();
            let cursor = self.cursors.get_mut(&watch).expect("who lags has a cursor");
            if index < cursor.next {
                continue;
            }
            assert_eq!(index, cursor.next, "history has a gap");
            cursor.next = index.next();
            looked_at += 1;
            if cursor.filter.matches(&change) {
                let (watches, event) = (alloc::vec![watch], change.event.to_v2());
                self.ready.push_back(WatchOutput::Notify { watches, event });
                self.spend(watch, change.event);
            }
            if looked_at >= budget || self.cursors[&watch].state != State::Lagging {
                return looked_at;
            }
        }
        self.resume(watch);
        looked_at
    }

    /// Charges a watch for an event that is sent to it.
    fn spend(&mut self, watch: WatchId, event: &Event) {
        let index = event.id.index();
        let cursor = self
            .cursors
            .get_mut(&watch)
            .expect("an event leaves for an open watch");
        assert!(cursor.credit > 0, "watch {watch} has no credit for {index}");
        cursor.credit -= i64::from(event.credits(self.credit_bytes));
        cursor.next = index.next();
        if cursor.credit <= 0 {
            self.settle(watch, State::Idle);
        }
    }

    /// Decides how a watch goes on from its cursor.
    fn resume(&mut self, watch: WatchId) {
        let cursor = &self.cursors[&watch];
        let state = match cursor.credit {
            ..=0 => State::Idle,
            _ if cursor.next > self.seen_by(cursor) => State::Live,
            _ => State::Lagging,
        };
        self.settle(watch, state);
    }

    /// The last position that was offered to the live watches of this cursor's API.
    const fn seen_by(&self, cursor: &Cursor) -> Revision {
        match cursor.filter.is_v3() {
            true => position(self.ranges.seen),
            false => self.seen,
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
        let resume = self.owed(&self.cursors[&watch]);
        self.ready.push_back(WatchOutput::End {
            watch,
            reason,
            resume,
        });
        self.remove(watch);
    }

    /// The first index that a watch has not been offered.
    fn owed(&self, cursor: &Cursor) -> Revision {
        match cursor.state {
            // It has seen everything, whatever its cursor says.
            State::Live => cursor.next.max(self.seen_by(cursor).next()),
            State::Idle | State::Lagging | State::Waiting => cursor.next,
        }
    }

    /// Forgets a watch. What is ready for it will still be told.
    fn remove(&mut self, watch: WatchId) {
        self.settle(watch, State::Idle);
        if let Some(Target::Range { stream, .. }) = self.cursors.remove(&watch).map(|it| it.filter)
        {
            self.ranges.streams.remove(&(stream, watch));
        }
    }

    /// Puts a watch where one in this state belongs. Unknown ones are ignored.
    fn settle(&mut self, watch: WatchId, state: State) {
        let Some(cursor) = self.cursors.get_mut(&watch) else {
            return;
        };
        match cursor.state {
            State::Live => self.leave_live(watch),
            State::Lagging => {
                self.lagging.remove(&watch);
            }
            State::Idle | State::Waiting => {}
        }
        let cursor = self.cursors.get_mut(&watch).expect("it was there above");
        cursor.state = state;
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
    fn of(&mut self, recursive: bool) -> &mut BTreeSet<WatchId> {
        if recursive {
            &mut self.recursive
        } else {
            &mut self.plain
        }
    }
}
