//! v3 requests. They are stored in the log, so fields never change and variants are only appended.

use alloc::string::String;
use alloc::vec::Vec;

use serde::{Deserialize, Serialize};

use super::response::KeyValue;
use crate::ids::V3Revision;
use crate::protocol::Value;

/// The longest key, in bytes.
pub const KEY_BYTES_MAX: usize = 32 << 10;
/// The longest TTL of a lease, in seconds.
pub const TTL_MAX: i64 = 9_000_000_000;
/// The most levels of transactions, counting the outermost one.
pub const DEPTH_MAX: usize = 32;

/// A request and the user that makes it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "arbitrary", derive(arbitrary::Arbitrary))]
pub struct Call {
    /// The user for permission checks that depend on stored keys. `None` skips those checks.
    pub user: Option<String>,
    /// What to do.
    pub request: Request,
}

impl From<Request> for Call {
    fn from(request: Request) -> Self {
        Self {
            user: None,
            request,
        }
    }
}

/// A v3 request other than a watch.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "arbitrary", derive(arbitrary::Arbitrary))]
#[non_exhaustive]
pub enum Request {
    /// Reads or writes keys.
    Kv(Op),
    /// Makes the revisions below this one unavailable.
    Compact(i64),
    /// Creates a lease.
    Grant {
        /// Its ID. The receiving member replaces 0 with a random positive ID.
        id: i64,
        /// Its TTL in seconds. The receiving member raises it to at least 1.5 election timeouts.
        ttl: i64,
    },
    /// Deletes a lease and its keys.
    Revoke(i64),
    /// Restarts the TTL of a lease. It enters the log as part of a [`Request::Renew`].
    KeepAlive(i64),
    /// Restarts the TTLs of several leases.
    Renew(Vec<i64>),
    /// Reads a lease.
    TimeToLive {
        /// Its ID.
        id: i64,
        /// Whether to list its keys.
        keys: bool,
    },
    /// Lists the lease IDs.
    Leases,
    /// Hashes this member's keys at a revision; 0 is the current one.
    HashKv(i64),
    /// Stores keys with the revisions and versions that they had in another cluster. The store
    /// continues above both that cluster's revision and its own, and is compacted up to there.
    Import {
        /// The revision at which the keys were read.
        revision: V3Revision,
        /// The keys. Their leases must exist.
        kvs: Vec<KeyValue>,
    },
    /// Removes the events through this revision from history, and makes every member erase its
    /// copies of them. It needs cluster format 4.
    #[cfg_attr(feature = "arbitrary", arbitrary(skip))]
    Purge(i64),
    /// Changes the state of a move, or ends it with `None`. If that resumes expiry, every lease
    /// starts again. A cluster without a move refuses it.
    #[cfg_attr(feature = "arbitrary", arbitrary(skip))]
    Move(Option<super::MoveState>),
}

/// An operation on keys, alone or inside a transaction.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "arbitrary", derive(arbitrary::Arbitrary))]
pub enum Op {
    /// Reads keys.
    Range(Range),
    /// Writes a key.
    Put(Put),
    /// Deletes keys.
    Delete(Delete),
    /// Runs one of two lists of operations atomically.
    Txn(Txn),
}

/// The keys in `[key, end)`. An empty `end` means only `key`, and `\0` means no upper bound.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "arbitrary", derive(arbitrary::Arbitrary))]
pub struct KeyRange {
    /// The first key.
    pub key: Value,
    /// etcd's `range_end`.
    pub end: Value,
}

impl KeyRange {
    /// Copies a range in etcd's notation.
    #[must_use]
    pub fn new(key: &[u8], end: &[u8]) -> Self {
        Self {
            key: Value::new(key),
            end: Value::new(end),
        }
    }

    /// Every key.
    #[must_use]
    pub fn all() -> Self {
        Self::new(b"\0", b"\0")
    }

    /// The keys that start with `prefix`.
    #[must_use]
    pub fn of_prefix(prefix: &[u8]) -> Self {
        // The end increments the last byte below 0xff: `ab` ends at `ac`, and `a\xff` at `b`. A key
        // cannot be empty, so the empty prefix starts at `\0`.
        let end = match prefix.iter().rposition(|&byte| byte < 0xff) {
            Some(last) => [&prefix[..last], &[prefix[last] + 1]].concat(),
            None => alloc::vec![0],
        };
        Self::new(prefix.max(b"\0"), &end)
    }

    /// Whether `key` is in the range.
    #[must_use]
    pub fn contains(&self, key: &[u8]) -> bool {
        *self.key <= *key && self.reaches(key)
    }

    /// Whether no key can be in the range.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        !self.reaches(&self.key)
    }

    pub(crate) fn reaches(&self, key: &[u8]) -> bool {
        match &*self.end {
            [] => *key <= *self.key,
            [0] => true,
            end => key < end,
        }
    }

    pub(crate) fn covers(&self, other: &Self) -> bool {
        self.contains(&other.key)
            && (*self.end == [0] || *other.end != [0] && other.end <= self.end)
    }
}

/// Reads keys. Zero disables the limit and each of the revision filters.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "arbitrary", derive(arbitrary::Arbitrary))]
pub struct Range {
    /// The keys to read.
    pub keys: KeyRange,
    /// The most keys to return.
    pub limit: i64,
    /// The revision to read at; 0 or less is the current one.
    pub revision: V3Revision,
    /// The field to sort by. Ties stay in key order.
    pub sort_by: SortBy,
    /// Sorts in descending order.
    pub descending: bool,
    /// Reads this member's state without contacting the leader.
    pub serializable: bool,
    /// Omits the values.
    pub keys_only: bool,
    /// Returns only the count.
    pub count_only: bool,
    /// Omits keys last written before this revision.
    pub min_mod_revision: V3Revision,
    /// Omits keys last written after this revision.
    pub max_mod_revision: V3Revision,
    /// Omits keys created before this revision.
    pub min_create_revision: V3Revision,
    /// Omits keys created after this revision.
    pub max_create_revision: V3Revision,
}

impl From<KeyRange> for Range {
    fn from(keys: KeyRange) -> Self {
        Self {
            keys,
            ..Self::default()
        }
    }
}

/// The field by which a [`Range`] sorts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "arbitrary", derive(arbitrary::Arbitrary))]
pub enum SortBy {
    /// The key.
    #[default]
    Key,
    /// The version.
    Version,
    /// `create_revision`.
    Create,
    /// `mod_revision`.
    Mod,
    /// The value.
    Value,
}

/// Writes a key.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "arbitrary", derive(arbitrary::Arbitrary))]
pub struct Put {
    /// The key.
    pub key: Value,
    /// The new value.
    pub value: Value,
    /// The lease to attach the key to; 0 detaches it.
    pub lease: i64,
    /// Returns the previous state.
    pub prev_kv: bool,
    /// Keeps the value. The key must exist.
    pub ignore_value: bool,
    /// Keeps the lease or the v2 TTL. The key must exist.
    pub ignore_lease: bool,
}

/// Deletes keys.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "arbitrary", derive(arbitrary::Arbitrary))]
pub struct Delete {
    /// The keys to delete.
    pub keys: KeyRange,
    /// Returns the deleted keys.
    pub prev_kv: bool,
}

/// A transaction. All comparisons, also nested ones, see the state before it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Txn {
    /// The conditions.
    pub compare: Vec<Compare>,
    /// Runs if all conditions hold.
    pub success: Vec<Op>,
    /// Runs otherwise.
    pub failure: Vec<Op>,
}

/// A condition that must hold for every key in a range.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "arbitrary", derive(arbitrary::Arbitrary))]
pub struct Compare {
    /// The keys. If none exists, numbers compare as zero and a value comparison fails.
    pub keys: KeyRange,
    /// How the stored field must relate to the operand.
    pub relation: Relation,
    /// The field and the operand.
    pub target: Target,
}

/// A comparison operator.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "arbitrary", derive(arbitrary::Arbitrary))]
pub enum Relation {
    /// `=`.
    #[default]
    Equal,
    /// `>`.
    Greater,
    /// `<`.
    Less,
    /// `!=`.
    NotEqual,
}

/// The field that a [`Compare`] tests, with its operand.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "arbitrary", derive(arbitrary::Arbitrary))]
pub enum Target {
    /// The version.
    Version(i64),
    /// `create_revision`.
    Create(i64),
    /// `mod_revision`.
    Mod(i64),
    /// The value.
    Value(Value),
    /// The lease ID.
    Lease(i64),
}

/// Opens a watch.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "arbitrary", derive(arbitrary::Arbitrary))]
pub struct Watch {
    /// The keys to watch.
    pub keys: KeyRange,
    /// The first revision to deliver; 0 is the one after the current revision.
    pub start_revision: V3Revision,
    /// Omits puts.
    pub no_put: bool,
    /// Omits deletes.
    pub no_delete: bool,
}
