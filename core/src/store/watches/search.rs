//! Lets all watches that wait for history share one pass over the slices' indexes of keys.
//!
//! The pass runs on the driver's reading thread. It gives each watch its *quiet spans*: the
//! positions without an event for its keys. The watch then jumps over those, so the replica's work
//! follows the slices that have its events, and not the length of history.
//!
//! Spans are in positions and not in slices, so they stay true if a purge or a snapshot changes the
//! slices meanwhile.

use alloc::vec::Vec;
use core::ops::Range;

use super::ranges::{RECORD_BYTES, position};
use super::{Api, State, Watches};
use crate::ids::{V2Index, WatchId};
use crate::store::cold::{Coverage, Loaded, SLOT_BYTES, outermost};
use crate::store::v3::{KeyRange, load_records};
use crate::store::{HistoryLost, SliceEvents, SliceId, Store, ValueSource};

/// A pass ends for a watch after this many slices with its keys. A few watches stop sooner, since
/// a further pass costs them little, and their clients may want only the next event.
const MATCHES_MAX: usize = 8;

/// A slice to read for lagging watches, and the later ones to search for them.
#[derive(Clone, Debug)]
pub struct HistoryRequest {
    slice: SliceId,
    /// The keys of the slice's readers, each with whether it needs previous values.
    readers: Vec<(KeyRange, bool)>,
    searches: Vec<Search>,
    /// Consecutive slices, each with the first position after it, by [`Api`].
    slices: Vec<(SliceId, [V2Index; 2])>,
    source: ValueSource,
    loaded_bytes_max: u64,
}

/// The result of a [`HistoryRequest`].
#[derive(Clone, Debug)]
pub struct HistoryResponse {
    slice: SliceId,
    loaded: Option<Loaded>,
    searches: Vec<Search>,
}

#[derive(Clone, Debug)]
struct Search {
    watch: WatchId,
    api: Api,
    keys: KeyRange,
    matches_left: usize,
    found: Searched,
}

/// The part of history that was searched for one watch.
#[derive(Clone, Debug, Default)]
pub(super) struct Searched {
    pub(super) end: V2Index,
    quiet: Vec<Range<V2Index>>,
}

/// Matches the keys of one slice, in order, against the watches of a [`HistoryRequest`].
#[derive(Debug)]
pub struct KeyVisitor<'a> {
    /// Sorted by their first key.
    searches: &'a [Search],
    /// For each search, the nearest earlier one that reaches further.
    wider: &'a [Option<usize>],
    /// The number of searches that begin at or before the last visited key.
    passed: usize,
    matched: Vec<usize>,
}

impl KeyVisitor<'_> {
    /// The least key that is still of interest, if any is.
    #[must_use]
    pub fn next_wanted(&self) -> Option<&[u8]> {
        self.searches.get(self.passed).map(|it| &*it.keys.key)
    }

    /// Visits the slice's first key from [`next_wanted`](Self::next_wanted) on.
    pub fn visit(&mut self, key: &[u8]) {
        let first = self.passed;
        self.passed += self.searches[first..].partition_point(|it| *it.keys.key <= *key);
        // A range that begins between two keys has the second, or none of the slice's keys.
        let mut next = self.passed.checked_sub(1);
        while let Some(at) = next.filter(|&at| at >= first) {
            next = if self.searches[at].keys.reaches(key) {
                self.matched.push(at);
                at.checked_sub(1)
            } else {
                self.wider[at]
            };
        }
    }
}

impl HistoryRequest {
    /// The slice to read.
    #[must_use]
    pub const fn slice(&self) -> SliceId {
        self.slice
    }

    /// Serves the request, which takes long enough to need another thread.
    ///
    /// `read` gets the keys of the watches, ordered as [`Watches::watched_keys`] does. It returns
    /// all events of the slice, or none if that changes none of the keys. `visit_keys` returns
    /// false if it could not finish.
    pub fn serve(
        mut self,
        read: impl FnOnce(&[KeyRange]) -> Result<SliceEvents, HistoryLost>,
        visit_keys: &mut dyn FnMut(SliceId, &mut KeyVisitor<'_>) -> bool,
    ) -> HistoryResponse {
        self.search(visit_keys);
        let with_previous = self.readers.iter().filter(|(_, needs)| *needs);
        let coverage = Coverage {
            previous: outermost(with_previous.map(|(keys, _)| keys.clone()).collect()),
            keys: outermost(self.readers.iter().map(|(keys, _)| keys.clone()).collect()),
        };
        let events = read(&coverage.keys).ok();
        let events = events.and_then(|events| self.with_values(events, &coverage));
        HistoryResponse {
            slice: self.slice,
            loaded: events.map(|events| loaded(events, Some(coverage))),
            searches: self.searches,
        }
    }

    /// Reads the covered values once for all watches. A large delete may have more than fit in
    /// memory, and each watch then reads the rest as it needs them.
    fn with_values(&self, events: SliceEvents, coverage: &Coverage) -> Option<SliceEvents> {
        let has = |ranges: &[KeyRange], key: &[u8]| {
            let begun = &ranges[..ranges.partition_point(|it| *it.key <= *key)];
            begun.last().is_some_and(|it| it.contains(key))
        };
        if events.iter().all(|it| it.cold_values() == [None; 2]) {
            return Some(events);
        }
        let (mut records, mut bytes) = (events.to_vec(), 0);
        let watched = records
            .iter_mut()
            .filter(|it| has(&coverage.keys, it.path()));
        let watched = watched.map(|record| {
            let needs_previous = has(&coverage.previous, record.path());
            (record, needs_previous)
        });
        let fitting = watched.take_while(|(record, needs_previous)| {
            let needed = record.needed(*needs_previous);
            bytes += needed.map(|it| u64::from(it.length)).sum::<u64>();
            bytes <= self.loaded_bytes_max
        });
        load_records(fitting, &self.source).ok()?;
        Some(records.into())
    }

    fn search(&mut self, visit_keys: &mut dyn FnMut(SliceId, &mut KeyVisitor<'_>) -> bool) {
        let searches = &mut self.searches;
        searches.sort_unstable_by(|a, b| a.keys.key.cmp(&b.keys.key));
        let (wider, mut open) = (wider_searches(searches), searches.len());
        let mut start = [V2Index::ZERO; 2];
        for &(slice, end) in &self.slices {
            if open == 0 {
                return;
            }
            let mut visitor = KeyVisitor {
                searches,
                wider: &wider,
                passed: 0,
                matched: Vec::new(),
            };
            let matched = match visit_keys(slice, &mut visitor) {
                true => visitor.matched,
                false => Vec::from_iter(0..searches.len()),
            };
            for at in matched {
                let search = &mut searches[at];
                let api = search.api as usize;
                if search.matches_left > 0 && search.found.end < end[api] {
                    search.found.add_quiet(start[api]);
                    search.found.end = end[api];
                    search.matches_left -= 1;
                    open -= usize::from(search.matches_left == 0);
                }
            }
            start = end;
        }
        for search in searches.iter_mut().filter(|it| it.matches_left > 0) {
            search.found.add_quiet(start[search.api as usize]);
        }
    }
}

/// See [`KeyVisitor::wider`]. A search that ends before another begins is of no use to that one.
fn wider_searches(searches: &[Search]) -> Vec<Option<usize>> {
    let mut wider: Vec<Option<usize>> = Vec::with_capacity(searches.len());
    for (at, Search { keys, .. }) in searches.iter().enumerate() {
        let mut earlier = core::iter::successors(at.checked_sub(1), |&it| wider[it]);
        // That an empty range lacks a key says nothing about the others.
        let is_wider = |it: &KeyRange| keys.is_empty() || it.covers(keys) && it.end != keys.end;
        let found = earlier.find(|&it| is_wider(&searches[it].keys));
        wider.push(found);
    }
    wider
}

pub(super) fn loaded(events: SliceEvents, coverage: Option<Coverage>) -> Loaded {
    Loaded {
        bytes: events
            .iter()
            .map(|it| RECORD_BYTES + it.resident_bytes())
            .sum(),
        events,
        coverage,
    }
}

impl HistoryResponse {
    /// The slice that was read.
    #[must_use]
    pub const fn slice(&self) -> SliceId {
        self.slice
    }

    /// Whether it could not be read.
    #[must_use]
    pub const fn is_lost(&self) -> bool {
        self.loaded.is_none()
    }
}

impl Searched {
    /// The end of the quiet span that contains `position`.
    pub(super) fn quiet_until(&self, position: V2Index) -> Option<V2Index> {
        let span = self.quiet.iter().find(|it| it.contains(&position))?;
        Some(span.end)
    }

    fn add_quiet(&mut self, end: V2Index) {
        if self.end < end {
            self.quiet.push(self.end..end);
            self.end = end;
        }
    }
}

impl Watches {
    pub(crate) fn history_request(&mut self, store: &Store, slice: SliceId) -> HistoryRequest {
        let readers = self.cold.readers(slice).map(|watch| &self.cursors[watch]);
        let readers = Vec::from_iter(readers.map(|it| (it.filter.keys(), it.needs_previous)));
        let matches_left = self.unsearched.len().min(MATCHES_MAX);
        let (mut searches, mut first) = (Vec::new(), None);
        for watch in core::mem::take(&mut self.unsearched) {
            let cursor = &self.cursors[&watch];
            // If its next slice is gone, the pass could not tell what the watch has missed.
            if cursor.next < cursor.floor(store) {
                continue;
            }
            first = first.into_iter().chain(cursor.slice).min();
            searches.push(Search {
                watch,
                api: cursor.filter.api(),
                keys: cursor.filter.keys(),
                matches_left,
                found: Searched {
                    end: cursor.next,
                    quiet: Vec::new(),
                },
            });
        }
        let slices = first
            .into_iter()
            .flat_map(|it| store.history.cold_slices(it));
        let slices = slices
            .take(store.thresholds.searched_slices_max)
            .map(|(info, revision)| (info.id, [info.last_index.next(), position(revision).next()]));
        HistoryRequest {
            slice,
            readers,
            searches,
            slices: slices.collect(),
            source: store.source().clone(),
            loaded_bytes_max: store.thresholds.loaded_bytes_max.min(SLOT_BYTES as u64),
        }
    }

    pub(crate) fn history_searched(&mut self, store: &Store, response: HistoryResponse) {
        for search in response.searches {
            // Another watch may have got the ID meanwhile.
            let Some(cursor) = self
                .cursors
                .get_mut(&search.watch)
                .filter(|it| (it.filter.api(), &it.filter.keys()) == (search.api, &search.keys))
            else {
                continue;
            };
            let can_skip = search.found.quiet_until(cursor.next).is_some();
            cursor.searched = Some(search.found.into());
            if can_skip && cursor.state == State::Waiting {
                self.set_state(search.watch, State::Lagging);
            }
        }
        self.on_slice_loaded(store, response.slice, response.loaded);
    }

    pub(crate) fn omit_previous_values(&mut self, watch: WatchId) {
        if let Some(cursor) = self.cursors.get_mut(&watch) {
            cursor.needs_previous &= cursor.filter.api() == Api::V2;
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::{btree_set, vec};
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(20_000))]

        #[test]
        fn a_visitor_matches_exactly_the_ranges_with_a_key(
            mut ranges in vec((vec(0..4_u8, 1..3), vec(0..4_u8, 0..3)), 0..12),
            keys in btree_set(vec(0..4_u8, 1..3), 0..4),
        ) {
            ranges.sort_by(|a, b| a.0.cmp(&b.0));
            let searches = Vec::from_iter(ranges.iter().map(|(key, end)| Search {
                watch: WatchId::ZERO,
                api: Api::V3,
                keys: KeyRange::new(key, end),
                matches_left: 1,
                found: Searched::default(),
            }));
            let mut visitor = KeyVisitor {
                searches: &searches,
                wider: &wider_searches(&searches),
                passed: 0,
                matched: Vec::new(),
            };
            for key in &keys {
                if visitor.next_wanted().is_some_and(|it| *it <= **key) {
                    visitor.visit(key);
                }
            }
            visitor.matched.sort_unstable();
            let has_key = |at: &usize| keys.iter().any(|key| searches[*at].keys.contains(key));
            prop_assert_eq!(visitor.matched, Vec::from_iter((0..searches.len()).filter(has_key)));
        }
    }
}
