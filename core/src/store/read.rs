//! Reads a key, or a directory with its children.

use alloc::vec::Vec;

use super::event::NodeState;
use super::keyspace::NodeRef;
use super::listing::Listing;
use super::query::Tree;
use super::stored::{Stored, ValueRef};
use super::value_source::{Unreadable, ValueSource};
use super::{Path, Refusal, Store, StoreError};
use crate::ids::V2Index;

/// What a v2 read has found, without reading from disk.
#[expect(clippy::large_enum_variant, reason = "the large one is the usual one")]
pub(crate) enum Found {
    Node(Tree, Option<Listing>),
    Cold(ColdKey),
}

/// The key that a v2 read has found, whose value has yet to be read from disk.
#[derive(Clone, Debug)]
pub struct ColdKey {
    pub(crate) path: Path,
    pub(crate) reference: ValueRef,
    node: NodeState<Stored>,
    source: ValueSource,
    v2_index: V2Index,
}

impl ColdKey {
    /// Reads the value. Blocks.
    ///
    /// # Errors
    /// [`Refusal::Unreadable`].
    pub fn read(self) -> Result<Tree, StoreError> {
        let node = self.node.try_map(|value| self.source.load_one(value));
        Ok(Tree {
            node: node.map_err(|error| error.at(self.v2_index))?,
            path: self.path,
            children: Vec::new(),
        })
    }

    /// The length of the value.
    #[must_use]
    pub const fn value_bytes(&self) -> usize {
        self.reference.length as usize
    }
}

impl Unreadable {
    /// This as the error of a read at the v2 index `revision`.
    #[must_use]
    pub fn at(self, revision: V2Index) -> StoreError {
        let reason = Refusal::Unreadable(self.0);
        StoreError { reason, revision }
    }
}

impl Store {
    /// Reads a node, with its direct children or everything below it. Blocks for cold values.
    ///
    /// # Errors
    /// The node does not exist, or a value cannot be read.
    pub fn get(&self, path: &Path, recursive: bool) -> Result<Tree, StoreError> {
        let (mut tree, listing) = self.list(path, recursive)?;
        if let Some(listing) = listing {
            tree.children = listing.into_children()?;
        }
        Ok(tree)
    }

    /// Reads a node without its children in O(log n). For a directory, the listing yields them.
    /// Blocks for a cold value.
    ///
    /// # Errors
    /// The node does not exist, or its value cannot be read.
    pub fn list(
        &self,
        path: &Path,
        recursive: bool,
    ) -> Result<(Tree, Option<Listing>), StoreError> {
        match self.find(path, recursive)? {
            Found::Node(tree, listing) => Ok((tree, listing)),
            Found::Cold(key) => Ok((key.read()?, None)),
        }
    }

    /// Like [`list`](Self::list), but never blocks.
    pub(crate) fn find(&self, path: &Path, recursive: bool) -> Result<Found, StoreError> {
        let found = self.keyspace.find(path);
        let stored = self.state(found.map_err(|reason| self.refusal(reason))?);
        Ok(match stored.try_map(Stored::resident) {
            Ok(node) => {
                let listing = || Listing::new(self.snapshot(), path, recursive);
                let listing = node.is_directory().then(listing);
                let (path, children) = (path.clone(), Vec::new());
                Found::Node(
                    Tree {
                        path,
                        node,
                        children,
                    },
                    listing,
                )
            }
            Err(reference) => Found::Cold(ColdKey {
                path: path.clone(),
                reference,
                node: stored,
                source: self.source().clone(),
                v2_index: self.v2_index,
            }),
        })
    }

    /// The v2 index of a key's last event; `None` if there is no such key.
    pub(super) fn key_changed(&self, path: &Path) -> Option<V2Index> {
        let row = self.keyspace.keys().get(&**path)?;
        (!self.keyspace.is_directory(path)).then(|| row.changed().modified().index())
    }

    pub(super) fn state(&self, found: NodeRef<'_>) -> NodeState<Stored> {
        self.keyspace.state(found, self.leases.table())
    }
}
