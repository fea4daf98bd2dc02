//! Tables `cur` and `dir`: keys and directories.
//!
//! A v3 key whose name is a valid v2 path (`is_path`) is also a v2 key, and gets parent
//! directories. Those that v3 creates are *transient*: they are removed with their last child. A
//! key is *shadowed*, which hides it from v2, while a directory has the same path.

mod range;
mod restore;

use alloc::boxed::Box;
use alloc::vec::Vec;
use core::num::NonZeroU64;
use core::ops::Range;

pub(super) use range::DetachedRange;
pub(super) use restore::LoadedKeys;
use serde::{Deserialize, Serialize};

use super::btree::{BTree, ByteSize, Detached, SortKey};
use super::event::NodeState;
use super::key::{Key, Keys, Origin};
use super::lease::LeaseTable;
use super::record::Record;
use super::reserved;
use super::residency::Footprint;
use super::row::{Row, RowKey};
use super::stored::Stored;
use super::tag::Meta;
use super::tracker::{ChangeTracker, Written};
use super::v3::{KeyRange, SharedLease, SharedLeases};
use crate::ids::{ChangeId, LeaseId, V2Index};
use crate::protocol::{Path, Refusal, Value};

/// Bytes counted for each node besides its path and value: about what it costs in memory.
pub(super) const NODE_OVERHEAD: u64 = 128;

/// The changes that created and last modified a node, stored without the padding of two
/// [`ChangeId`]s.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Changed {
    created: V2Index,
    modified: V2Index,
    created_sub: u32,
    modified_sub: u32,
}

impl Changed {
    /// Packs the two change IDs.
    #[must_use]
    pub(crate) const fn new(created: ChangeId, modified: ChangeId) -> Self {
        Self {
            created: created.revision,
            modified: modified.revision,
            created_sub: created.sub,
            modified_sub: modified.sub,
        }
    }

    /// The change that created the node.
    #[must_use]
    pub(crate) const fn created(self) -> ChangeId {
        ChangeId {
            revision: self.created,
            sub: self.created_sub,
        }
    }

    /// The change that last modified the node.
    #[must_use]
    pub const fn modified(self) -> ChangeId {
        ChangeId {
            revision: self.modified,
            sub: self.modified_sub,
        }
    }
}

/// The row of a live key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyRow<V = Value> {
    /// When it was created and last modified.
    pub changed: Changed,
    /// The number of writes since its creation, from 1.
    pub version: u64,
    /// The ID of its v2 TTL. It is never zero, so the `Option` takes no extra space.
    pub lease: Option<NonZeroU64>,
    /// Its value.
    pub value: V,
}

impl KeyRow {
    /// `filed` replaces the value, if it is in the value files.
    pub(super) fn into_stored(self, filed: Option<Stored>) -> KeyRow<Stored> {
        let written = self.changed.modified;
        KeyRow {
            changed: self.changed,
            version: self.version,
            lease: self.lease,
            value: filed.unwrap_or_else(|| Stored::unpacked(self.value, written)),
        }
    }
}

/// A [`KeyRow`] whose value is borrowed from its encoding.
#[derive(Deserialize)]
pub(super) struct KeyRowRef<'a> {
    pub(super) changed: Changed,
    _version: u64,
    _lease: Option<u64>,
    pub(super) value: &'a [u8],
}

/// The row of a directory.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DirectoryRow {
    /// When it was created and last modified.
    pub changed: Changed,
    /// The number of direct children, including hidden ones.
    pub children: u64,
    /// Its TTL. The value 1 instead marks a parent that v3 created, which is removed with its last
    /// child.
    pub lease: Option<NonZeroU64>,
    /// False if it was created implicitly, as the parent of another node.
    pub explicit: bool,
}

impl DirectoryRow {
    /// The `lease` of a directory that lasts only as long as it has children.
    pub(super) const TRANSIENT: Option<NonZeroU64> = NonZeroU64::new(1);

    pub(super) fn is_transient(&self) -> bool {
        self.lease == Self::TRANSIENT
    }
}

#[derive(Clone, Copy, Debug)]
pub(super) enum NodeRef<'a> {
    Key(&'a Key),
    Directory(&'a DirectoryRow),
}

#[derive(Clone, Debug)]
pub(super) enum RemovedNode {
    Key(Key),
    Directory(DirectoryRow),
}

impl RemovedNode {
    pub(super) fn node_ref(&self) -> NodeRef<'_> {
        match self {
            Self::Key(row) => NodeRef::Key(row),
            Self::Directory(row) => NodeRef::Directory(row),
        }
    }
}

impl NodeRef<'_> {
    pub(super) fn changed(self) -> Changed {
        match self {
            Self::Key(row) => row.changed(),
            Self::Directory(row) => row.changed,
        }
    }

    pub(super) fn lease(self) -> Option<LeaseId> {
        match self {
            Self::Key(key) => key.ttl(),
            Self::Directory(row) if row.is_transient() => None,
            Self::Directory(row) => row.lease.map(|id| LeaseId(id.get())),
        }
    }

    pub(super) const fn meta(self) -> Option<Meta> {
        match self {
            Self::Key(key) => Some(key.meta()),
            Self::Directory(_) => None,
        }
    }
}

impl ByteSize for Value {
    fn byte_size(&self) -> u64 {
        self.len() as u64
    }
}

impl SortKey for Value {
    #[inline]
    fn sort_bytes(&self) -> Option<&[u8]> {
        Some(self)
    }
}

impl ByteSize for DirectoryRow {
    fn byte_size(&self) -> u64 {
        NODE_OVERHEAD
    }
}

#[derive(Clone, Debug)]
pub(super) struct Descendants {
    keys: Detached<Value, Key>,
    directories: Detached<Value, DirectoryRow>,
    /// Only kept to be freed in steps.
    irregular: Detached<Value, ()>,
}

impl Descendants {
    pub(super) const fn len(&self) -> usize {
        self.keys.len() + self.directories.len()
    }

    pub(super) const fn has_keys(&self) -> bool {
        self.keys.len() > 0
    }
}

impl Iterator for Descendants {
    type Item = (Path, RemovedNode);

    fn next(&mut self) -> Option<Self::Item> {
        let (key, directory) = (self.keys.peek(), self.directories.peek());
        let (key, taken) = if key.is_some_and(|key| directory.is_none_or(|it| key < it)) {
            self.keys
                .next()
                .map(|(key, row)| (key, RemovedNode::Key(row)))?
        } else {
            let (key, row) = self.directories.next()?;
            (key, RemovedNode::Directory(row))
        };
        self.irregular.next();
        let path = Path::from_key(key).expect("the keyspace holds clean paths");
        Some((path, taken))
    }
}

/// Keys, directories and v3 leases. Cloning costs O(1).
///
/// Invariants: the root is a directory; the parent of every node with a path is a directory, whose
/// `children` counts them once there is no backlog; only transient directories are below a
/// transient one. A directory shadows a key with the same path.
#[derive(Clone, Debug)]
pub(super) struct Keyspace {
    keys: Keys,
    pub(super) leases: SharedLeases,
    directories: BTree<Value, DirectoryRow>,
    /// The permanent directories and the shadowed keys. A range without any can be detached.
    irregular: BTree<Value, ()>,
    pub(super) footprint: Footprint,
}

impl Keyspace {
    pub(super) fn new(tracker: &mut ChangeTracker) -> Self {
        let mut keyspace = Self {
            keys: Keys::default(),
            leases: SharedLeases::default(),
            directories: BTree::default(),
            irregular: BTree::default(),
            footprint: Footprint::default(),
        };
        let root = DirectoryRow {
            changed: Changed::new(ChangeId::ZERO, ChangeId::ZERO),
            children: 0,
            lease: None,
            explicit: true,
        };
        keyspace.write_directory(tracker, Path::root().as_key(), root);
        keyspace
    }

    /// Writes a key before cluster format 3, creating its missing parents.
    pub(super) fn put_key(&mut self, tracker: &mut ChangeTracker, path: &Path, row: KeyRow) {
        let key = Key::legacy(row.clone().into_stored(None));
        self.insert_key(tracker, path, true, key, Written::Row(Row::Key(row)));
    }

    /// Writes the key that a history record with v3 fields describes, creating its missing parents.
    pub(super) fn put_versioned(
        &mut self,
        tracker: &mut ChangeTracker,
        record: &Record,
        is_path: bool,
    ) {
        let row = record.event();
        let key = row.key_after().expect("the row is tagged");
        self.insert_key(
            tracker,
            &row.path,
            is_path,
            key,
            Written::Key(record.clone()),
        );
    }

    fn insert_key(
        &mut self,
        tracker: &mut ChangeTracker,
        path: &Path,
        is_path: bool,
        key: Key,
        saved: Written,
    ) {
        let name = reserved::escape(path.as_key());
        let (id, lease, origin) = (key.changed().modified(), key.lease(), key.origin);
        tracker.add_key(&name, &key);
        self.footprint.add(path, &key);
        let old = self.keys.tree(is_path).insert(path.as_key().clone(), key);
        match &old {
            Some(old) => {
                tracker.subtract_key(&name, old);
                self.footprint.subtract(path, old);
            }
            None if is_path => {
                self.count_new_child(tracker, path, id, origin == Origin::V3);
                self.reindex(path.as_key());
            }
            None => {}
        }
        tracker.save(name, saved);
        self.leases
            .reattach(path.as_key(), old.as_ref().map_or(0, Key::lease), lease);
        // The first v2 write of a key makes its transient parents permanent, as v2 clients expect.
        if origin == Origin::V2 && old.is_none_or(|old| old.origin == Origin::V3) {
            self.make_parents_permanent(tracker, path);
        }
    }

    pub(super) fn take_key(
        &mut self,
        tracker: &mut ChangeTracker,
        path: &Path,
        is_path: bool,
    ) -> Key {
        let key = self
            .keys
            .tree(is_path)
            .remove(&**path)
            .expect("the key exists");
        if is_path {
            self.uncount_child(tracker, path);
            self.reindex(path.as_key());
        }
        self.footprint.subtract(path, &key);
        self.leases.detach(path.as_key(), key.lease());
        let name = reserved::escape(path.as_key());
        tracker.subtract_key(&name, &key);
        tracker.erase(name);
        key
    }

    pub(super) fn put_directory(
        &mut self,
        tracker: &mut ChangeTracker,
        path: &Path,
        row: DirectoryRow,
        id: ChangeId,
    ) {
        if !self.directories.contains_key(&**path) {
            self.count_new_child(tracker, path, id, false);
        }
        self.make_parents_permanent(tracker, path);
        self.write_directory(tracker, path.as_key(), row);
    }

    /// Removes an existing node and its subtree in O(log n). The descendants stay in the tracker
    /// until the caller passes each to [`untrack_removed`](Self::untrack_removed).
    pub(super) fn take(
        &mut self,
        tracker: &mut ChangeTracker,
        path: &Path,
    ) -> (RemovedNode, Option<Box<Descendants>>) {
        if !self.is_directory(path) {
            return (RemovedNode::Key(self.take_key(tracker, path, true)), None);
        }
        self.uncount_child(tracker, path);
        let key = path.as_key().clone();
        let row = self.directories.remove(&key).expect("the node exists");
        self.irregular.remove(&key);
        let below = ranks_below(&self.irregular, path);
        let irregular = self.irregular.detach(below);
        tracker.change(
            RowKey::Directory(key),
            Some(Row::Directory(row.clone())),
            None,
        );
        let descendants = self.has_children(path, &row).then(|| Descendants {
            irregular,
            keys: self.keys.paths.detach(ranks_below(&self.keys.paths, path)),
            directories: self
                .directories
                .detach(ranks_below(&self.directories, path)),
        });
        (RemovedNode::Directory(row), descendants.map(Box::new))
    }

    /// Removes a detached descendant from the state hash, and queues its deletion from the tables.
    /// If its path has been written again since, the next checkpoint must keep the new row.
    pub(super) fn untrack_removed(
        &mut self,
        tracker: &mut ChangeTracker,
        path: &Path,
        taken: RemovedNode,
    ) {
        let name = path.as_key();
        let (is_recreated, key) = match taken {
            RemovedNode::Key(row) => {
                let (key, live) = (reserved::escape(name), self.keys.get(name));
                self.footprint.subtract(name, &row);
                tracker.subtract_key(&key, &row);
                self.leases
                    .reattach(name, row.lease(), live.map_or(0, Key::lease));
                (live.is_some(), key)
            }
            RemovedNode::Directory(row) => {
                let key = RowKey::Directory(name.clone());
                tracker.hash_remove(&key, &Row::Directory(row));
                (self.is_directory(name), key)
            }
        };
        if !is_recreated {
            tracker.erase(key);
        }
    }

    /// Looks up the node at `path`. The error names the first prefix that is missing or is a key.
    pub(super) fn find(&self, path: &Path) -> Result<NodeRef<'_>, Refusal> {
        if let Some(row) = self.directories.get(&**path) {
            return Ok(NodeRef::Directory(row));
        }
        if let Some(row) = self.keys.paths.get(&**path) {
            return Ok(NodeRef::Key(row));
        }
        if parent(path).is_some_and(|parent| self.is_directory(parent)) {
            return Err(Refusal::NotFound(path.clone()));
        }
        let ancestors: Vec<_> = path.ancestors().collect();
        for ancestor in ancestors.into_iter().rev() {
            if !self.is_directory(&ancestor) {
                return Err(match self.keys.paths.contains_key(&*ancestor) {
                    true => Refusal::NotADirectory(ancestor),
                    false => Refusal::NotFound(ancestor),
                });
            }
        }
        unreachable!("all directories above {path} are there, but not its parent")
    }

    pub(super) fn has_lease(&self, path: &Path, lease: LeaseId) -> bool {
        self.lease_holder(path, lease).is_some()
    }

    pub(super) fn lease_holder(&self, path: &Path, lease: LeaseId) -> Option<NodeRef<'_>> {
        let holds = |found: &NodeRef<'_>| found.lease() == Some(lease);
        let key = self.keys.paths.get(&**path).map(NodeRef::Key).filter(holds);
        key.or_else(|| {
            self.directories
                .get(&**path)
                .map(NodeRef::Directory)
                .filter(holds)
        })
    }

    pub(super) fn state(&self, found: NodeRef<'_>, ttls: &LeaseTable) -> NodeState<Stored> {
        let mut node = ttls.state(found);
        if let NodeRef::Key(key) = found
            && key.lease() != 0
        {
            node.lease = self.leases.get(key.lease()).map(SharedLease::to_v2);
        }
        node
    }

    pub(super) fn is_directory(&self, path: &[u8]) -> bool {
        self.directories.contains_key(path)
    }

    pub(super) const fn all_mut(&mut self) -> &mut Keys {
        &mut self.keys
    }

    pub(super) const fn all(&self) -> &Keys {
        &self.keys
    }

    /// The keys that have a path, including shadowed ones.
    pub(super) const fn keys(&self) -> &BTree<Value, Key> {
        &self.keys.paths
    }

    pub(super) const fn directories(&self) -> &BTree<Value, DirectoryRow> {
        &self.directories
    }

    pub(super) const fn bytes(&self) -> u64 {
        self.keys.bytes() + self.directories.bytes() + self.leases.bytes()
    }

    pub(super) fn key_count(&self) -> usize {
        self.keys.paths.len() + self.keys.others.len()
    }

    pub(super) fn key_rows(&self) -> impl Iterator<Item = (RowKey, &Key)> {
        self.keys
            .range(&KeyRange::all())
            .map(|(name, key)| (reserved::escape(name), key))
    }

    pub(super) fn directory_rows(&self) -> impl Iterator<Item = (RowKey, Row)> {
        self.directories
            .iter()
            .map(|(key, row)| (RowKey::Directory(key.clone()), Row::Directory(row.clone())))
    }

    pub(super) fn nodes(&self) -> impl Iterator<Item = (&Value, NodeRef<'_>)> {
        let keys = self
            .keys
            .paths
            .iter()
            .map(|(key, row)| (key, NodeRef::Key(row)));
        keys.chain(
            self.directories
                .iter()
                .map(|(key, row)| (key, NodeRef::Directory(row))),
        )
    }

    fn count_new_child(
        &mut self,
        tracker: &mut ChangeTracker,
        path: &Path,
        id: ChangeId,
        is_transient: bool,
    ) {
        for ancestor in path.ancestors() {
            let existing = self.directories.get(&*ancestor);
            let is_new = existing.is_none();
            // An implicit parent belongs to the same change and has no event of its own.
            let mut row = existing.cloned().unwrap_or(DirectoryRow {
                changed: Changed::new(id, id),
                children: 0,
                lease: DirectoryRow::TRANSIENT.filter(|_| is_transient),
                explicit: false,
            });
            row.children += 1;
            self.write_directory(tracker, ancestor.as_key(), row);
            if !is_new {
                return;
            }
        }
    }

    /// Keeps the directories that v2 writes into from vanishing with their last child.
    fn make_parents_permanent(&mut self, tracker: &mut ChangeTracker, path: &Path) {
        for above in core::iter::successors(parent(path), |below| parent(below)) {
            if let Some(row) = self.directories.get(above).filter(|row| row.is_transient()) {
                let row = DirectoryRow {
                    lease: None,
                    ..row.clone()
                };
                self.write_directory(tracker, &Value::new(above), row);
            }
        }
    }

    fn uncount_child(&mut self, tracker: &mut ChangeTracker, path: &Path) {
        let parent = path.parent().expect("the root is never taken out");
        let row = self.directories.get(&*parent);
        let mut row = row.expect("every node has a parent").clone();
        assert!(row.children > 0, "{parent} counts no child but had {path}");
        row.children -= 1;
        self.write_directory(tracker, parent.as_key(), row);
    }

    /// Updates `irregular` after a node at `name` has appeared, vanished or become permanent.
    fn reindex(&mut self, name: &Value) {
        let Some(row) = self.directories.get(name) else {
            return;
        };
        if row.is_transient() && !self.keys.paths.contains_key(name) {
            self.irregular.remove(name);
        } else {
            self.irregular.insert(name.clone(), ());
        }
    }

    /// Whether the directory at `path` has any child. Its `row` still counts the children that a
    /// range delete has detached, until the backlog reaches them.
    pub(super) fn has_children(&self, path: &Path, row: &DirectoryRow) -> bool {
        row.children > 0
            && (self.footprint.keys == self.key_count()
                || !ranks_below(&self.keys.paths, path).is_empty()
                || !ranks_below(&self.directories, path).is_empty())
    }

    fn write_directory(&mut self, tracker: &mut ChangeTracker, key: &Value, row: DirectoryRow) {
        let new = Row::Directory(row.clone());
        let is_transient = row.is_transient();
        let old = self.directories.insert(key.clone(), row);
        if old
            .as_ref()
            .is_none_or(|old| old.is_transient() != is_transient)
        {
            self.reindex(key);
        }
        tracker.change(
            RowKey::Directory(key.clone()),
            old.map(Row::Directory),
            Some(new),
        );
    }
}

pub(super) fn ranks_below<R: Clone + ByteSize>(
    table: &BTree<Value, R>,
    directory: &Path,
) -> Range<usize> {
    // A rank is a position in key order. The descendants of `/a` sort from `/a/` up to `/a0`, since
    // `0` is the byte after `/`. Those of the root are all paths after `/` itself.
    if directory.is_root() {
        return table.rank(b"/\0".as_slice())..table.len();
    }
    let rank = |last: u8| table.rank(&*[&**directory, &[last]].concat());
    rank(b'/')..rank(b'/' + 1)
}

/// Sorts rows by key, so that a table can be bulk-loaded: that takes less time and memory than
/// inserting them one by one. Fails with a key that occurs twice.
pub(super) fn sorted<R>(mut rows: Vec<(Value, R)>) -> Result<Vec<(Value, R)>, Value> {
    if !rows.is_sorted_by(|a, b| a.0 < b.0) {
        rows.sort_by(|a, b| a.0.cmp(&b.0));
        if let Some(pair) = rows.windows(2).find(|pair| pair[0].0 == pair[1].0) {
            return Err(pair[0].0.clone());
        }
    }
    Ok(rows)
}

fn parent(key: &[u8]) -> Option<&[u8]> {
    if key == b"/" {
        return None;
    }
    let slash = key.iter().rposition(|&byte| byte == b'/')?;
    Some(&key[..slash.max(1)])
}
