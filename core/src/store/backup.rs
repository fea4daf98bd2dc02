//! The logical contents of a backup, and their conversion to the rows of a new cluster.
//!
//! A backup holds what clients stored. It omits what belongs to one cluster: members, settings,
//! watch history and the results kept for retried requests.

mod export;
mod image;
mod recovery;

use alloc::collections::BTreeMap;
use alloc::string::{String, ToString};
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::num::NonZeroU64;

use serde::{Deserialize, Serialize};

pub use recovery::safe_index;

use super::auth::{MOVE_ROW, grants_name};
use super::cluster::ClusterRow;
use super::key::Key;
use super::row::{FORMAT, hash_encoded};
use super::tag::Meta;
use super::v3::{KEY_BYTES_MAX, KeyValue, MoveState, Revisions, SharedLease};
use super::valued::{Scheme, SplitRow, Valued};
use super::{
    Auth, AuthHead, Changed, DirectoryRow, Head, KeyRow, LeaseRow, LoadError, Path, Role, Row,
    RowKey, Store, User, Value, reserved,
};
use super::{DecodedRow, LARGE_VALUE_BYTES, Loader, Stored};
use crate::encoding;
use crate::ids::{ChangeId, Index, LeaseId, LogId, Term, V2Index};
use crate::membership::ClusterFormat;
use crate::protocol::RevisionAnchor;
use crate::store::SystemTable;
use crate::time::{ClusterTime, Duration};

/// The log position of a restored state. It is above zero so that the log alone is never mistaken
/// for the whole state, either by recovery or by a member that joins later.
pub const RESTORED_AT: LogId = LogId {
    term: Term(1),
    index: Index(1),
};

/// The highest index that a restore or an import moves to. JavaScript clients lose precision
/// above 2^53, and the cluster needs indexes to continue with.
pub const INDEX_MAX: u64 = 1 << 52;

/// One item of a backup. Records are sorted by kind, then by path or name.
///
/// The encoding is part of the file format: variants are only appended, and never change.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Record {
    /// A key.
    Key {
        /// Its path, indexes and TTL.
        node: Node,
        /// The number of writes since it was created.
        version: u64,
        /// Its value.
        value: Value,
    },
    /// A directory other than the root.
    Directory {
        /// Its path, indexes and TTL.
        node: Node,
        /// False if it was created as the parent of another node.
        explicit: bool,
    },
    /// Present if authentication is enabled.
    AuthEnabled,
    /// A user, by name.
    User(String, User),
    /// A role, by name.
    Role(String, Role),
    /// The v3 revision. It is the first record of a backup in cluster format 3, and only such a
    /// backup has the variants below.
    Revision(i64),
    /// A key with its v3 fields, in place of `Key`.
    Kv {
        /// The key as v3 sees it.
        kv: KeyValue,
        /// Its v2 indexes and TTL, if it has a path.
        node: Option<Node>,
        /// Whether it was last written through v2.
        by_v2: bool,
    },
    /// A directory that is removed with its last child. It sorts among the `Directory` records.
    TransientDirectory(Node),
    /// A v3 lease.
    Lease {
        /// Its ID.
        id: i64,
        /// The granted seconds.
        granted: i64,
        /// The time that remained when the backup was taken.
        remaining: Duration,
    },
    /// A reserved row of v3 authentication state: its name after the prefix, and its content.
    AuthRow(Value, Value),
}

/// What keys and directories have in common.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Node {
    /// The full path.
    pub path: Path,
    /// `createdIndex`.
    pub created: u64,
    /// `modifiedIndex`.
    pub modified: u64,
    /// The TTL that remained when the backup was taken.
    pub ttl: Option<Duration>,
}

impl Record {
    /// The record that makes a restored cluster the copy in a move from etcd. No backup has it.
    #[must_use]
    pub fn for_move() -> Self {
        let mut content = Vec::new();
        encoding::put(&mut content, &MoveState::RESTORED);
        Self::AuthRow(Value::new(MOVE_ROW), content.into())
    }

    /// The record that makes a restored cluster continue at this [`Auth::revision`]. It is the last
    /// one of a backup in cluster format 3. `None` for the revision at which any cluster starts.
    #[must_use]
    pub fn for_auth_revision(revision: u64) -> Option<Self> {
        let (mut content, entry) = (Vec::new(), RESTORED_AT.index);
        encoding::put(&mut content, &RevisionAnchor { revision, entry }.to_edit());
        let full_name = grants_name(RevisionAnchor::HOLDER);
        let name = Value::new(&full_name[SystemTable::Auth.prefix().len()..]);
        (revision > entry.0).then(|| Self::AuthRow(name, content.into()))
    }

    /// Whether this is a record from [`Record::for_auth_revision`].
    #[must_use]
    pub fn is_auth_revision(&self) -> bool {
        matches!(self, Self::AuthRow(..))
            && self.row_key() == RowKey::Key(grants_name(RevisionAnchor::HOLDER))
    }

    /// The key or directory that this record describes, if any.
    #[must_use]
    pub const fn node(&self) -> Option<&Node> {
        match self {
            Self::Key { node, .. }
            | Self::Directory { node, .. }
            | Self::TransientDirectory(node) => Some(node),
            Self::Kv { node, .. } => node.as_ref(),
            Self::Revision(_)
            | Self::Lease { .. }
            | Self::AuthRow(..)
            | Self::AuthEnabled
            | Self::User(..)
            | Self::Role(..) => None,
        }
    }

    /// The value, if this record is a key.
    #[must_use]
    pub const fn value(&self) -> Option<&Value> {
        match self {
            Self::Key { value, .. } => Some(value),
            Self::Kv { kv, .. } => Some(&kv.value),
            Self::TransientDirectory(_)
            | Self::Revision(_)
            | Self::Lease { .. }
            | Self::AuthRow(..)
            | Self::Directory { .. }
            | Self::AuthEnabled
            | Self::User(..)
            | Self::Role(..) => None,
        }
    }

    fn row_key(&self) -> RowKey {
        match self {
            Self::Key { node, .. } => RowKey::Key(node.path.as_key().clone()),
            Self::Revision(_) => SystemTable::Revisions.key(&[]),
            Self::Kv { kv, .. } => reserved::escape(&kv.key),
            Self::Lease { id, .. } => SharedLease::row_key(*id),
            Self::AuthRow(name, _) => SystemTable::Auth.key(name),
            Self::Directory { node, .. } | Self::TransientDirectory(node) => {
                RowKey::Directory(node.path.as_key().clone())
            }
            Self::AuthEnabled => RowKey::Auth,
            Self::User(name, _) => RowKey::User(name.clone()),
            Self::Role(name, _) => RowKey::Role(name.clone()),
        }
    }
}

/// A table key and its row, both encoded.
pub type EncodedRow = (Vec<u8>, Vec<u8>);

/// Converts the records of a backup to rows without holding the keys in memory.
///
/// The caller passes the rows to [`Store::load`], which checks that they form
/// a tree.
#[derive(Debug)]
pub struct RowBuilder {
    index: u64,
    format: ClusterFormat,
    /// Whether the backup has v3 data. Otherwise it is restored in cluster format 1.
    has_v3: bool,
    /// The number of large values so far, which also gives the next one its ID.
    large_values: u64,
    /// The key of the last record other than a system row, for checking the order.
    previous: RowKey,
    /// Every row but the keys. Directories wait here for their child counts.
    deferred: BTreeMap<RowKey, Row>,
    children: BTreeMap<Path, u64>,
    /// The number of v2 TTLs so far, which also gives the next one its ID.
    leases: u64,
    hash: u128,
    scratch: Vec<u8>,
}

impl RowBuilder {
    /// Creates a builder for a backup that was taken at the v2 index `index`. Its v3 data gets
    /// cluster format 6 if `format_max` allows that, so that its values need not fit in memory. If
    /// not, it gets format 3, which every release with v3 can open.
    #[must_use]
    pub fn new(index: u64, format_max: ClusterFormat) -> Self {
        let root = Row::Directory(DirectoryRow {
            changed: Changed::new(ChangeId::ZERO, ChangeId::ZERO),
            children: 0,
            lease: None,
            explicit: true,
        });
        Self {
            index,
            format: match Scheme::of(format_max) {
                Scheme::Bytes => ClusterFormat::V3,
                Scheme::Digests => ClusterFormat::V6,
            },
            has_v3: false,
            large_values: 0,
            previous: RowKey::Head,
            deferred: BTreeMap::from([
                (RowKey::Settings, Row::Settings(Arc::default())),
                (RowKey::Configuration, Row::Configuration(Arc::default())),
                (RowKey::Directory(Value::from("/")), root),
                (RowKey::Auth, auth_row(false)),
            ]),
            children: BTreeMap::new(),
            leases: 0,
            hash: 0,
            scratch: Vec::new(),
        }
    }

    /// Adds the next record. A key's row is returned at once; the others follow from
    /// [`finish`](Self::finish).
    ///
    /// # Errors
    /// The record is out of order, or no store can have contained it.
    pub fn add(&mut self, record: Record) -> Result<Option<(Vec<u8>, SplitRow)>, LoadError> {
        let key = record.row_key();
        let invalid = |what| LoadError::Inconsistent {
            at: key.encode()[1..].escape_ascii().to_string(),
            what,
        };
        let is_reserved = matches!(
            record,
            Record::Revision(_) | Record::Lease { .. } | Record::AuthRow(..)
        );
        // System rows are sorted by their kind, not by their keys, so they need only be unique.
        let is_misplaced = if is_reserved {
            self.deferred.contains_key(&key)
        } else {
            let previous = core::mem::replace(&mut self.previous, key.clone());
            previous >= key
        };
        if is_misplaced {
            return Err(invalid("the record is repeated or out of order"));
        }
        let row = match record {
            Record::Revision(current) => {
                self.has_v3 = true;
                let cluster = ClusterRow::detached(self.format).row();
                self.deferred
                    .extend(cluster.map(|row| (ClusterRow::key(), row)));
                Revisions {
                    current,
                    compacted: None,
                    retained: current,
                }
                .row()
                .1
            }
            Record::Kv { kv, node, by_v2 } => {
                let row = self.add_kv(kv, node, by_v2).map_err(invalid)?;
                return Ok(Some(self.add_key(&key, &row)));
            }
            Record::TransientDirectory(node) => Row::Directory(DirectoryRow {
                changed: self.add_node(node).map_err(invalid)?.0,
                children: 0,
                lease: DirectoryRow::TRANSIENT,
                explicit: false,
            }),
            Record::Lease {
                granted, remaining, ..
            } => reserved::row(&SharedLease {
                ttl: granted,
                deadline: ClusterTime::ZERO + remaining,
            }),
            Record::AuthRow(_, content) => reserved::encoded_row(content),
            Record::Key { version, .. } if version > INDEX_MAX => {
                return Err(invalid("the version is out of range"));
            }
            Record::Key {
                node,
                version,
                value,
            } => {
                let (changed, lease) = self.add_node(node).map_err(invalid)?;
                let row = Key::legacy(KeyRow {
                    changed,
                    version,
                    lease,
                    value: self.add_value(value),
                });
                return Ok(Some(self.add_key(&key, &row)));
            }
            Record::Directory { node, explicit } => {
                let (changed, lease) = self.add_node(node).map_err(invalid)?;
                Row::Directory(DirectoryRow {
                    changed,
                    children: 0,
                    lease,
                    explicit,
                })
            }
            Record::AuthEnabled => auth_row(true),
            Record::User(name, _) | Record::Role(name, _) if name.len() > Auth::NAME_BYTES_MAX => {
                return Err(invalid("the name is too long"));
            }
            Record::User(_, user) => Row::User(Arc::new(user)),
            Record::Role(_, role) => Row::Role(Arc::new(role)),
        };
        self.deferred.insert(key, row);
        Ok(None)
    }

    /// The remaining rows in ascending order, starting with the head row.
    #[must_use]
    pub fn finish(mut self) -> Vec<EncodedRow> {
        let mut rows = Vec::with_capacity(self.deferred.len() + 1);
        for (key, mut row) in core::mem::take(&mut self.deferred) {
            if let (RowKey::Directory(path), Row::Directory(row)) = (&key, &mut row) {
                row.children = self.children.get(&**path).copied().unwrap_or(0);
            }
            rows.push(self.encode(&key, &row));
        }
        // The restored TTLs were numbered from 1 to `self.leases`. A later TTL gets the v2 index of
        // its write as its number, so the index must be at least that high to avoid a collision.
        // The same goes for large values.
        let v2_index = self.index.max(self.leases).max(self.large_values);
        let head = |hash| {
            Row::Head(Arc::new(Head {
                format: FORMAT,
                applied: RESTORED_AT,
                clock: ClusterTime::ZERO,
                revision: V2Index(v2_index),
                oldest: V2Index(v2_index.saturating_add(1)),
                hash,
            }))
        };
        // The state hash covers the head row with a hash of zero.
        let (key, _) = self.encode(&RowKey::Head, &head(0));
        rows.insert(0, (key, head(self.hash).encode()));
        rows
    }

    fn add_kv(
        &mut self,
        kv: KeyValue,
        node: Option<Node>,
        by_v2: bool,
    ) -> Result<Key, &'static str> {
        let (changed, lease) = match node {
            _ if !(1..=KEY_BYTES_MAX).contains(&kv.key.len()) => {
                return Err("the key is empty or too long");
            }
            Some(node) if *node.path != *kv.key => return Err("its path differs from its key"),
            // The TTL of a key with a v3 lease is that lease's, which has its own record.
            Some(node) => self.add_node(Node {
                ttl: node.ttl.filter(|_| kv.lease == 0),
                ..node
            })?,
            None => (Changed::new(ChangeId::ZERO, ChangeId::ZERO), None),
        };
        let meta = Meta::of(&kv);
        Ok(Key::new(
            KeyRow {
                changed,
                // Unused: `Key::new` takes the version from `meta`.
                version: 0,
                lease,
                value: self.add_value(kv.value),
            },
            meta,
            by_v2,
        ))
    }

    fn add_node(&mut self, node: Node) -> Result<(Changed, Option<NonZeroU64>), &'static str> {
        if node.created > node.modified || node.modified > self.index {
            return Err("its indexes are out of range");
        }
        if node.ttl > Some(Duration::from_nanos(u64::MAX)) {
            return Err("its TTL is out of range");
        }
        let parent = node.path.parent().ok_or("the root cannot have a record")?;
        *self.children.entry(parent).or_default() += 1;
        let lease = node.ttl.and_then(|granted| {
            self.leases += 1;
            let id = LeaseId(LeaseId::PRIVATE.0 | self.leases);
            let row = LeaseRow {
                granted,
                deadline: ClusterTime::ZERO + granted,
                path: node.path,
            };
            self.deferred.insert(RowKey::Lease(id), Row::Lease(row));
            NonZeroU64::new(id.0)
        });
        let change = |index| ChangeId::first_of(V2Index(index));
        Ok((
            Changed::new(change(node.created), change(node.modified)),
            lease,
        ))
    }

    const fn scheme(&self) -> Scheme {
        match self.has_v3 && self.format.0 >= ClusterFormat::V6.0 {
            true => Scheme::Digests,
            false => Scheme::Bytes,
        }
    }

    /// Numbers the large values in the order of their keys. A key that v2 cannot name has no index
    /// of its own, and in this order, one entry of a member's index of values covers many.
    fn add_value(&mut self, value: Value) -> Stored {
        if self.scheme() == Scheme::Bytes || value.len() < LARGE_VALUE_BYTES {
            return Stored::unpacked(value, V2Index::ZERO);
        }
        self.large_values += 1;
        Stored::new(value, V2Index(self.large_values), LARGE_VALUE_BYTES, false)
    }

    fn add_key(&mut self, name: &RowKey, key: &Key) -> (Vec<u8>, SplitRow) {
        let (hash, _) = key.hash(name, self.scheme(), &mut self.scratch);
        self.hash = self.hash.wrapping_add(hash);
        (name.encode(), key.split())
    }

    fn encode(&mut self, key: &RowKey, row: &Row) -> EncodedRow {
        let row = row.encode();
        let hash = hash_encoded(key, &row, &mut self.scratch);
        self.hash = self.hash.wrapping_add(hash);
        (key.encode(), row)
    }
}

/// Builds the store of a backup in memory.
///
/// # Errors
/// The records do not describe a valid store.
pub fn load(index: u64, records: impl IntoIterator<Item = Record>) -> Result<Store, LoadError> {
    load_filing(index, ClusterFormat::V3, records, |value| Ok(value.clone()))
}

/// Like [`load`], but for [`RowBuilder::new`]'s `format_max`. `file` gets each large value, and
/// returns it or its cold form.
///
/// # Errors
/// The records do not describe a valid store, or `file` has failed.
pub fn load_filing<E: From<LoadError>>(
    index: u64,
    format_max: ClusterFormat,
    records: impl IntoIterator<Item = Record>,
    mut file: impl FnMut(&Stored) -> Result<Stored, E>,
) -> Result<Store, E> {
    let mut builder = RowBuilder::new(index, format_max);
    let (mut loader, mut scratch) = (Loader::default(), Vec::new());
    // The rows are produced one by one, so that the data is in memory only once.
    for record in records {
        let Some((key, mut row)) = builder.add(record)? else {
            continue;
        };
        let filed = row.take_key_value().as_ref().map(&mut file).transpose()?;
        loader.add(DecodedRow::with_values(
            &key,
            &row.rest,
            [filed, None],
            &mut scratch,
        )?)?;
    }
    for (key, row) in builder.finish() {
        loader.add(DecodedRow::new(&key, &row, &mut scratch)?)?;
    }
    Ok(loader.finish()?)
}

const fn auth_row(enabled: bool) -> Row {
    Row::Auth(AuthHead {
        enabled,
        changed: RESTORED_AT.index,
    })
}
