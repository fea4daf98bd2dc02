//! Decides which large values stay in memory.
//!
//! They get what the keys leave of [`MemoryLimit::cache_bytes_max`](super::MemoryLimit). A value
//! enters when it is written, when a small read has needed it, or in the *warm-up* after a start or
//! a snapshot, which passes all keys once. Large ranges add nothing, so that one list does not
//! displace the values in use.

use super::{Replica, ReplyBody};
use crate::ids::V2Index;
use crate::store::{ColdKeys, Hand, Store};

/// Eviction frees this fraction more than it must, because a round through the cache costs the same
/// however little it takes.
const SLACK_DIVISOR: u64 = 16;

/// The rest of a round, one that clears the marks of use, and one that takes what has none.
const EVICTION_ROUNDS: u32 = 3;

#[derive(Clone, Debug, Default)]
pub(super) struct ValueCache {
    /// The v2 index through which the writes are in a durable checkpoint, and in the one in flight.
    saved: V2Index,
    saving: V2Index,
    hand: Hand,
    is_evicting: bool,
    /// The size that eviction has left for lack of saved values. Only more is worth another try.
    unevictable_bytes: u64,
    /// The position of the warm-up, until it ends.
    warm_up: Option<Hand>,
    wanted: ColdKeys,
}

impl ValueCache {
    /// The cache of a store that was just loaded from its tables.
    pub(super) fn new(store: &Store) -> Self {
        Self {
            saved: store.revision(),
            saving: store.revision(),
            warm_up: (store.cold_key_count() > 0).then(Hand::default),
            ..Self::default()
        }
    }

    pub(super) const fn on_checkpoint(&mut self, store: &Store) {
        self.saving = store.revision();
    }

    pub(super) const fn on_checkpointed(&mut self) {
        (self.saved, self.unevictable_bytes) = (self.saving, 0);
        self.hand.rounds = 0;
    }

    pub(super) fn take_wanted(&mut self) -> ColdKeys {
        core::mem::take(&mut self.wanted)
    }
}

impl Replica {
    /// The memory for values that could be cold.
    ///
    /// As the store outgrows the limit, this falls to a half. Reads then allocate the values that
    /// they return, and the allocator keeps much of that memory for a while.
    fn cache_room(&self) -> u64 {
        let limit = self.policy.memory.and_then(|it| it.cache_bytes_max);
        // Without files, an evicted value could not be read again.
        let limit = limit.filter(|_| self.store.source().files().is_some());
        limit.map_or(u64::MAX, |limit| {
            let room = limit.saturating_sub(self.store.memory_bytes());
            let excess = self.store.live_bytes().saturating_sub(limit);
            room - excess.min(room / 2)
        })
    }

    fn cache_target(&self) -> u64 {
        let room = self.cache_room();
        room - room / SLACK_DIVISOR
    }

    fn should_evict(&self) -> bool {
        let cached = self.store.cached_bytes();
        // An entry's operands must stay until it has been applied.
        if cached == 0 || self.store.is_mid_entry() || self.operands.are_needed() {
            return false;
        }
        let left = self.cache.unevictable_bytes;
        self.cache.is_evicting || cached > self.cache_room().max(left + left / SLACK_DIVISOR)
    }

    fn should_warm_up(&self) -> bool {
        self.cache.warm_up.is_some() && self.cache.wanted.is_empty() && !self.is_filling_cache()
    }

    pub(super) fn has_cache_work(&self) -> bool {
        !self.stopping && (self.should_evict() || self.should_warm_up())
    }

    /// Evicts and warms up for one step. That has a budget of its own, so that a busy member does
    /// not outgrow its memory.
    pub(super) fn maintain_cache(&mut self) {
        if !self.has_cache_work() {
            return;
        }
        while self.store.work.has_budget() && self.should_evict() {
            self.evict_next();
        }
        while self.store.work.has_budget() && self.should_warm_up() {
            self.warm_up_next();
        }
        self.store.work.begin_step(self.step_budget());
    }

    fn evict_next(&mut self) {
        let (target, cache) = (self.cache_target(), &mut self.cache);
        if !core::mem::replace(&mut cache.is_evicting, true) {
            cache.hand.rounds = 0;
        }
        self.store.evict(&mut cache.hand, cache.saved, target);
        let cached = self.store.cached_bytes();
        if cached <= target {
            (cache.is_evicting, cache.unevictable_bytes) = (false, 0);
        } else if cache.hand.rounds >= EVICTION_ROUNDS {
            (cache.is_evicting, cache.unevictable_bytes) = (false, cached);
        }
    }

    fn warm_up_next(&mut self) {
        let room = self
            .cache_target()
            .saturating_sub(self.store.cached_bytes());
        let (is_wanted, cache) = (room > 0 && self.store.cold_key_count() > 0, &mut self.cache);
        cache.warm_up.take_if(|_| !is_wanted);
        if let Some(hand) = &mut cache.warm_up {
            self.store.find_cold_keys(hand, &mut cache.wanted, room);
        }
        cache.warm_up.take_if(|hand| hand.rounds > 0);
    }

    /// Keeps the values of a small read in memory, or has them loaded, since they may soon be read
    /// again.
    pub(super) fn promote(&mut self, body: &ReplyBody) {
        // Every value begins as used, and stays so until eviction has passed it.
        if self.store.cold_key_count() == 0 {
            return;
        }
        if let ReplyBody::V3(outcome) = body {
            let kvs = outcome.small_range().iter();
            kvs.for_each(|kv| self.store.mark_used(&kv.key, &kv.value));
        } else if let ReplyBody::Found { node, .. } = body
            && let Some(value) = &node.node.value
        {
            self.store.mark_used(node.path.as_key(), value);
        }
        let count_max = self.store.thresholds.value_batch_max;
        if self.cache.wanted.is_full(count_max) || self.store.cached_bytes() >= self.cache_room() {
            return;
        }
        match body {
            ReplyBody::Cold(key) => self.cache.wanted.push(key.path.as_key(), key.reference),
            ReplyBody::V3(outcome) => outcome.find_cold_keys(&mut self.cache.wanted),
            ReplyBody::Done | ReplyBody::Changed(_) | ReplyBody::Found { .. } => {}
        }
    }
}
