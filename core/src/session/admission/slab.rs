//! A vector whose items keep their positions, and whose freed positions are reused. Accounts,
//! connections and owners refer to each other by position, so following a link needs no search.

use alloc::vec::Vec;
use core::ops::{Index, IndexMut};

#[derive(Debug)]
pub(super) struct Slab<T> {
    items: Vec<Option<T>>,
    free: Vec<usize>,
}

impl<T> Slab<T> {
    pub(super) fn insert(&mut self, item: T) -> usize {
        let position = self.free.pop().unwrap_or_else(|| {
            self.items.push(None);
            self.items.len() - 1
        });
        self.items[position] = Some(item);
        position
    }

    pub(super) fn remove(&mut self, position: usize) -> T {
        self.free.push(position);
        self.items[position].take().expect("removed only once")
    }

    pub(super) fn get(&self, position: usize) -> Option<&T> {
        self.items.get(position)?.as_ref()
    }

    /// One more than the highest position that was ever used.
    pub(super) const fn end(&self) -> usize {
        self.items.len()
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (usize, &T)> {
        let items = self.items.iter().enumerate();
        items.filter_map(|(position, item)| Some((position, item.as_ref()?)))
    }
}

impl<T> Default for Slab<T> {
    fn default() -> Self {
        Self {
            items: Vec::new(),
            free: Vec::new(),
        }
    }
}

impl<T> Index<usize> for Slab<T> {
    type Output = T;

    fn index(&self, position: usize) -> &T {
        self.items[position].as_ref().expect("not removed")
    }
}

impl<T> IndexMut<usize> for Slab<T> {
    fn index_mut(&mut self, position: usize) -> &mut T {
        self.items[position].as_mut().expect("not removed")
    }
}
