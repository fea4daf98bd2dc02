//! A cache, limited in bytes, of what reads of history have loaded from disk.
//!
//! Clients tend to read several keys or pages at one revision, and watches to resume together. A
//! slice's ID determines its events on every member, so the cache stays valid when a snapshot
//! replaces the files.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard};

use quorate_core::store::SliceId;

use crate::sync::lock;

/// An item is dropped once it was not used for this many calls of [`Cache::age`].
const AGE_MAX: u64 = 20;

type Key = (SliceId, u64);

/// The newest item is kept even if it exceeds the limit: a huge revision is a single slice, which a
/// paginated read would otherwise load again for each page.
#[derive(Debug)]
pub(super) struct Cache<T> {
    state: Mutex<State<T>>,
}

#[derive(Debug)]
struct State<T> {
    items: BTreeMap<Key, Item<T>>,
    /// The items by the number of their last use, each with the value of `clock` at that time.
    order: BTreeMap<u64, (Key, u64)>,
    bytes: usize,
    bytes_max: usize,
    clock: u64,
}

#[derive(Debug)]
struct Item<T> {
    value: T,
    bytes: usize,
    used: u64,
}

impl<T: Clone> Cache<T> {
    pub(super) const fn new(bytes_max: usize) -> Self {
        let state = Mutex::new(State {
            items: BTreeMap::new(),
            order: BTreeMap::new(),
            bytes: 0,
            bytes_max,
            clock: 0,
        });
        Self { state }
    }

    pub(super) fn get(&self, key: Key) -> Option<T> {
        let mut state = lock(&self.state);
        let item = state.remove(key)?;
        state.push(key, item.value.clone(), item.bytes);
        Some(item.value)
    }

    /// Adds a value that takes `bytes` of memory, and drops the least recently used ones for it.
    pub(super) fn insert(&self, key: Key, value: T, bytes: usize) {
        let mut state = lock(&self.state);
        let mut evicted = Vec::from_iter(state.remove(key));
        while state.bytes + bytes > state.bytes_max
            && let Some(&(oldest, _)) = state.order.values().next()
        {
            evicted.extend(state.remove(oldest));
        }
        state.push(key, value, bytes);
        // Freeing a slice takes long, so `evicted` is dropped without the lock.
        drop(state);
    }

    pub(super) fn resize(&self, bytes_max: usize) {
        let (mut state, mut evicted) = (lock(&self.state), Vec::new());
        state.bytes_max = bytes_max;
        while state.bytes > bytes_max
            && state.items.len() > 1
            && let Some(&(oldest, _)) = state.order.values().next()
        {
            evicted.extend(state.remove(oldest));
        }
        drop(state);
    }

    pub(super) fn age(&self) {
        let mut state = lock(&self.state);
        state.clock += 1;
        let order = state.order.values();
        let expired = order.take_while(|(_, used_at)| used_at + AGE_MAX < state.clock);
        let expired = Vec::from_iter(expired.map(|(key, _)| *key));
        Self::evict(state, expired);
    }

    /// Forgets the slices before `first`, or all if it is `None`.
    pub(super) fn trim(&self, first: Option<SliceId>) {
        let state = lock(&self.state);
        let keys = state.items.keys().copied();
        let trimmed = Vec::from_iter(keys.take_while(|(id, _)| first.is_none_or(|it| *id < it)));
        Self::evict(state, trimmed);
    }

    /// `bytes_min` is a lower bound on the memory of a value.
    pub(super) fn check_invariants(&self, bytes_min: impl Fn(&T) -> usize) {
        let state = lock(&self.state);
        let bytes: usize = state.items.values().map(|item| item.bytes).sum();
        assert_eq!(bytes, state.bytes, "the cache miscounts its bytes");
        assert!(
            bytes <= state.bytes_max || state.items.len() == 1,
            "the cache exceeds its limit"
        );
        assert_eq!(
            state.items.len(),
            state.order.len(),
            "the order has other items"
        );
        for (key, item) in &state.items {
            let (ordered, used_at) = state.order[&item.used];
            assert_eq!(ordered, *key, "the order has other items");
            assert!(
                state.clock <= used_at + AGE_MAX,
                "an unused item has not expired"
            );
            assert!(
                bytes_min(&item.value) <= item.bytes,
                "an item is undercounted"
            );
        }
    }

    fn evict(mut state: MutexGuard<'_, State<T>>, keys: Vec<Key>) {
        let evicted = Vec::from_iter(keys.into_iter().map(|key| state.remove(key)));
        // Freeing a slice takes long, so it happens without the lock.
        drop(state);
        drop(evicted);
    }
}

impl<T> State<T> {
    fn push(&mut self, key: Key, value: T, bytes: usize) {
        let used = self.order.last_key_value().map_or(0, |(last, _)| last + 1);
        self.order.insert(used, (key, self.clock));
        let old = self.items.insert(key, Item { value, bytes, used });
        assert!(old.is_none(), "an item is cached twice");
        self.bytes += bytes;
    }

    fn remove(&mut self, key: Key) -> Option<Item<T>> {
        let item = self.items.remove(&key)?;
        self.order.remove(&item.used);
        self.bytes -= item.bytes;
        Some(item)
    }
}
