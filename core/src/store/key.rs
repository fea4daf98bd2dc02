//! The state of a key under both APIs, its row encoding, and the ordered table of all keys.
//!
//! A row has v3 fields from cluster format 3 on. The `sub` of a key's `ChangeId`s is always 0.

use alloc::vec::Vec;
use core::num::NonZeroU64;
use core::ops::Range;

use super::btree::{BTree, ByteSize};
use super::event::NodeState;
use super::keyspace::{Changed, KeyRow, NODE_OVERHEAD};
use super::stored::Stored;
use super::tag::Meta;
use super::v3::KeyRange;
use super::value_source::ValueSource;
use super::valued::Valued;
use super::{Path, Value};
use crate::encoding;
use crate::ids::{ChangeId, LeaseId, V2Index, V3Revision};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Origin {
    /// Before cluster format 3. Its row has no v3 fields, and its v3 revisions are its v2 indexes
    /// plus 1.
    Legacy,
    V2,
    V3,
}

#[derive(Clone, Debug)]
pub(super) struct Key {
    pub(super) value: Stored,
    pub(super) origin: Origin,
    created: V2Index,
    modified: V2Index,
    create_revision: V3Revision,
    mod_revision: V3Revision,
    version: i64,
    /// The ID of its v2 TTL if `has_ttl`, otherwise of its v3 lease.
    lease: i64,
    has_ttl: bool,
    /// Whether a read of the past has restored it from history, with which its value can vanish.
    pub(super) is_from_history: bool,
    /// Whether its value was written, loaded or read since eviction last passed it.
    pub(super) is_used: bool,
}

// This size determines the resident memory of a large store.
const _: () = assert!(size_of::<Key>() <= 72);

impl Key {
    pub(super) fn legacy(row: KeyRow<Stored>) -> Self {
        let (created, modified) = (
            row.changed.created().revision,
            row.changed.modified().revision,
        );
        Self {
            value: row.value,
            origin: Origin::Legacy,
            created,
            modified,
            create_revision: created.0.cast_signed().saturating_add(1),
            mod_revision: modified.0.cast_signed().saturating_add(1),
            version: row.version.cast_signed(),
            lease: row.lease.map_or(0, |id| id.get().cast_signed()),
            has_ttl: row.lease.is_some(),
            is_from_history: false,
            is_used: true,
        }
    }

    /// A key with the v3 fields `meta`, whose version replaces that of `row`. `by_v2` is whether
    /// its last write came through v2.
    pub(super) fn new(row: KeyRow<Stored>, meta: Meta, by_v2: bool) -> Self {
        let key = Self::legacy(row);
        Self {
            origin: if by_v2 { Origin::V2 } else { Origin::V3 },
            create_revision: meta.create_revision,
            mod_revision: meta.mod_revision,
            version: meta.version,
            lease: if key.has_ttl { key.lease } else { meta.lease },
            ..key
        }
    }

    /// The key that `node` describes, which is an event's state before or after its change.
    pub(super) fn from_node(node: &NodeState<Stored>, meta: Meta, by_v2: bool) -> Self {
        let row = KeyRow {
            changed: Changed::new(node.created, node.modified),
            version: 0,
            lease: node.lease.and_then(|lease| NonZeroU64::new(lease.id.0)),
            value: node.value.clone().unwrap_or_default(),
        };
        Self::new(row, meta, by_v2)
    }

    /// `filed` replaces the value, if a packed row has left that out.
    pub(super) fn decode(bytes: &[u8], filed: Option<Stored>) -> Option<Self> {
        let (row, rest): (KeyRow, _) = postcard::take_from_bytes(bytes).ok()?;
        let row = row.into_stored(filed);
        // A `Key` does not keep `sub`, and loading verifies the state hash by encoding the `Key`
        // again. The hash would therefore not reveal a corrupt `sub`, so it is checked here.
        if row.changed.created().sub != 0 || row.changed.modified().sub != 0 {
            return None;
        }
        if rest.is_empty() {
            return Some(Self::legacy(row));
        }
        let (create_revision, mod_revision, lease, by_v2) = encoding::take(rest).ok()?;
        // A key cannot have both a v2 TTL and a v3 lease.
        if row.lease.is_some() && lease != 0 {
            return None;
        }
        let version = row.version.cast_signed();
        Some(Self::new(
            row,
            Meta {
                create_revision,
                mod_revision,
                version,
                lease,
            },
            by_v2,
        ))
    }

    pub(super) const fn changed(&self) -> Changed {
        Changed::new(
            ChangeId::first_of(self.created),
            ChangeId::first_of(self.modified),
        )
    }

    pub(super) fn ttl(&self) -> Option<LeaseId> {
        self.has_ttl.then_some(LeaseId(self.lease.cast_unsigned()))
    }

    pub(super) const fn lease(&self) -> i64 {
        if self.has_ttl { 0 } else { self.lease }
    }

    pub(super) const fn meta(&self) -> Meta {
        Meta {
            create_revision: self.create_revision,
            mod_revision: self.mod_revision,
            version: self.version,
            lease: self.lease(),
        }
    }
}

impl Valued for Key {
    fn encode_with(&self, row: &mut Vec<u8>, mut value: impl FnMut(&Stored, &mut Vec<u8>)) {
        let start = (self.changed(), self.version.cast_unsigned(), self.ttl());
        encoding::put(row, &start);
        value(&self.value, row);
        if self.origin != Origin::Legacy {
            let by_v2 = self.origin == Origin::V2;
            let end = (self.create_revision, self.mod_revision, self.lease(), by_v2);
            encoding::put(row, &end);
        }
    }
}

impl ByteSize for Key {
    fn byte_size(&self) -> u64 {
        NODE_OVERHEAD + self.value.len() as u64
    }

    fn is_cached(&self) -> bool {
        self.value.is_evictable() && self.value.cold().is_none()
    }
}

/// Joins ascending keys of the two trees in order.
fn merge<'a>(
    trees: [impl Iterator<Item = &'a (Value, Key)>; 2],
) -> impl Iterator<Item = &'a (Value, Key)> {
    let [mut paths, mut others] = trees.map(Iterator::peekable);
    core::iter::from_fn(move || {
        let path = paths.next_if(|path| others.peek().is_none_or(|other| path.0 < other.0));
        path.or_else(|| others.next())
    })
}

/// All keys. Cloning costs O(1).
///
/// Keys that v2 cannot name have their own tree, so that v2 can list or detach `/a/*` without
/// meeting `/a//b`.
#[derive(Clone, Debug, Default)]
pub(super) struct Keys {
    pub(super) paths: BTree<Value, Key>,
    pub(super) others: BTree<Value, Key>,
    pub(super) source: ValueSource,
}

impl Keys {
    pub(super) fn get(&self, name: &[u8]) -> Option<&Key> {
        self.paths.get(name).or_else(|| self.others.get(name))
    }

    pub(super) const fn tree(&mut self, is_path: bool) -> &mut BTree<Value, Key> {
        if is_path {
            &mut self.paths
        } else {
            &mut self.others
        }
    }

    pub(super) fn set(&mut self, name: &Value, key: Option<Key>) {
        let tree = self.tree(Path::can_name_key(name));
        match key {
            Some(key) => tree.insert(name.clone(), key),
            None => tree.remove(name),
        };
    }

    pub(super) fn count(&self, range: &KeyRange) -> usize {
        ranks(&self.paths, range).len() + ranks(&self.others, range).len()
    }

    pub(super) fn range<'a>(
        &'a self,
        range: &KeyRange,
    ) -> impl Iterator<Item = &'a (Value, Key)> + use<'a> {
        self.tail(range, usize::MAX)
    }

    /// An ordered subset of `range` that includes its last `count` keys.
    pub(super) fn tail<'a>(
        &'a self,
        range: &KeyRange,
        count: usize,
    ) -> impl Iterator<Item = &'a (Value, Key)> + use<'a> {
        merge([&self.paths, &self.others].map(|tree| {
            let ranks = ranks(tree, range);
            let count = count.min(ranks.len());
            tree.iter_from(ranks.end - count).take(count)
        }))
    }

    /// The keys from `first` on whose values could be evicted, in order.
    pub(super) fn cached_from<'a>(
        &'a self,
        first: &[u8],
    ) -> impl Iterator<Item = &'a (Value, Key)> + use<'a> {
        merge([&self.paths, &self.others].map(|tree| tree.cached_from(tree.rank(first))))
    }

    pub(super) const fn bytes(&self) -> u64 {
        self.paths.bytes() + self.others.bytes()
    }

    pub(super) const fn displaced_bytes(&self) -> u64 {
        self.paths.displaced_bytes() + self.others.displaced_bytes()
    }
}

/// The positions in `tree` of the keys in `range`. As in etcd, an empty end selects a single key,
/// and `\0` has no upper bound.
pub(super) fn ranks<V: Clone + ByteSize>(tree: &BTree<Value, V>, range: &KeyRange) -> Range<usize> {
    let start = tree.rank(&range.key);
    match &*range.end {
        [] => start..start + usize::from(tree.nth(start).is_some_and(|it| it.0 == range.key)),
        [0] => start..tree.len(),
        end => start..tree.rank(end).max(start),
    }
}
