//! Lists the records of a backup from a snapshot, in this order: the v3 revision, keys, v2
//! directories, authentication state, v3 leases and the auth revision.

use alloc::vec::Vec;
use core::convert::Infallible;

use super::{Node, Record};
use crate::store::SystemTable;
use crate::store::auth::MOVE_ROW;
use crate::store::key::{Key, Origin};
use crate::store::keyspace::NodeRef;
use crate::store::v3::{KeyRange, KeyValue};
use crate::store::value_source::next_chunk;
use crate::store::{Auth, Path, Role, Row, RowKey, Snapshot, User, Value};
use crate::store::{Stored, Unreadable, ValueSource};

/// The name of the token secret's row. Backups omit it, so that a backup file cannot be used to
/// forge tokens.
pub(super) const TOKEN_SECRET: &[u8] = b"/token-secret";

impl Snapshot {
    /// The records of a backup of this state, in order. Blocks for cold values. After an error, the
    /// rest is not a backup.
    pub fn into_backup(self) -> impl Iterator<Item = Result<Record, Unreadable>> {
        let source = self.keyspace.all().source.clone();
        self.into_records(move |keys| source.load(keys.iter().map(|(_, key)| &key.value)))
    }

    /// Like [`into_backup`](Self::into_backup), but every key has an empty value.
    pub fn into_blank_backup(self) -> impl Iterator<Item = Record> {
        let blank = Value::default();
        let values = move |keys: &[&_]| Ok::<_, Infallible>(alloc::vec![blank.clone(); keys.len()]);
        self.into_records(values).flatten()
    }

    fn into_records<E>(
        self,
        values: impl Fn(&[&(Value, Key)]) -> Result<Vec<Value>, E>,
    ) -> impl Iterator<Item = Result<Record, E>> {
        let revision = (self.v3_revision() > 0).then(|| Record::Revision(self.v3_revision()));
        let auth_and_leases = self.auth_and_lease_records();
        let mut remaining_keys = KeyRange::all();
        // A position in the sorted directories. Position 0 is the root, which has no record.
        let mut next_directory = 1;
        // An iterator cannot borrow from a snapshot that it owns, so it collects the records in
        // batches: first those of the keys, then those of the directories.
        let batches = core::iter::from_fn(move || {
            let mut keys = self.keyspace.all().range(&remaining_keys);
            let batch = next_chunk(&mut keys, self.backup_batch, |(_, key)| key.value.len());
            if let Some((last, _)) = batch.last() {
                // Continue at the smallest key after `last`, which is `last` plus a zero byte.
                remaining_keys.key = [&**last, &[0]].concat().into();
                let record = |((name, key), value): (&(Value, Key), _)| {
                    Ok(self.key_record(name, key, value))
                };
                return Some(match values(&batch) {
                    Ok(values) => batch.into_iter().zip(values).map(record).collect(),
                    Err(error) => alloc::vec![Err(error)],
                });
            }
            let batch: Vec<_> = self
                .directory_records(next_directory)
                .take(self.backup_batch)
                .map(Ok)
                .collect();
            next_directory += self.backup_batch;
            (!batch.is_empty()).then_some(batch)
        });
        revision
            .into_iter()
            .map(Ok)
            .chain(batches.flatten())
            .chain(auth_and_leases.into_iter().map(Ok))
    }

    /// All keys as v3 sees them, in order. Each has an empty value, and comes with its real one.
    pub fn stored_keys(&self) -> impl Iterator<Item = (KeyValue, &Stored)> {
        let (keys, blank) = (
            self.keyspace.all().range(&KeyRange::all()),
            Value::default(),
        );
        keys.map(move |(name, key)| (key.meta().to_kv(name.clone(), blank.clone()), &key.value))
    }

    /// Like [`stored_keys`](Self::stored_keys), for one key.
    #[must_use]
    pub fn stored_key(&self, name: &Value) -> Option<(KeyValue, &Stored)> {
        let key = self.keyspace.all().get(name)?;
        Some((key.meta().to_kv(name.clone(), Value::default()), &key.value))
    }

    /// The handle through which cold values are read.
    #[must_use]
    pub const fn source(&self) -> &ValueSource {
        &self.keyspace.all().source
    }

    /// The keys of a range in order, each with the length of its value. It reads no value.
    pub fn value_lengths(&self, range: &KeyRange) -> impl Iterator<Item = (&[u8], usize)> {
        let keys = self.keyspace.all().range(range);
        keys.map(|(name, key)| (&**name, key.value.len()))
    }

    /// The IDs of the v3 leases in order, each with the TTL in seconds that it was granted.
    pub fn lease_ttls(&self) -> impl Iterator<Item = (i64, i64)> {
        let leases = self.keyspace.leases.iter();
        leases.map(|(id, lease)| (id, lease.ttl))
    }

    fn key_record(&self, name: &Value, key: &Key, value: Value) -> Record {
        let node = || self.backup_node(name, NodeRef::Key(key));
        // Before cluster format 3, the revision is 0 and a backup has no v3 fields.
        match self.v3_revision() {
            0 => Record::Key {
                node: node(),
                version: key.meta().version.cast_unsigned(),
                value,
            },
            _ => Record::Kv {
                kv: key.meta().to_kv(name.clone(), value),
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
