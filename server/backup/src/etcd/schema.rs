//! The buckets, keys and messages in etcd's v3 database, which are the same from 3.4 to 3.7.

use prost::Message;
use quorate_proto as pb;

pub(super) const ALARMS: &str = "alarm";
pub(super) const AUTH: &str = "auth";
pub(super) const ROLES: &str = "authRoles";
pub(super) const USERS: &str = "authUsers";
pub(super) const KEYS: &str = "key";
pub(super) const LEASES: &str = "lease";
pub(super) const META: &str = "meta";
/// Holds what only quorate has. etcd ignores it.
pub(super) const EXTRAS: &str = "quorate";

pub(super) const AUTH_ENABLED: &[u8] = b"authEnabled";
pub(super) const AUTH_REVISION: &[u8] = b"authRevision";

pub(super) const CONSISTENT_INDEX: &[u8] = b"consistent_index";
pub(super) const COMPACTION_FINISHED: &[u8] = b"finishedCompactRev";
pub(super) const COMPACTION_SCHEDULED: &[u8] = b"scheduledCompactRev";
/// Present from etcd 3.6 on.
pub(super) const STORAGE_VERSION: &[u8] = b"storageVersion";

pub(super) const REVISION_BYTES: usize = 17;
pub(super) const TOMBSTONE: u8 = b't';

pub(super) fn revision_key(revision: i64, position: u64) -> Vec<u8> {
    [&revision.to_be_bytes()[..], b"_", &position.to_be_bytes()].concat()
}

/// The revision in a [`revision_key`], and whether it marks a deletion.
pub(super) fn parse_revision(key: &[u8]) -> Option<(i64, bool)> {
    let revision = i64::from_be_bytes(*key.first_chunk()?);
    match key.get(REVISION_BYTES..)? {
        [] => Some((revision, false)),
        [TOMBSTONE] => Some((revision, true)),
        _ => None,
    }
}

/// A [`pb::KeyValue`] without its value.
#[derive(Message)]
pub(super) struct KeyMeta {
    #[prost(bytes, tag = 1)]
    pub(super) key: Vec<u8>,
    #[prost(int64, tag = 2)]
    pub(super) create_revision: i64,
    #[prost(int64, tag = 3)]
    pub(super) mod_revision: i64,
    #[prost(int64, tag = 4)]
    pub(super) version: i64,
    #[prost(int64, tag = 6)]
    pub(super) lease: i64,
}

/// The first byte of the field that [`KeyMeta`] omits: number 5, length-delimited.
pub(super) const VALUE_FIELD: u8 = 5 << 3 | 2;

/// A lease. Field 3, the remaining TTL, is omitted: without lease checkpoints, etcd would keep
/// renewing a lease to that shorter time.
#[derive(Message)]
pub(super) struct Lease {
    #[prost(int64, tag = 1)]
    pub(super) id: i64,
    #[prost(int64, tag = 2)]
    pub(super) ttl: i64,
}

#[derive(Message)]
pub(super) struct User {
    #[prost(string, tag = 1)]
    pub(super) name: String,
    /// A bcrypt hash.
    #[prost(string, tag = 2)]
    pub(super) password: String,
    /// Sorted, because etcd searches them by bisection.
    #[prost(string, repeated, tag = 3)]
    pub(super) roles: Vec<String>,
    #[prost(message, optional, tag = 4)]
    pub(super) options: Option<pb::UserAddOptions>,
}

impl User {
    pub(super) fn has_no_password(&self) -> bool {
        self.options.is_some_and(|options| options.no_password)
    }
}

#[derive(Message)]
pub(super) struct Role {
    #[prost(string, tag = 1)]
    pub(super) name: String,
    /// Sorted by key.
    #[prost(message, repeated, tag = 2)]
    pub(super) permissions: Vec<pb::Permission>,
}
