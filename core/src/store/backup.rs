//! The logical contents of a backup, and their conversion to the rows of a new cluster.
//!
//! A backup holds what clients stored. It omits what belongs to one cluster: members, settings,
//! watch history and the results kept for retried requests.

use alloc::collections::BTreeMap;
use alloc::string::{String, ToString};
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::num::NonZeroU64;

use serde::{Deserialize, Serialize};

use super::keyspace::Found;
use super::row::{FORMAT, weigh_encoded};
use super::{
    Auth, AuthHead, Changed, DirectoryRow, Head, KeyRow, LeaseRow, LoadError, Path, Role, Row,
    RowKey, Snapshot, Store, User, Value,
};
use crate::ids::{ChangeId, Index, LeaseId, LogId, Revision, Term};
use crate::time::{ClusterTime, Duration};

/// The log position of a restored state. It is above zero so that the log alone is never taken
/// for the whole state, either by recovery or by a member that joins later.
pub const RESTORED_AT: LogId = LogId {
    term: Term(1),
    index: Index(1),
};

/// The highest index that a restore or an import moves to. JavaScript clients lose precision
/// above 2^53, and the cluster needs indexes to continue with.
pub const INDEX_MAX: u64 = 1 << 52;

/// One item of a backup. Records are sorted by variant, then by path or name.
///
/// The encoding is part of the file format: variants are only appended, and never change.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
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
    /// The key or directory that this record describes, if any.
    #[must_use]
    pub const fn node(&self) -> Option<&Node> {
        match self {
            Self::Key { node, .. } | Self::Directory { node, .. } => Some(node),
            Self::AuthEnabled | Self::User(..) | Self::Role(..) => None,
        }
    }

    /// The value, if this record is a key.
    #[must_use]
    pub const fn value(&self) -> Option<&Value> {
        match self {
            Self::Key { value, .. } => Some(value),
            Self::Directory { .. } | Self::AuthEnabled | Self::User(..) | Self::Role(..) => None,
        }
    }

    fn row_key(&self) -> RowKey {
        match self {
            Self::Key { node, .. } => RowKey::Key(node.path.as_key().clone()),
            Self::Directory { node, .. } => RowKey::Directory(node.path.as_key().clone()),
            Self::AuthEnabled => RowKey::Auth,
            Self::User(name, _) => RowKey::User(name.clone()),
            Self::Role(name, _) => RowKey::Role(name.clone()),
        }
    }
}

impl Snapshot {
    /// The records of a backup of this state, in order.
    pub fn into_backup(self) -> impl Iterator<Item = Record> {
        let auth = self.auth();
        let mut auth_records = Vec::from_iter(auth.is_enabled().then_some(Record::AuthEnabled));
        for (name, user) in auth.users() {
            auth_records.push(Record::User(name.clone(), User::clone(user)));
        }
        for (name, role) in auth.roles() {
            auth_records.push(Record::Role(name.clone(), Role::clone(role)));
        }
        // An iterator cannot borrow from a snapshot that it owns, so it works in batches.
        const BATCH: usize = 256;
        (0..)
            .step_by(BATCH)
            .map(move |start| self.node_records(start).take(BATCH).collect::<Vec<_>>())
            .take_while(|batch| !batch.is_empty())
            .flatten()
            .chain(auth_records)
    }

    /// The records of all keys and then all directories, from position `start` on.
    fn node_records(&self, start: usize) -> impl Iterator<Item = Record> {
        let keys = self
            .keyspace
            .keys()
            .iter_from(start)
            .map(|(path, row)| Record::Key {
                node: self.backup_node(path, Found::Key(row)),
                version: row.version,
                value: row.value.clone(),
            });
        // The first directory is the root.
        let start = start.saturating_sub(self.key_count()) + 1;
        let directories = self.keyspace.directories().iter_from(start);
        keys.chain(directories.map(|(path, row)| Record::Directory {
            node: self.backup_node(path, Found::Directory(row)),
            explicit: row.explicit,
        }))
    }

    fn backup_node(&self, path: &Value, found: Found<'_>) -> Node {
        let (path, state) = self.node(path, found);
        Node {
            path,
            created: state.created.index().0,
            modified: state.modified.index().0,
            ttl: state.lease.map(|lease| lease.deadline.since(self.clock())),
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
    previous: RowKey,
    /// Every row but the keys. Directories wait here for their child counts.
    deferred: BTreeMap<RowKey, Row>,
    children: BTreeMap<Path, u64>,
    leases: u64,
    hash: u128,
    scratch: Vec<u8>,
}

impl RowBuilder {
    /// Starts on a backup that was taken at `index`.
    #[must_use]
    pub fn new(index: u64) -> Self {
        let root = Row::Directory(DirectoryRow {
            changed: Changed::new(ChangeId::ZERO, ChangeId::ZERO),
            children: 0,
            lease: None,
            explicit: true,
        });
        Self {
            index,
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
    pub fn add(&mut self, record: Record) -> Result<Option<EncodedRow>, LoadError> {
        let key = record.row_key();
        let invalid = |what| LoadError::Inconsistent {
            at: key.encode()[1..].escape_ascii().to_string(),
            what,
        };
        if key <= self.previous {
            return Err(invalid("the record is repeated or out of order"));
        }
        self.previous = key.clone();
        let row = match record {
            Record::Key { version, .. } if version > INDEX_MAX => {
                return Err(invalid("the version is out of range"));
            }
            Record::Key {
                node,
                version,
                value,
            } => {
                let (changed, lease) = self.add_node(node).map_err(invalid)?;
                let row = Row::Key(KeyRow {
                    changed,
                    version,
                    lease,
                    value,
                });
                return Ok(Some(self.encode(&key, &row)));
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
        // A new lease is named after the index that grants it, so those IDs must still be free.
        let revision = self.index.max(self.leases);
        let head = |hash| {
            Row::Head(Arc::new(Head {
                format: FORMAT,
                applied: RESTORED_AT,
                clock: ClusterTime::ZERO,
                revision: Revision(revision),
                oldest: Revision(revision.saturating_add(1)),
                hash,
            }))
        };
        let (key, _) = self.encode(&RowKey::Head, &head(0));
        rows.insert(0, (key, head(self.hash).encode()));
        rows
    }

    /// Counts a node in its parent and grants its lease.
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
        let change = |index| ChangeId {
            revision: Revision(index),
            sub: 0,
        };
        Ok((
            Changed::new(change(node.created), change(node.modified)),
            lease,
        ))
    }

    /// Encodes a row and adds it to the state hash.
    fn encode(&mut self, key: &RowKey, row: &Row) -> EncodedRow {
        let row = row.encode();
        self.hash = self
            .hash
            .wrapping_add(weigh_encoded(key, &row, &mut self.scratch));
        (key.encode(), row)
    }
}

/// Builds the store of a backup in memory.
///
/// # Errors
/// The records do not describe a valid store.
pub fn load(index: u64, records: impl IntoIterator<Item = Record>) -> Result<Store, LoadError> {
    let mut builder = RowBuilder::new(index);
    let rows = records
        .into_iter()
        .filter_map(|record| builder.add(record).transpose());
    let keys: Vec<EncodedRow> = rows.collect::<Result<_, _>>()?;
    Store::load(keys.into_iter().chain(builder.finish()))
}

/// Raises the index in the encoded head row of a restored store. `None` if the row is malformed.
#[must_use]
pub fn advance_head(row: &[u8], index: u64) -> Option<Vec<u8>> {
    let encode = |head: &Head, hash| {
        Row::Head(Arc::new(Head {
            hash,
            ..head.clone()
        }))
        .encode()
    };
    let weight = |head: &Head| weigh_encoded(&RowKey::Head, &encode(head, 0), &mut Vec::new());
    let mut head: Head = crate::codec::take(row).ok()?;
    let other_rows = head.hash.wrapping_sub(weight(&head));
    head.revision = head.revision.max(Revision(index.min(INDEX_MAX)));
    head.oldest = Revision(head.revision.0.checked_add(1)?);
    Some(encode(&head, other_rows.wrapping_add(weight(&head))))
}

const fn auth_row(enabled: bool) -> Row {
    Row::Auth(AuthHead {
        enabled,
        changed: RESTORED_AT.index,
    })
}
