//! An ordered map for pending requests, which mostly leave in the order in which they arrived.

use alloc::collections::VecDeque;
use alloc::vec::Vec;
use core::fmt;

/// An ordered map in a ring buffer. Adding the highest key or removing the lowest takes a few
/// instructions, where a `BTreeMap` takes hundreds. Any other removal costs a binary search, and
/// any other insertion also moves the entries on one side of it.
///
/// Invariants: the slots are sorted by key; the first and the last hold a value; so do at least
/// half of all.
#[derive(Clone)]
pub struct QueueMap<K, V> {
    /// A removal leaves `None`, so that it need not move the other entries.
    slots: VecDeque<(K, Option<V>)>,
    len: usize,
}

impl<K, V> Default for QueueMap<K, V> {
    fn default() -> Self {
        let slots = VecDeque::new();
        Self { slots, len: 0 }
    }
}

/// Shows only the entries, so that equal maps look equal.
impl<K: Copy + Ord + fmt::Debug, V: fmt::Debug> fmt::Debug for QueueMap<K, V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let entries = self.slots.iter();
        let entries = entries.filter_map(|(key, value)| Some((key, value.as_ref()?)));
        f.debug_map().entries(entries).finish()
    }
}

impl<K: Copy + Ord, V> QueueMap<K, V> {
    pub(crate) const fn len(&self) -> usize {
        self.len
    }

    /// The value of `key`.
    pub fn get(&self, key: K) -> Option<&V> {
        self.slots[self.search(key).ok()?].1.as_ref()
    }

    pub(crate) fn get_or_insert_with(&mut self, key: K, make: impl FnOnce() -> V) -> &mut V {
        let at = self.search(key).unwrap_or_else(|at| {
            if at == self.slots.len() {
                self.slots.push_back((key, None));
            } else {
                self.slots.insert(at, (key, None));
            }
            at
        });
        let value = &mut self.slots[at].1;
        self.len += usize::from(value.is_none());
        value.get_or_insert_with(make)
    }

    /// Adds an entry.
    ///
    /// # Panics
    /// If `key` already has one.
    pub fn insert(&mut self, key: K, value: V) {
        let len = self.len;
        self.get_or_insert_with(key, || value);
        assert!(self.len > len, "a request or log entry is queued twice");
    }

    /// Removes `key`, and returns its value.
    pub fn remove(&mut self, key: K) -> Option<V> {
        let at = self.search(key).ok()?;
        let value = self.slots[at].1.take()?;
        self.len -= 1;
        while self.slots.front().is_some_and(|slot| slot.1.is_none()) {
            self.slots.pop_front();
        }
        while self.slots.back().is_some_and(|slot| slot.1.is_none()) {
            self.slots.pop_back();
        }
        if self.slots.len() > 2 * self.len {
            self.slots.retain(|slot| slot.1.is_some());
        }
        Some(value)
    }

    /// Removes and returns the entries whose keys satisfy `predicate`, in order.
    pub(crate) fn take_if(&mut self, predicate: impl Fn(K) -> bool) -> Vec<(K, V)> {
        let keys = Vec::from_iter(self.keys().filter(|&key| predicate(key)));
        let take = |key| Some((key, self.remove(key)?));
        keys.into_iter().filter_map(take).collect()
    }

    pub(crate) fn keys(&self) -> impl DoubleEndedIterator<Item = K> {
        let live = self.slots.iter().filter(|slot| slot.1.is_some());
        live.map(|slot| slot.0)
    }

    /// The entries from `key` on, in order.
    pub fn iter_from(&self, key: K) -> impl Iterator<Item = (K, &V)> {
        let slots = self.slots.range(self.search(key).unwrap_or_else(|at| at)..);
        slots.filter_map(|(key, value)| Some((*key, value.as_ref()?)))
    }

    pub(crate) fn into_entries(self) -> impl Iterator<Item = (K, V)> {
        let slots = self.slots.into_iter();
        slots.filter_map(|(key, value)| Some((key, value?)))
    }

    fn search(&self, key: K) -> Result<usize, usize> {
        match (self.slots.front(), self.slots.back()) {
            (Some(first), _) if key == first.0 => Ok(0),
            (_, Some(last)) if key == last.0 => Ok(self.slots.len() - 1),
            (_, Some(last)) if key > last.0 => Err(self.slots.len()),
            _ => self.slots.binary_search_by_key(&key, |slot| slot.0),
        }
    }
}

#[cfg(test)]
mod tests {
    use alloc::collections::BTreeMap;

    use super::*;
    use crate::rng::Rng;

    #[test]
    fn it_agrees_with_a_btree_map_in_any_order_and_stays_compact() {
        let (mut rng, mut map, mut model) = (Rng::new(1), QueueMap::default(), BTreeMap::new());
        for step in 0..20_000 {
            let key = rng.next_u64() % 48;
            // The map grows and shrinks in turns.
            if rng.next_u64() % 8 <= step / 200 % 8 {
                assert_eq!(map.remove(key), model.remove(&key));
            } else {
                let expected = model.entry(key).or_insert(step);
                assert_eq!(map.get_or_insert_with(key, || step), expected);
            }
            let from = rng.next_u64() % 48;
            assert_eq!((map.len(), map.get(from)), (model.len(), model.get(&from)));
            let expected = model.range(from..).map(|(&key, value)| (key, value));
            assert!(map.iter_from(from).eq(expected));
            assert!(map.slots.len() <= 2 * map.len());
        }
    }
}
