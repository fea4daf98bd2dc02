//! Caches a summary of each history slice (a file of past events), and the most recently used
//! *outlines*. An [`Outline`] is a decoded slice without its large values.
//!
//! Clients tend to read several keys or pages at one revision, and decoding a slice costs far more
//! than searching it. A slice's ID determines its events on every member, so the cache stays valid
//! when a snapshot replaces the files.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use quorate_core::store::v3::KeyRange;
use quorate_core::store::{Event, Outline, SliceId, SliceInfo};

use super::key_spans::KeySpans;

/// The memory limit for outlines. The newest is kept even if it is larger: a huge revision is a
/// single slice, which a paginated read would otherwise load again for each page.
const OUTLINE_BYTES_MAX: usize = 64 << 20;
/// The memory of a decoded row besides its key and values.
const ROW_BYTES: usize = 256;
/// An outline is dropped once it was not used for this many calls of [`SliceCache::age`].
const AGE_MAX: u32 = 20;

#[derive(Debug, Default)]
pub(crate) struct SliceCache(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    summaries: BTreeMap<SliceId, Summary>,
    /// Least recently used first.
    outlines: VecDeque<Cached>,
}

#[derive(Debug)]
struct Summary {
    /// Key ranges that cover all of the slice's events.
    spans: KeySpans,
    changes_ttl: bool,
}

#[derive(Debug)]
struct Cached {
    id: SliceId,
    outline: Outline,
    bytes: usize,
    age: u32,
}

impl SliceCache {
    /// Whether the slice may have an event for one of `keys`. True if it has no summary yet.
    pub(super) fn may_change(&self, id: SliceId, keys: &KeyRange) -> bool {
        self.lock()
            .summaries
            .get(&id)
            .is_none_or(|it| it.spans.overlaps(keys))
    }

    /// Whether the slice may have an event that changes a TTL. True if it has no summary yet.
    pub(super) fn may_change_ttl(&self, id: SliceId) -> bool {
        self.lock()
            .summaries
            .get(&id)
            .is_none_or(|it| it.changes_ttl)
    }

    /// Notes the keys of a slice, unless they are known.
    pub(crate) fn summarize(&self, id: SliceId, events: &[Arc<Event>]) {
        let is_known = self.lock().summaries.contains_key(&id);
        if !is_known {
            let summary = Summary {
                spans: KeySpans::of(events),
                changes_ttl: events.iter().any(|event| event.changes_ttl()),
            };
            self.lock().summaries.insert(id, summary);
        }
    }

    /// Returns the cached outline, or the result of `load`, which runs without the lock.
    pub(super) fn outline<E>(
        &self,
        id: SliceId,
        load: impl FnOnce() -> Result<Outline, E>,
    ) -> Result<Outline, E> {
        let cached = self
            .lock()
            .outlines
            .iter()
            .find(|it| it.id == id)
            .map(|it| (it.outline.clone(), it.bytes));
        let (outline, bytes) = match cached {
            Some(cached) => cached,
            None => {
                let outline = load()?;
                let bytes = outline
                    .rows
                    .iter()
                    .map(|row| ROW_BYTES + row.payload_bytes())
                    .sum();
                (outline, bytes)
            }
        };
        let mut state = self.lock();
        state.outlines.retain(|it| it.id != id);
        // Keep the most recently used outlines that fit beside this one.
        let (mut total, mut excess) = (bytes, state.outlines.len());
        for other in state.outlines.iter().rev() {
            total += other.bytes;
            if total > OUTLINE_BYTES_MAX {
                break;
            }
            excess -= 1;
        }
        let evicted = Vec::from_iter(state.outlines.drain(..excess));
        state.outlines.push_back(Cached {
            id,
            outline: outline.clone(),
            bytes,
            age: 0,
        });
        // Freeing a slice takes long, so it happens without the lock.
        drop(state);
        drop(evicted);
        Ok(outline)
    }

    /// Drops the outlines that have not been used for a while.
    pub(crate) fn age(&self) {
        let mut state = self.lock();
        state.outlines.iter_mut().for_each(|it| it.age += 1);
        let expired = state.outlines.partition_point(|it| it.age > AGE_MAX);
        let expired = Vec::from_iter(state.outlines.drain(..expired));
        drop(state);
        drop(expired);
    }

    /// Forgets the slices that precede `slices`, or all if there are none.
    pub(crate) fn trim(&self, slices: &[Arc<SliceInfo>]) {
        let is_kept = |id: SliceId| slices.first().is_some_and(|first| id >= first.id);
        let mut state = self.lock();
        state.summaries.retain(|id, _| is_kept(*id));
        let (kept, trimmed): (_, VecDeque<_>) =
            state.outlines.drain(..).partition(|it| is_kept(it.id));
        state.outlines = kept;
        drop(state);
        drop(trimmed);
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
