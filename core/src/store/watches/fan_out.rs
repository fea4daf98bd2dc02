//! Delivers new events to the live (caught-up) watches, in bounded steps. An *offer* is the
//! delivery of one v2 event or v3 revision to all of them, and can span several steps. `seen` is
//! the last one offered, and `recorded` the last one in history.
//!
//! An event normally goes straight to each watch that it concerns. If that would keep the events
//! after it waiting for long, those watches are *demoted*: they become lagging instead. They then
//! get several revisions at a time from history, and no longer delay the watches of other keys.

use alloc::vec::{IntoIter, Vec};
use core::ops::Bound;

use super::held::Queued;
use super::ranges::{cost, first_revision, position};
use super::{Api, Listeners, State, Watches};
use crate::ids::WatchId;
use crate::store::history::{Change, EventLocation, changes};
use crate::store::{Path, Record, SliceEvents, Store};
use crate::work::{self, Meter};

const DEMOTED_PER_LOOKUP: usize = 8;

#[derive(Clone, Debug, Default)]
pub(super) struct FanOut {
    /// The offer of the next event or revision, if it has begun. No watch becomes live meanwhile,
    /// because the offer would miss it.
    pub(super) offer: Option<Offer>,
    pub(super) is_behind: bool,
    pub(super) work: Meter,
}

#[derive(Clone, Debug)]
pub(super) enum Offer {
    Direct(IntoIter<WatchId>),
    /// Demotion, which continues with the watches that match this record.
    Demote {
        record: usize,
    },
}

#[derive(Clone, Copy)]
enum Item<'a> {
    Event(&'a Change<'a>),
    Revision(&'a [Record]),
}

impl Item<'_> {
    const fn api(self) -> Api {
        match self {
            Self::Event(_) => Api::V2,
            Self::Revision(_) => Api::V3,
        }
    }

    const fn records(self) -> usize {
        match self {
            Self::Event(_) => 1,
            Self::Revision(records) => records.len(),
        }
    }
}

impl Watches {
    /// Offers the store's new events to the live watches, as far as the step's budget allows. Call
    /// this after each applied entry: events that have left memory can only be reached by scanning
    /// history.
    pub fn applied(&mut self, store: &Store) {
        self.fan_out(Api::V3).is_behind = !self.offer_revisions(store);
        self.fan_out(Api::V2).is_behind = !self.offer_events(store);
    }

    pub(super) const fn fan_out(&mut self, api: Api) -> &mut FanOut {
        &mut self.fan_outs[api as usize]
    }

    /// Returns whether the live v2 watches have caught up.
    fn offer_events(&mut self, store: &Store) -> bool {
        let recorded = store.recorded_revision();
        while self.seen < recorded && !self.live.is_empty() {
            let next = self.seen.next();
            let location = (next >= store.oldest_available())
                .then(|| store.locate(next))
                .flatten();
            // If the event is no longer in memory, all watches must find theirs by scanning.
            let Some(EventLocation::Hot(records)) = location else {
                self.rescan(store);
                break;
            };
            for change in changes(records) {
                let index = change.event.id().index();
                if index > self.seen {
                    if !self.offer(store, Item::Event(&change), recorded.0 - index.0) {
                        return false;
                    }
                    self.seen = index;
                }
            }
            assert!(self.seen >= next, "history has no event {next}");
        }
        (self.seen, self.fan_out(Api::V2).offer) = (recorded, None);
        true
    }

    /// Returns whether the live v3 watches have caught up.
    fn offer_revisions(&mut self, store: &Store) -> bool {
        let recorded = store.recorded_v3_revision();
        while self.ranges.seen < recorded && !self.ranges.live.is_empty() {
            let next = self.ranges.seen + 1;
            // The records must be in memory and retained, or else all watches must scan. An
            // explicit compaction is not checked: it only hides records, and must not end a live
            // watch.
            let (EventLocation::Hot(records), true) =
                (store.locate_v3(next), next >= store.history.v3_floor)
            else {
                self.rescan(store);
                break;
            };
            let Some(revision) = records.first().map(Record::v3_revision) else {
                break;
            };
            let later = (recorded - revision).cast_unsigned();
            if !self.offer(store, Item::Revision(first_revision(records)), later) {
                return false;
            }
            self.ranges.seen = revision;
        }
        (self.ranges.seen, self.fan_out(Api::V3).offer) = (recorded, None);
        true
    }

    /// Begins or continues the offer of `item`, behind which `later` items wait. Returns whether it
    /// is complete.
    fn offer(&mut self, store: &Store, item: Item<'_>, later: u64) -> bool {
        let fan_out = self.fan_out(item.api());
        if !fan_out.work.has_budget() {
            return false;
        }
        let begun = fan_out.offer.take();
        let rest = match begun.unwrap_or_else(|| self.plan(store, item, later)) {
            Offer::Direct(mut watches) => {
                self.deliver(store, item, &mut watches);
                (watches.len() > 0).then_some(Offer::Direct(watches))
            }
            Offer::Demote { mut record } => {
                self.demote(item, &mut record);
                (record < item.records()).then_some(Offer::Demote { record })
            }
        };
        let fan_out = self.fan_out(item.api());
        fan_out.offer = rest;
        fan_out.offer.is_none()
    }

    /// Chooses between direct delivery and demotion. It demotes for a revision with many records,
    /// and if the `later` items would take too many deliveries, assuming that each has as many
    /// watches.
    fn plan(&mut self, store: &Store, item: Item<'_>, later: u64) -> Offer {
        let thresholds = &store.thresholds;
        if item.api() == Api::V3 && item.records() > thresholds.matched_rows_max {
            return Offer::Demote { record: 0 };
        }
        // A single record with nothing behind it delays no other event.
        let watches_max = match (item.records(), later) {
            (1, 0) => usize::MAX,
            _ => usize::try_from(thresholds.offer_backlog_max / (later + 1)).unwrap_or(usize::MAX),
        };
        let mut found = Vec::new();
        for record in 0..item.records() {
            self.find(item, record, watches_max.saturating_add(1), &mut found);
        }
        // Listing watches is cheap, so sixteen of them count as one unit of work.
        let cost = item.records() as u64 * work::LOOKUP + found.len() as u64 / 16;
        self.fan_out(item.api()).work.add(cost);
        if found.len() > watches_max {
            return Offer::Demote { record: 0 };
        }
        if item.records() > 1 {
            found.sort_unstable();
            found.dedup();
        }
        Offer::Direct(found.into_iter())
    }

    /// Appends the live watches that one record of `item` may concern to `found`, up to `limit`.
    fn find(&self, item: Item<'_>, record: usize, limit: usize, found: &mut Vec<WatchId>) {
        let change = match item {
            Item::Revision(records) => {
                return self.ranges.live.find(records[record].path(), limit, found);
            }
            Item::Event(change) => change,
        };
        // A v2 event concerns the watches of its path, the recursive watches of its ancestors and,
        // if it removed a directory, the watches of the removed descendants (`gone`).
        let path = &Path::unchecked(change.event.key());
        let above = path.ancestors().filter_map(|above| self.live.get(&above));
        let removed = change.gone.first().zip(change.gone.last());
        let removed = removed.into_iter().flat_map(|(first, last)| {
            let range = (Bound::Included(first.path()), Bound::Included(last.path()));
            self.live.range::<[u8], _>(range)
        });
        let watches = (self.live.get(path).into_iter().flat_map(Listeners::all))
            .chain(above.flat_map(|listeners| &listeners.recursive))
            .chain(removed.flat_map(|(_, listeners)| listeners.all()));
        found.extend(watches.take(limit));
    }

    fn deliver(&mut self, store: &Store, item: Item<'_>, watches: &mut IntoIter<WatchId>) {
        let mut notified = Vec::new();
        // One copy of a revision's records and their size in bytes, made for the first v3
        // recipient.
        let mut shared = None;
        while self.fan_out(item.api()).work.has_budget()
            && let Some(watch) = watches.next()
        {
            let cost_of_watch = work::DELIVERY + item.records() as u64 / 4;
            self.fan_out(item.api()).work.add(cost_of_watch);
            let cursor = self.cursors.get_mut(&watch);
            let Some(cursor) = cursor.filter(|it| it.state == State::Live) else {
                continue;
            };
            match item {
                Item::Event(change) => {
                    if cursor.next <= change.event.id().index() && cursor.filter.matches(change) {
                        notified.push(watch);
                        self.charge_credit(watch, change.event);
                    }
                }
                Item::Revision(records) => {
                    let revision = position(records[0].v3_revision());
                    let matches = |record: &Record| cursor.filter.matches_v3(record);
                    if cursor.next <= revision && records.iter().any(matches) {
                        cursor.next = revision.next();
                        let (records, bytes) = shared.get_or_insert_with(|| {
                            let bytes: usize = records.iter().map(cost).sum();
                            (SliceEvents::from(records), bytes)
                        });
                        self.send_batch(store, watch, records.clone(), 0..records.len(), *bytes);
                    }
                }
            }
        }
        if let Item::Event(change) = item
            && !notified.is_empty()
        {
            self.ready
                .push_back(Queued::Event(notified, change.event.clone()));
        }
    }

    /// Makes the watches of `item` lagging, from `record` on and while the step has budget. Each
    /// leaves the index of live watches, so a record is looked up repeatedly until it has no more.
    fn demote(&mut self, item: Item<'_>, record: &mut usize) {
        let mut found = Vec::new();
        while *record < item.records() && self.fan_out(item.api()).work.has_budget() {
            self.find(item, *record, DEMOTED_PER_LOOKUP, &mut found);
            // The lookup itself, plus the cost of two more for moving each watch that it found.
            let cost = work::LOOKUP * (1 + 2 * found.len() as u64);
            self.fan_out(item.api()).work.add(cost);
            if found.len() < DEMOTED_PER_LOOKUP {
                *record += 1;
            }
            for watch in found.drain(..) {
                let next = self.first_unoffered(&self.cursors[&watch]);
                self.set_state(watch, State::Lagging);
                let cursor = self.cursors.get_mut(&watch).expect("the watch is open");
                (cursor.next, cursor.is_demoted) = (next, true);
            }
        }
    }
}
