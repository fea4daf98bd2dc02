//! Stores each distinct value once and identifies it by number.

use std::collections::HashMap;
use std::hash::Hash;
use std::rc::Rc;

#[derive(Debug)]
pub(super) struct Interned<K, T: ?Sized> {
    ids: HashMap<K, u32>,
    values: Vec<Rc<T>>,
}

impl<K: Eq + Hash, T: ?Sized> Interned<K, T> {
    pub(super) fn new() -> Self {
        Self {
            ids: HashMap::new(),
            values: Vec::new(),
        }
    }

    pub(super) fn intern(&mut self, key: K, item: impl FnOnce() -> Rc<T>) -> u32 {
        *self.ids.entry(key).or_insert_with(|| {
            self.values.push(item());
            u32::try_from(self.values.len() - 1).expect("the number of values fits u32")
        })
    }

    pub(super) fn get(&self, id: u32) -> &Rc<T> {
        &self.values[id as usize]
    }

    pub(super) fn len(&self) -> usize {
        self.values.len()
    }
}
