//! Rebuilds the keyspace from saved rows, and checks its invariants.

use alloc::collections::BTreeMap;
use alloc::vec::Vec;
use core::mem;

use super::{DirectoryRow, Keyspace, NodeRef, parent, sorted};
use crate::ids::V3Revision;
use crate::store::ValueSource;
use crate::store::btree::{BTree, Builder};
use crate::store::key::{Key, Keys};
use crate::store::residency::Footprint;
use crate::store::v3::SharedLeases;
use crate::store::{Path, Value};

/// The keys that have been read so far.
#[derive(Default)]
pub(in crate::store) struct LoadedKeys {
    paths: Builder<Value, Key>,
    others: Builder<Value, Key>,
}

impl LoadedKeys {
    pub(in crate::store) fn add(&mut self, name: Value, key: Key) {
        if Path::can_name_key(&name) {
            self.paths.add(name, key);
        } else {
            self.others.add(name, key);
        }
    }
}

impl Keyspace {
    /// Builds the keyspace from saved rows, fastest if they are in key order. Fails with a key that
    /// occurs twice. The caller must [`check`](Self::check) the result.
    pub(in crate::store) fn restore(
        keys: LoadedKeys,
        directories: Vec<(Value, DirectoryRow)>,
        mut leases: SharedLeases,
    ) -> Result<Self, Value> {
        let (paths, others) = (keys.paths.finish()?, keys.others.finish()?);
        let mut footprint = Footprint::default();
        for (name, key) in paths.iter().chain(others.iter()) {
            leases.reattach(name, 0, key.lease());
            footprint.add(name, key);
        }
        let directories = BTree::from_sorted(sorted(directories)?);
        let irregular = directories.iter();
        let irregular =
            irregular.filter(|(name, row)| !row.is_transient() || paths.contains_key(name));
        Ok(Self {
            irregular: BTree::from_sorted(irregular.map(|it| (it.0.clone(), ())).collect()),
            keys: Keys {
                paths,
                others,
                source: ValueSource::default(),
            },
            directories,
            leases,
            footprint,
        })
    }

    /// Reports the first broken invariant. `revision` is the store's v3 revision.
    pub(in crate::store) fn check(
        &self,
        revision: V3Revision,
    ) -> Result<(), (Value, &'static str)> {
        self.check_v3(revision)?;
        let mut counts: BTreeMap<&[u8], u64> = BTreeMap::new();
        // Adjacent nodes usually share a parent, so count them in runs.
        let mut siblings: (&[u8], u64) = (b"", 0);
        for (key, found) in self.nodes() {
            let broken = |description| Err((key.clone(), description));
            if Path::from_key(key.clone()).is_none() {
                return broken("not a clean path");
            }
            match (parent(key), found) {
                (None, NodeRef::Directory(_)) => {}
                (None, NodeRef::Key(_)) => return broken("the root is a key"),
                (Some(parent), _) if parent == siblings.0 => siblings.1 += 1,
                (Some(parent), _) if !self.directories.contains_key(parent) => {
                    return broken("its parent is not a directory");
                }
                (Some(parent), _) => {
                    let (before, count) = mem::replace(&mut siblings, (parent, 1));
                    *counts.entry(before).or_default() += count;
                }
            }
            if matches!(found, NodeRef::Directory(_))
                && revision == 0
                && self.keys.paths.contains_key(key)
            {
                return broken("both a key and a directory");
            }
        }
        *counts.entry(siblings.0).or_default() += siblings.1;
        if !self.directories.contains_key(b"/".as_slice()) {
            return Err((Value::from("/"), "the root is missing"));
        }
        for (key, row) in self.directories.iter() {
            if counts.get(&**key).copied().unwrap_or_default() != row.children {
                return Err((key.clone(), "child count mismatch"));
            }
        }
        Ok(())
    }

    fn check_v3(&self, revision: V3Revision) -> Result<(), (Value, &'static str)> {
        let mut others = self.keys.others.iter();
        if let Some((name, _)) = others.find(|(_, key)| revision == 0 || key.ttl().is_some()) {
            return Err((name.clone(), "not a clean path"));
        }
        for (name, key) in self.keys.paths.iter().chain(self.keys.others.iter()) {
            if revision > 0 && !key.meta().is_valid_at(revision) {
                return Err((name.clone(), "its revisions or version are out of range"));
            }
            if key.lease() != 0 && self.leases.get(key.lease()).is_none() {
                return Err((name.clone(), "its lease is missing"));
            }
        }
        Ok(())
    }
}
