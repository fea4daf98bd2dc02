//! Reads a key, or a directory with its children.

use alloc::vec::Vec;

use super::Store;
use super::event::NodeState;
use super::keyspace::NodeRef;
use super::listing::Listing;
use super::query::Tree;
use crate::ids::V2Index;
use crate::protocol::{Path, StoreError};

impl Store {
    /// Reads a node, with its direct children or everything below it.
    ///
    /// # Errors
    /// The node does not exist.
    pub fn get(&self, path: &Path, recursive: bool) -> Result<Tree, StoreError> {
        let (mut tree, listing) = self.list(path, recursive)?;
        tree.children = listing.map(Listing::into_children).unwrap_or_default();
        Ok(tree)
    }

    /// Reads a node without its children in O(log n). For a directory, the listing yields them.
    ///
    /// # Errors
    /// The node does not exist.
    pub fn list(
        &self,
        path: &Path,
        recursive: bool,
    ) -> Result<(Tree, Option<Listing>), StoreError> {
        let found = self.keyspace.find(path);
        let tree = Tree {
            path: path.clone(),
            node: self.state(found.map_err(|reason| self.refusal(reason))?),
            children: Vec::new(),
        };
        let listing = || Listing::new(self.snapshot(), path, recursive);
        let listing = tree.node.is_directory().then(listing);
        Ok((tree, listing))
    }

    /// The v2 index of a key's last event; `None` if there is no such key.
    pub(super) fn key_changed(&self, path: &Path) -> Option<V2Index> {
        let row = self.keyspace.keys().get(&**path)?;
        (!self.keyspace.is_directory(path)).then(|| row.changed().modified().index())
    }

    pub(super) fn state(&self, found: NodeRef<'_>) -> NodeState {
        self.keyspace.state(found, self.leases.table())
    }
}
