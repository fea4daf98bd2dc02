//! Builds a tree from entries that mostly come in key order.
//!
//! It fills the leaves as they come. A list of all entries would, with small keys, take half as
//! much memory again as the tree, while a member that receives a snapshot holds two stores.

use alloc::vec::Vec;
use core::mem;

use super::{BTree, ByteSize, Child, FANOUT, Node, SortKey, Subtree};

pub(in crate::store) struct Builder<K, V> {
    leaves: Vec<Child<K, V>>,
    /// The entries of the last leaf. Empty only at the start.
    last: Vec<(K, V)>,
    out_of_order: Vec<(K, V)>,
}

impl<K, V> Default for Builder<K, V> {
    fn default() -> Self {
        Self {
            leaves: Vec::new(),
            last: Vec::new(),
            out_of_order: Vec::new(),
        }
    }
}

impl<K: SortKey + Clone + ByteSize, V: Clone + ByteSize> Builder<K, V> {
    pub(in crate::store) fn add(&mut self, key: K, value: V) {
        if self.last.last().is_some_and(|(highest, _)| key <= *highest) {
            return self.out_of_order.push((key, value));
        }
        if self.last.len() == FANOUT {
            self.close_leaf();
            self.last.reserve_exact(FANOUT);
        }
        self.last.push((key, value));
    }

    /// Fails with a key that occurs twice.
    pub(in crate::store) fn finish(mut self) -> Result<BTree<K, V>, K> {
        self.close_leaf();
        let mut tree = BTree::from_leaves(self.leaves);
        for (key, value) in self.out_of_order {
            if tree.insert(key.clone(), value).is_some() {
                return Err(key);
            }
        }
        Ok(tree)
    }

    fn close_leaf(&mut self) {
        let entries = mem::take(&mut self.last);
        if let Some((first, _)) = entries.first() {
            self.leaves
                .push((first.clone(), Subtree::new(Node::leaf(entries))));
        }
    }
}
