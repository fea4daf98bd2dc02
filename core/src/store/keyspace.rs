//! Tables `cur` and `dir`: keys and directories.

use alloc::boxed::Box;
use alloc::collections::BTreeMap;
use alloc::vec::Vec;
use core::mem;
use core::num::NonZeroU64;
use core::ops::Range;

use serde::{Deserialize, Serialize};

use super::btree::{BTree, ByteSize, Detached};
use super::bytes::Value;
use super::error::Refusal;
use super::ledger::Ledger;
use super::path::Path;
use super::row::{Row, RowKey};
use crate::ids::{ChangeId, LeaseId, Revision};

/// Bytes counted for each node besides its path and value: about what it costs in memory.
pub(super) const NODE_OVERHEAD: u64 = 128;

/// The changes that made a node and changed it last, without the padding of two [`ChangeId`]s.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Changed {
    created: Revision,
    modified: Revision,
    created_sub: u32,
    modified_sub: u32,
}

impl Changed {
    /// Made and changed by these.
    #[must_use]
    pub const fn new(created: ChangeId, modified: ChangeId) -> Self {
        Self {
            created: created.revision,
            modified: modified.revision,
            created_sub: created.sub,
            modified_sub: modified.sub,
        }
    }

    /// The change that brought the node into being.
    #[must_use]
    pub const fn created(self) -> ChangeId {
        ChangeId {
            revision: self.created,
            sub: self.created_sub,
        }
    }

    /// The last change to it.
    #[must_use]
    pub const fn modified(self) -> ChangeId {
        ChangeId {
            revision: self.modified,
            sub: self.modified_sub,
        }
    }
}

/// A key that is there.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyRow {
    /// When it was made and changed.
    pub changed: Changed,
    /// The number of changes since it was made, from 1.
    pub version: u64,
    /// Its lease. Never zero, which costs no room.
    pub lease: Option<NonZeroU64>,
    /// Its value.
    pub value: Value,
}

/// A directory.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DirectoryRow {
    /// When it was made and changed.
    pub changed: Changed,
    /// How many keys and directories are directly in it, hidden ones too.
    pub children: u64,
    /// Its lease. Never zero, which costs no room.
    pub lease: Option<NonZeroU64>,
    /// Whether it was asked for, or came as the parent of something.
    pub explicit: bool,
}

/// A node as the tables hold it.
#[derive(Clone, Copy, Debug)]
pub(super) enum Found<'a> {
    Key(&'a KeyRow),
    Directory(&'a DirectoryRow),
}

/// A node that was taken out of the tables.
#[derive(Clone, Debug)]
pub(super) enum Taken {
    Key(KeyRow),
    Directory(DirectoryRow),
}

impl Taken {
    pub(super) fn found(&self) -> Found<'_> {
        match self {
            Self::Key(row) => Found::Key(row),
            Self::Directory(row) => Found::Directory(row),
        }
    }
}

impl Found<'_> {
    pub(super) fn changed(self) -> Changed {
        match self {
            Self::Key(row) => row.changed,
            Self::Directory(row) => row.changed,
        }
    }

    pub(super) fn lease(self) -> Option<LeaseId> {
        match self {
            Self::Key(row) => row.lease,
            Self::Directory(row) => row.lease,
        }
        .map(|id| LeaseId(id.get()))
    }
}

impl ByteSize for Value {
    fn byte_size(&self) -> u64 {
        self.len() as u64
    }
}

impl ByteSize for KeyRow {
    fn byte_size(&self) -> u64 {
        NODE_OVERHEAD + self.value.byte_size()
    }
}

impl ByteSize for DirectoryRow {
    fn byte_size(&self) -> u64 {
        NODE_OVERHEAD
    }
}

/// The nodes that were below a removed directory, in path order.
#[derive(Clone, Debug)]
pub(super) struct Descendants {
    keys: Detached<Value, KeyRow>,
    directories: Detached<Value, DirectoryRow>,
}

impl Descendants {
    pub(super) const fn len(&self) -> usize {
        self.keys.len() + self.directories.len()
    }
}

impl Iterator for Descendants {
    type Item = (Path, Taken);

    fn next(&mut self) -> Option<Self::Item> {
        let (key, directory) = (self.keys.peek(), self.directories.peek());
        let (key, taken) = if key.is_some_and(|key| directory.is_none_or(|it| key < it)) {
            self.keys.next().map(|(key, row)| (key, Taken::Key(row)))?
        } else {
            let (key, row) = self.directories.next()?;
            (key, Taken::Directory(row))
        };
        let path = Path::from_key(key).expect("the keyspace holds clean paths");
        Some((path, taken))
    }
}

/// Keys and directories. Cloning costs O(1).
///
/// Invariants: the root is a directory; the parent of every key and directory is a directory, whose
/// `children` counts them; no path is both.
#[derive(Clone, Debug)]
pub(super) struct Keyspace {
    keys: BTree<Value, KeyRow>,
    directories: BTree<Value, DirectoryRow>,
}

impl Keyspace {
    /// Nothing but the root.
    pub(super) fn new(ledger: &mut Ledger) -> Self {
        let mut keyspace = Self {
            keys: BTree::default(),
            directories: BTree::default(),
        };
        let root = DirectoryRow {
            changed: Changed::new(ChangeId::ZERO, ChangeId::ZERO),
            children: 0,
            lease: None,
            explicit: true,
        };
        keyspace.write_directory(ledger, Path::root().as_key(), root);
        keyspace
    }

    /// Rebuilds the tables from saved rows, fastest in key order. The caller validates the result
    /// with [`check`](Self::check).
    ///
    /// # Errors
    /// A key that occurs twice.
    pub(super) fn restore(
        keys: Vec<(Value, KeyRow)>,
        directories: Vec<(Value, DirectoryRow)>,
    ) -> Result<Self, Value> {
        Ok(Self {
            keys: BTree::from_sorted(sorted(keys)?),
            directories: BTree::from_sorted(sorted(directories)?),
        })
    }

    /// Writes a key. A new one is counted in its parent, which is made if it is missing; `id` is
    /// the change in whose course all this happens.
    pub(super) fn put_key(&mut self, ledger: &mut Ledger, path: &Path, row: KeyRow, id: ChangeId) {
        assert!(!path.is_root() && !self.directories.contains_key(&**path));
        let key = path.as_key();
        let new = Row::Key(row.clone());
        let old = self.keys.insert(key.clone(), row);
        if old.is_none() {
            self.count_in(ledger, path, id);
        }
        ledger.change(RowKey::Key(key.clone()), old.map(Row::Key), Some(new));
    }

    /// Writes a directory, like [`put_key`](Self::put_key).
    pub(super) fn put_directory(
        &mut self,
        ledger: &mut Ledger,
        path: &Path,
        row: DirectoryRow,
        id: ChangeId,
    ) {
        assert!(!self.keys.contains_key(&**path), "a key is in the way");
        if !self.directories.contains_key(&**path) {
            self.count_in(ledger, path, id);
        }
        self.write_directory(ledger, path.as_key(), row);
    }

    /// Removes an existing node and its subtree in O(log n). The descendants stay in the ledger
    /// until the caller passes each to [`write_off`](Self::write_off).
    pub(super) fn take(
        &mut self,
        ledger: &mut Ledger,
        path: &Path,
    ) -> (Taken, Option<Box<Descendants>>) {
        self.count_out(ledger, path);
        let key = path.as_key().clone();
        if let Some(row) = self.keys.remove(&key) {
            ledger.change(RowKey::Key(key), Some(Row::Key(row.clone())), None);
            return (Taken::Key(row), None);
        }
        let row = self.directories.remove(&key).expect("the node exists");
        ledger.change(
            RowKey::Directory(key),
            Some(Row::Directory(row.clone())),
            None,
        );
        let descendants = (row.children > 0).then(|| Descendants {
            keys: self.keys.detach(ranks_below(&self.keys, path)),
            directories: self
                .directories
                .detach(ranks_below(&self.directories, path)),
        });
        (Taken::Directory(row), descendants.map(Box::new))
    }

    /// Takes a removed descendant out of the ledger. If its path has been written again since, the
    /// next checkpoint must keep the new row.
    pub(super) fn write_off(&self, ledger: &mut Ledger, path: &Path, taken: Taken) {
        let key = path.as_key().clone();
        let (is_recreated, key, row) = match taken {
            Taken::Key(row) => (
                self.keys.contains_key(&key),
                RowKey::Key(key),
                Row::Key(row),
            ),
            Taken::Directory(row) => (
                self.directories.contains_key(&key),
                RowKey::Directory(key),
                Row::Directory(row),
            ),
        };
        ledger.weigh_out(&key, &row);
        if !is_recreated {
            ledger.erase(key);
        }
    }

    /// The node at `path`, or the first thing on the way there that stops one.
    pub(super) fn find(&self, path: &Path) -> Result<Found<'_>, Refusal> {
        if let Some(row) = self.keys.get(&**path) {
            return Ok(Found::Key(row));
        }
        if let Some(row) = self.directories.get(&**path) {
            return Ok(Found::Directory(row));
        }
        if path
            .parent()
            .is_some_and(|parent| self.directories.contains_key(&*parent))
        {
            return Err(Refusal::NotFound(path.clone()));
        }
        // Which part of the way is missing, from the root down.
        let ancestors: Vec<_> = path.ancestors().collect();
        for ancestor in ancestors.into_iter().rev() {
            if self.keys.contains_key(&*ancestor) {
                return Err(Refusal::NotADirectory(ancestor));
            }
            if !self.directories.contains_key(&*ancestor) {
                return Err(Refusal::NotFound(ancestor));
            }
        }
        unreachable!("all directories above {path} are there, but not its parent")
    }

    /// Whether the node at `path` exists and has this lease.
    pub(super) fn has_lease(&self, path: &Path, lease: LeaseId) -> bool {
        let key = self.keys.get(&**path).map(Found::Key);
        let found = key.or_else(|| self.directories.get(&**path).map(Found::Directory));
        found.and_then(Found::lease) == Some(lease)
    }

    pub(super) const fn keys(&self) -> &BTree<Value, KeyRow> {
        &self.keys
    }

    pub(super) const fn directories(&self) -> &BTree<Value, DirectoryRow> {
        &self.directories
    }

    /// The size of all nodes, including [`NODE_OVERHEAD`].
    pub(super) const fn bytes(&self) -> u64 {
        self.keys.bytes() + self.directories.bytes()
    }

    /// How many keys are there.
    pub(super) fn key_count(&self) -> usize {
        self.keys.len()
    }

    /// Every row of these tables.
    pub(super) fn rows(&self) -> impl Iterator<Item = (RowKey, Row)> {
        let keys = self.keys.iter();
        let directories = self.directories.iter();
        keys.map(|(key, row)| (RowKey::Key(key.clone()), Row::Key(row.clone())))
            .chain(
                directories.map(|(key, row)| {
                    (RowKey::Directory(key.clone()), Row::Directory(row.clone()))
                }),
            )
    }

    /// All nodes, keys first.
    pub(super) fn nodes(&self) -> impl Iterator<Item = (&Value, Found<'_>)> {
        let keys = self.keys.iter().map(|(key, row)| (key, Found::Key(row)));
        keys.chain(
            self.directories
                .iter()
                .map(|(key, row)| (key, Found::Directory(row))),
        )
    }

    /// The invariants of this type that rows from outside could break. Says the first that is
    /// broken.
    pub(super) fn check(&self) -> Result<(), (Value, &'static str)> {
        let mut counts: BTreeMap<&[u8], u64> = BTreeMap::new();
        // Neighbours mostly have one parent, which is looked up once for all of them.
        let mut family: (&[u8], u64) = (b"", 0);
        for (key, found) in self.nodes() {
            let broken = |what| Err((key.clone(), what));
            if Path::from_key(key.clone()).is_none() {
                return broken("not a clean path");
            }
            match (parent(key), found) {
                (None, Found::Directory(_)) => {}
                (None, Found::Key(_)) => return broken("the root is a key"),
                (Some(parent), _) if parent == family.0 => family.1 += 1,
                (Some(parent), _) if !self.directories.contains_key(parent) => {
                    return broken("its parent is not a directory");
                }
                (Some(parent), _) => {
                    let (before, count) = mem::replace(&mut family, (parent, 1));
                    *counts.entry(before).or_default() += count;
                }
            }
            if matches!(found, Found::Directory(_)) && self.keys.contains_key(key) {
                return broken("both a key and a directory");
            }
        }
        *counts.entry(family.0).or_default() += family.1;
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

    /// Counts a new child in its parent, which is made, with all above it, if it is missing.
    fn count_in(&mut self, ledger: &mut Ledger, path: &Path, id: ChangeId) {
        for ancestor in path.ancestors() {
            assert!(!self.keys.contains_key(&*ancestor), "a key is in the way");
            let existing = self.directories.get(&*ancestor);
            let is_new = existing.is_none();
            // An implied parent: of this very change, and without an event.
            let mut row = existing.cloned().unwrap_or(DirectoryRow {
                changed: Changed::new(id, id),
                children: 0,
                lease: None,
                explicit: false,
            });
            row.children += 1;
            self.write_directory(ledger, ancestor.as_key(), row);
            if !is_new {
                return;
            }
        }
    }

    fn count_out(&mut self, ledger: &mut Ledger, path: &Path) {
        let parent = path.parent().expect("the root is never taken out");
        let row = self.directories.get(&*parent);
        let mut row = row.expect("every node has a parent").clone();
        assert!(row.children > 0, "{parent} counts no child but had {path}");
        row.children -= 1;
        self.write_directory(ledger, parent.as_key(), row);
    }

    fn write_directory(&mut self, ledger: &mut Ledger, key: &Value, row: DirectoryRow) {
        let new = Row::Directory(row.clone());
        let old = self.directories.insert(key.clone(), row);
        ledger.change(
            RowKey::Directory(key.clone()),
            old.map(Row::Directory),
            Some(new),
        );
    }
}

/// The ranks of the rows of `table` that are below `directory`, at any depth.
pub(super) fn ranks_below<R: Clone + ByteSize>(
    table: &BTree<Value, R>,
    directory: &Path,
) -> Range<usize> {
    if directory.is_root() {
        return table.rank(b"/\0".as_slice())..table.len();
    }
    let rank = |last: u8| table.rank(&*[&**directory, &[last]].concat());
    rank(b'/')..rank(b'/' + 1)
}

/// Sorts rows by key, so that a table can be bulk-loaded: that takes less time and memory than
/// inserting them one by one.
///
/// # Errors
/// A key that occurs twice.
pub(super) fn sorted<R>(mut rows: Vec<(Value, R)>) -> Result<Vec<(Value, R)>, Value> {
    if !rows.is_sorted_by(|a, b| a.0 < b.0) {
        rows.sort_by(|a, b| a.0.cmp(&b.0));
        if let Some(pair) = rows.windows(2).find(|pair| pair[0].0 == pair[1].0) {
            return Err(pair[0].0.clone());
        }
    }
    Ok(rows)
}

/// The path of the directory in which the clean path `key` is; the root is in none.
fn parent(key: &[u8]) -> Option<&[u8]> {
    if key == b"/" {
        return None;
    }
    let slash = key.iter().rposition(|&byte| byte == b'/')?;
    Some(&key[..slash.max(1)])
}
