//! Stores each distinct value once and identifies it by number.

use std::collections::HashMap;
use std::hash::Hash;
use std::rc::Rc;

/// All distinct values seen so far. Values with equal keys are equal.
#[derive(Debug)]
pub(super) struct Interned<K, T: ?Sized> {
    names: HashMap<K, u32>,
    things: Vec<Rc<T>>,
}

impl<K: Eq + Hash, T: ?Sized> Interned<K, T> {
    pub(super) fn new() -> Self {
        Self {
            names: HashMap::new(),
            things: Vec::new(),
        }
    }

    /// Returns the ID for `key`, interning `item` if the key is new.
    pub(super) fn name(&mut self, key: K, item: impl FnOnce() -> Rc<T>) -> u32 {
        *self.names.entry(key).or_insert_with(|| {
            self.things.push(item());
            u32::try_from(self.things.len() - 1).expect("fewer than fit in memory")
        })
    }

    /// Returns the value with this ID.
    pub(super) fn get(&self, name: u32) -> &Rc<T> {
        &self.things[name as usize]
    }

    pub(super) fn len(&self) -> usize {
        self.things.len()
    }
}
