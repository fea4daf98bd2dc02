//! Lists the records of a backup from a snapshot, in this order: the v3 revision, keys, v2
//! directories, authentication state, v3 leases and the auth revision.

use alloc::vec::Vec;

use super::{Node, Record};
use crate::store::SystemTable;
use crate::store::auth::MOVE_ROW;
use crate::store::key::{Key, Origin};
use crate::store::keyspace::NodeRef;
use crate::store::v3::{KeyRange, KeyValue};
use crate::store::{Auth, Path, Role, Row, RowKey, Snapshot, User, Value};

/// The name of the token secret's row. Backups omit it, so that a backup file cannot be used to
/// forge tokens.
pub(super) const TOKEN_SECRET: &[u8] = b"/token-secret";

impl Snapshot {
    /// The records of a backup of this state, in order.
    pub fn into_backup(self) -> impl Iterator<Item = Record> {
        let revision = (self.v3_revision() > 0).then(|| Record::Revision(self.v3_revision()));
        let auth_and_leases = self.auth_and_lease_records();
        let mut remaining_keys = KeyRange::all();
        // A position in the sorted directories. Position 0 is the root, which has no record.
        let mut next_directory = 1;
        // An iterator cannot borrow from a snapshot that it owns, so it collects the records in
        // batches: first those of the keys, then those of the directories.
        let batches = core::iter::from_fn(move || {
            let batch: Vec<_> = self
                .keyspace
                .all()
                .range(&remaining_keys)
                .take(self.backup_batch)
                .collect();
            if let Some((last, _)) = batch.last() {
                // Continue at the smallest key after `last`, which is `last` plus a zero byte.
                remaining_keys.key = [&**last, &[0]].concat().into();
                return Some(
                    batch
                        .iter()
                        .map(|(name, key)| self.key_record(name, key))
                        .collect(),
                );
            }
            let batch: Vec<_> = self
                .directory_records(next_directory)
                .take(self.backup_batch)
                .collect();
            next_directory += self.backup_batch;
            (!batch.is_empty()).then_some(batch)
        });
        revision
            .into_iter()
            .chain(batches.flatten())
            .chain(auth_and_leases)
    }

    /// All keys as v3 sees them, in order.
    pub fn key_values(&self) -> impl Iterator<Item = KeyValue> {
        let keys = self.keyspace.all().range(&KeyRange::all());
        keys.map(|(name, key)| key.to_kv(name))
    }

    /// The keys of a range in order, each with the length of its value. It reads no value.
    pub fn value_lengths(&self, range: &KeyRange) -> impl Iterator<Item = (&[u8], usize)> {
        let keys = self.keyspace.all().range(range);
        keys.map(|(name, key)| (&**name, key.value.len()))
    }

    /// One key as v3 sees it.
    #[must_use]
    pub fn key_value(&self, name: &Value) -> Option<KeyValue> {
        Some(self.keyspace.all().get(name)?.to_kv(name))
    }

    /// The IDs of the v3 leases in order, each with the TTL in seconds that it was granted.
    pub fn lease_ttls(&self) -> impl Iterator<Item = (i64, i64)> {
        let leases = self.keyspace.leases.iter();
        leases.map(|(id, lease)| (id, lease.ttl))
    }

    fn key_record(&self, name: &Value, key: &Key) -> Record {
        let node = || self.backup_node(name, NodeRef::Key(key));
        // Before cluster format 3, the revision is 0 and a backup has no v3 fields.
        match self.v3_revision() {
            0 => Record::Key {
                node: node(),
                version: key.meta().version.cast_unsigned(),
                value: key.value.clone(),
            },
            _ => Record::Kv {
                kv: key.to_kv(name),
                node: Path::can_name_key(name).then(node),
                by_v2: key.origin != Origin::V3,
            },
        }
    }

    /// The records of the directories from position `start` on. An *explicit* one was not just
    /// created as a parent.
    fn directory_records(&self, start: usize) -> impl Iterator<Item = Record> {
        self.keyspace
            .directories()
            .iter_from(start)
            .map(|(path, row)| {
                let node = self.backup_node(path, NodeRef::Directory(row));
                match row.is_transient() {
                    true => Record::TransientDirectory(node),
                    false => Record::Directory {
                        node,
                        explicit: row.explicit,
                    },
                }
            })
    }

    fn auth_and_lease_records(&self) -> Vec<Record> {
        let mut records = self.auth().backup_records();
        records.extend(
            self.keyspace
                .leases
                .iter()
                .map(|(id, lease)| Record::Lease {
                    id,
                    granted: lease.ttl,
                    remaining: lease.deadline.since(self.clock()),
                }),
        );
        if self.v3_revision() > 0 {
            records.extend(Record::for_auth_revision(self.auth().revision()));
        }
        records
    }

    fn backup_node(&self, path: &Value, found: NodeRef<'_>) -> Node {
        let (path, state) = self.node(path, found);
        Node {
            path,
            created: state.created.index().0,
            modified: state.modified.index().0,
            ttl: state.lease.map(|lease| lease.deadline.since(self.clock())),
        }
    }
}

impl Auth {
    /// The records of a backup that describe users and roles, in order.
    #[must_use]
    pub fn backup_records(&self) -> Vec<Record> {
        let mut records = Vec::from_iter(self.is_enabled().then_some(Record::AuthEnabled));
        for (name, user) in self.users() {
            records.push(Record::User(name.clone(), User::clone(user)));
        }
        for (name, role) in self.roles() {
            records.push(Record::Role(name.clone(), Role::clone(role)));
        }
        // The v3 authentication state is stored as rows of the key table, under a reserved prefix.
        // A backup has them verbatim, without that prefix.
        for row in self.rows() {
            if let (RowKey::Key(full_name), Row::Key(content)) = row
                && let Some(name) = full_name.strip_prefix(SystemTable::Auth.prefix())
                && name != TOKEN_SECRET
                // A move belongs to one cluster.
                && name != MOVE_ROW
            {
                records.push(Record::AuthRow(Value::new(name), content.value));
            }
        }
        // The stored anchor refers to this cluster's log.
        records.retain(|record| !record.is_auth_revision());
        records
    }
}
