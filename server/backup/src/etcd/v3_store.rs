//! Loads etcd's v3 store from its database, which holds every uncompacted revision in order. Only
//! the latest one of each key is kept, and the values stay in the file until they are needed.

use std::collections::{BTreeMap, BTreeSet};
use std::error::Error;
use std::io::{self, Read, Seek, SeekFrom};
use std::ops::Bound;

use prost::Message as _;
use quorate_core::store::Value;
use quorate_core::store::backup::INDEX_MAX;
use quorate_proto as pb;

use super::accounts::Accounts;
use super::schema::{self, KeyMeta, Lease, Role, User};
use crate::bolt::read::{Database, Item};

#[derive(Debug, thiserror::Error)]
pub(super) enum LoadError {
    /// Every way to migrate reads a database, so this advice names no particular command.
    #[error(
        "quorate reads the formats of etcd 3.4 to 3.7, not {0:.20}; use a newer quorate, or \
         downgrade etcd first"
    )]
    UnknownVersion(String),
    #[error("{0}")]
    Unreadable(String),
}

impl From<String> for LoadError {
    fn from(problem: String) -> Self {
        Self::Unreadable(problem)
    }
}

/// A database file.
pub trait Storage: Read + Seek + Send {}

impl<T: Read + Seek + Send> Storage for T {}

/// The latest revision of a key.
#[derive(Clone, Debug)]
pub(super) struct Key {
    pub(super) create_revision: i64,
    pub(super) mod_revision: i64,
    pub(super) version: i64,
    pub(super) lease: i64,
    pub(super) value: Location,
}

#[derive(Clone, Debug)]
pub(super) enum Location {
    /// Within an encoded [`pb::KeyValue`] in the file.
    File {
        offset: u64,
        length: usize,
    },
    Memory(Value),
}

/// What `etcdutl snapshot status` reports.
#[derive(Clone, Copy, Debug, Default)]
pub struct Totals {
    /// The CRC-32C of all buckets.
    pub hash: u32,
    /// The entries in all buckets, including old revisions. etcdutl 3.5 counts these as keys.
    pub entries: u64,
    /// The keys that are not deleted, which later releases count.
    pub keys: u64,
    /// The minor part of the storage version, which etcd records from 3.6 on.
    pub minor_version: Option<u8>,
    /// The size of the database.
    pub bytes: u64,
}

pub(super) struct Values(Box<dyn Storage>);

impl Values {
    pub(super) fn read(&mut self, key: &Key) -> Result<Value, String> {
        let (offset, mut bytes) = match &key.value {
            Location::Memory(value) => return Ok(value.clone()),
            Location::File { offset, length } => (*offset, vec![0; *length]),
        };
        let sought = self.0.seek(SeekFrom::Start(offset));
        let read = sought.and_then(|_| self.0.read_exact(&mut bytes));
        read.map_err(|error| format!("cannot read the database at offset {offset}: {error}"))?;
        match pb::KeyValue::decode(bytes::Bytes::from(bytes)) {
            Ok(kv) if kv.mod_revision == key.mod_revision => Ok(Value::new(&kv.value)),
            Ok(_) | Err(_) => Err(format!("the database is corrupt at offset {offset}")),
        }
    }
}

pub(super) struct V3Store {
    pub(super) keys: BTreeMap<Value, Key>,
    pub(super) values: Values,
    pub(super) revision: i64,
    /// The revision of the last compaction, or -1.
    pub(super) compacted: i64,
    /// The granted TTLs by lease ID.
    pub(super) leases: BTreeMap<i64, i64>,
    attached: BTreeSet<(i64, Value)>,
    pub(super) accounts: Accounts,
    /// The active alarms, as type and member.
    pub(super) alarms: BTreeSet<(i32, u64)>,
    /// The last log entry that the database contains.
    pub(super) applied: u64,
    /// The storage version, such as `3.6.0`, which etcd records from 3.6 on.
    storage_version: Option<Vec<u8>>,
    pub(super) minor_version: Option<u8>,
    /// The joined values of the extras. Empty unless quorate wrote the database.
    pub(super) extras: Vec<u8>,
    pub(super) totals: Totals,
}

impl Default for V3Store {
    fn default() -> Self {
        Self {
            keys: BTreeMap::new(),
            values: Values(Box::new(io::empty())),
            revision: 1,
            compacted: -1,
            leases: BTreeMap::new(),
            attached: BTreeSet::new(),
            accounts: Accounts {
                revision: 1,
                ..Accounts::default()
            },
            alarms: BTreeSet::new(),
            applied: 0,
            storage_version: None,
            minor_version: None,
            extras: Vec::new(),
            totals: Totals::default(),
        }
    }
}

impl V3Store {
    pub(super) fn load(file: impl Storage + 'static) -> Result<Self, LoadError> {
        Self::load_through(file, i64::MAX)
    }

    /// Leaves out the changes to keys after the revision `last`.
    pub(super) fn load_through(file: impl Storage + 'static, last: i64) -> Result<Self, LoadError> {
        let (mut database, mut store) = (Database::open(file)?, Self::default());
        let mut totals = Totals {
            bytes: database.size(),
            ..Totals::default()
        };
        let buckets = database.buckets()?;
        // An etcd that was killed during its first start has created no bucket yet.
        if !buckets.is_empty() && !buckets.iter().any(|it| it.0 == schema::KEYS.as_bytes()) {
            let problem = "the database is not etcd's: it has no bucket of keys";
            return Err(LoadError::Unreadable(problem.to_owned()));
        }
        for (name, bucket) in buckets {
            totals.hash = crc32c::crc32c_append(totals.hash, &name);
            let name = name.escape_ascii().to_string();
            database.scan(&bucket, |item| {
                totals.entries += 1;
                totals.hash = crc32c::crc32c_append(totals.hash, item.key);
                totals.hash = crc32c::crc32c_append(totals.hash, item.value);
                store.load_item(&name, &item, last).map_err(|error| {
                    let key = item.key.escape_ascii().to_string();
                    format!("cannot use the entry \"{key:.80}\" of the bucket {name}: {error}")
                })
            })?;
        }
        store.minor_version = match store.storage_version.as_deref() {
            None => None,
            Some([b'3', b'.', minor @ b'4'..=b'7', b'.', ..]) => Some(minor - b'0'),
            Some(other) => return Err(LoadError::UnknownVersion(other.escape_ascii().to_string())),
        };
        // A compaction may have removed the entries of the last revisions, if they were deletions.
        store.revision = store.revision.max(store.compacted);
        if store.revision.cast_unsigned() > INDEX_MAX / 2 {
            return Err(format!("the revision {} is too high", store.revision).into());
        }
        totals.keys = store.keys.len() as u64;
        totals.minor_version = store.minor_version;
        store.totals = totals;
        store.values = Values(Box::new(database.into_file()));
        Ok(store)
    }

    fn load_item(
        &mut self,
        bucket: &str,
        item: &Item<'_>,
        last: i64,
    ) -> Result<(), Box<dyn Error>> {
        let value = item.value;
        match (bucket, item.key) {
            (schema::KEYS, _) => self.load_change(item, last)?,
            (schema::LEASES, _) => {
                let Lease { id, ttl } = Lease::decode(value)?;
                self.leases.insert(id, ttl);
            }
            (schema::USERS, _) => {
                let user = User::decode(value)?;
                self.accounts.users.insert(user.name.clone(), user);
            }
            (schema::ROLES, _) => {
                let role = Role::decode(value)?;
                self.accounts.roles.insert(role.name.clone(), role);
            }
            (schema::AUTH, schema::AUTH_ENABLED) => self.accounts.is_enabled = value != [0],
            (schema::AUTH, schema::AUTH_REVISION) => {
                self.accounts.revision = u64::from_be_bytes(value.try_into()?);
            }
            (schema::ALARMS, alarm) => {
                let pb::AlarmMember { member_id, alarm } = pb::AlarmMember::decode(alarm)?;
                self.alarms.insert((alarm, member_id));
            }
            (schema::META, schema::CONSISTENT_INDEX) => {
                self.applied = u64::from_be_bytes(value.try_into()?);
            }
            (schema::META, schema::COMPACTION_FINISHED | schema::COMPACTION_SCHEDULED) => {
                let (revision, _) = schema::parse_revision(value).ok_or("not a revision")?;
                self.compacted = self.compacted.max(revision);
            }
            (schema::META, schema::STORAGE_VERSION) => self.storage_version = Some(value.to_vec()),
            (schema::EXTRAS, _) => self.extras.extend_from_slice(value),
            _ => {}
        }
        Ok(())
    }

    fn load_change(&mut self, item: &Item<'_>, last: i64) -> Result<(), Box<dyn Error>> {
        let (revision, is_deletion) = schema::parse_revision(item.key).ok_or("not a revision")?;
        if revision > last {
            return Ok(());
        }
        let meta = KeyMeta::decode(item.value)?;
        self.revision = self.revision.max(revision);
        // An entry without a key only raises the revision, as after `--bump-revision`.
        if is_deletion || meta.key.is_empty() {
            self.remove(&meta.key);
            return Ok(());
        }
        if meta.mod_revision != revision
            || !(1..=revision).contains(&meta.create_revision)
            || !(1..=INDEX_MAX.cast_signed()).contains(&meta.version)
        {
            return Err("its revisions contradict each other".into());
        }
        let key = Key {
            create_revision: meta.create_revision,
            mod_revision: revision,
            version: meta.version,
            lease: meta.lease,
            value: Location::File {
                offset: item.offset,
                length: item.value.len(),
            },
        };
        self.insert(meta.key.into(), key);
        Ok(())
    }

    pub(super) fn insert(&mut self, name: Value, key: Key) {
        let lease = key.lease;
        if let Some(old) = self.keys.insert(name.clone(), key) {
            self.attached.remove(&(old.lease, name.clone()));
        }
        if lease != 0 {
            self.attached.insert((lease, name));
        }
    }

    pub(super) fn remove(&mut self, name: &[u8]) {
        if let Some((name, old)) = self.keys.remove_entry(name) {
            self.attached.remove(&(old.lease, name));
        }
    }

    /// The keys in a range, in etcd's notation: an empty `end` means only the key `start`, and an
    /// `end` of one zero byte means all keys from `start` on.
    pub(super) fn range<'a>(
        keys: &'a BTreeMap<Value, Key>,
        start: &'a [u8],
        end: &'a [u8],
    ) -> impl Iterator<Item = (&'a Value, &'a Key)> {
        let tail = keys.range::<[u8], _>((Bound::Included(start), Bound::Unbounded));
        tail.take_while(move |(name, _)| match end {
            [] => ***name == *start,
            [0] => true,
            end => ***name < *end,
        })
    }

    pub(super) fn keys_of(&self, lease: i64) -> impl Iterator<Item = &Value> {
        let tail = self.attached.range((lease, Value::default())..);
        tail.map_while(move |(id, name)| (*id == lease).then_some(name))
    }

    /// The lease of each key whose lease does not exist.
    pub(super) fn missing_leases(&self) -> impl Iterator<Item = i64> {
        let ids = self.attached.iter().map(|(id, _)| *id);
        ids.filter(|id| !self.leases.contains_key(id))
    }

    pub(super) fn is_unused(&self) -> bool {
        self.revision == 1
            && self.keys.is_empty()
            && self.leases.is_empty()
            && self.accounts.is_empty()
    }

    /// Whether etcd 3.7 wrote the log. It refuses some requests that earlier releases accept.
    pub(super) fn is_3_7(&self) -> bool {
        self.minor_version == Some(7)
    }

    pub(super) fn has_alarm(&self, kind: pb::AlarmType) -> bool {
        self.alarms.iter().any(|&(active, _)| active == kind as i32)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::bolt::write::{self, Bucket};

    /// A database with the fields that etcd 3.6 adds.
    fn load(storage_version: &str) -> Result<V3Store, LoadError> {
        let kv = pb::KeyValue {
            key: "a".into(),
            create_revision: 2,
            mod_revision: 5,
            version: 3,
            value: "b".into(),
            lease: 0,
        };
        let meta = vec![
            (b"confState".into(), br#"{"voters":[1]}"#.into()),
            (schema::CONSISTENT_INDEX.into(), 9_u64.to_be_bytes().into()),
            (
                schema::COMPACTION_SCHEDULED.into(),
                schema::revision_key(7, 0),
            ),
            (schema::STORAGE_VERSION.into(), storage_version.into()),
            (b"term".into(), 2_u64.to_be_bytes().into()),
        ];
        let downgrade = (b"downgrade".into(), br#"{"enabled":false}"#.into());
        let buckets = vec![
            Bucket::of("cluster", vec![downgrade]),
            Bucket::of(
                schema::KEYS,
                vec![(schema::revision_key(5, 0), kv.encode_to_vec())],
            ),
            Bucket::of(schema::META, meta),
        ];
        V3Store::load(io::Cursor::new(Vec::from_iter(
            write::pages(buckets).flatten(),
        )))
    }

    #[test]
    fn the_format_of_etcd_3_7_is_read_and_later_ones_are_refused() {
        for (version, is_3_7) in [("3.6.0", false), ("3.7.0", true)] {
            let mut store = load(version).unwrap();
            assert_eq!((store.revision, store.applied), (7, 9));
            assert_eq!(store.values.read(&store.keys[&b"a"[..]]), Ok("b".into()));
            assert_eq!(store.is_3_7(), is_3_7);
        }
        for version in ["3.8.0", "3.70.0", "4.0.0"] {
            let error = load(version).err().unwrap();
            assert!(matches!(error, LoadError::UnknownVersion(it) if it == version));
        }
    }
}
