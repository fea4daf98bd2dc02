//! v3 responses and errors. Those kept for retries are stored, so variants are only appended.

use alloc::vec::Vec;
use core::fmt;

use serde::{Deserialize, Serialize};

use crate::ids::V3Revision;
use crate::protocol::Value;

/// A key at one revision.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "arbitrary", derive(arbitrary::Arbitrary))]
pub struct KeyValue {
    /// The key.
    pub key: Value,
    /// Its value.
    pub value: Value,
    /// The revision that created it.
    pub create_revision: V3Revision,
    /// The revision that last wrote it.
    pub mod_revision: V3Revision,
    /// The number of writes since its creation, from 1.
    pub version: i64,
    /// Its lease, or 0.
    pub lease: i64,
}

/// The result of a successful [`Request`](super::Request).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Reply {
    /// For `Kv`.
    Kv(OpResult),
    /// For `Compact`, `Revoke` and `Import`.
    Done,
    /// For `Grant` and `KeepAlive`.
    Lease {
        /// The lease ID.
        id: i64,
        /// The granted seconds; 0 after a keepalive for an unknown lease.
        ttl: i64,
    },
    /// For `Renew`: the TTL of each lease, or 0 if it is unknown.
    Renewed(Vec<Result<i64, Error>>),
    /// For `TimeToLive`.
    TimeToLive {
        /// The remaining seconds, rounded down; -1 for an unknown lease.
        ttl: i64,
        /// The granted seconds.
        granted: i64,
        /// The attached keys in order, if requested.
        keys: Vec<Value>,
    },
    /// For `Leases`, starting with the lease that expires first.
    Leases(Vec<i64>),
    /// For `HashKv`.
    Hash {
        /// Equal on all members for one revision.
        hash: u32,
        /// The revision of the last compaction, or -1.
        compact_revision: V3Revision,
    },
}

/// The result of an [`Op`](super::Op).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum OpResult {
    /// The keys that were read.
    Range {
        /// The store's revision at this operation.
        revision: V3Revision,
        /// The keys after filtering, sorting and limiting.
        kvs: Vec<KeyValue>,
        /// Whether the limit cut off any key.
        more: bool,
        /// The number of keys in the range, regardless of filters and limit.
        count: i64,
    },
    /// A key was written.
    Put {
        /// The store's revision after this operation.
        revision: V3Revision,
        /// The previous state, if requested.
        prev_kv: Option<KeyValue>,
    },
    /// Keys were deleted.
    Delete {
        /// The store's revision after this operation.
        revision: V3Revision,
        /// Their number.
        deleted: i64,
        /// Their last states, if requested.
        prev_kvs: Vec<KeyValue>,
    },
    /// One branch of a transaction ran.
    Txn {
        /// Whether all comparisons held.
        succeeded: bool,
        /// One result per operation of that branch.
        results: Vec<Self>,
    },
}

/// Why a request failed. Except after [`Error::ResultLost`], nothing was changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Error {
    /// A key is empty.
    EmptyKey,
    /// A key is longer than [`KEY_BYTES_MAX`](super::KEY_BYTES_MAX).
    KeyTooLong,
    /// `ignore_value` or `ignore_lease` names a missing key.
    KeyNotFound,
    /// `ignore_value` came with a value.
    ValueProvided,
    /// `ignore_lease` came with a lease.
    LeaseProvided,
    /// A transaction is too large or nested too deeply.
    TooManyOps,
    /// A transaction writes a key twice.
    DuplicateKey,
    /// The lease does not exist.
    LeaseNotFound,
    /// The lease ID is in use.
    LeaseExists,
    /// The TTL is above [`TTL_MAX`](super::TTL_MAX).
    TtlTooLarge,
    /// The revision is no longer available.
    Compacted,
    /// The revision has not been reached.
    FutureRevision,
    /// The user lacks a permission.
    PermissionDenied,
    /// Cluster format 3 is not active.
    NotCapable,
    /// An imported key has impossible revisions or an impossible version.
    InvalidImport,
    /// The write was applied, but this member cannot return the keys that it read.
    ResultLost,
    /// The ranges of a read-only transaction return far more than the whole store.
    ResponseTooLarge,
    /// Applying a transaction would hold up all other writes for too long.
    TooCostly,
    /// A value cannot be read from this member's disk.
    Unreadable,
    /// A read would load more values from disk than fit in memory.
    TooManyValues,
}

impl Error {
    /// The gRPC status code, such as 3 for `INVALID_ARGUMENT`.
    #[must_use]
    pub const fn code(self) -> i32 {
        self.status().0
    }

    const fn status(self) -> (i32, &'static str) {
        match self {
            Self::EmptyKey => (3, "key is not provided"),
            Self::KeyTooLong => (3, "key is longer than 32768 bytes"),
            Self::KeyNotFound => (3, "key not found"),
            Self::ValueProvided => (3, "value is provided"),
            Self::LeaseProvided => (3, "lease is provided"),
            Self::TooManyOps => (3, "too many operations in txn request"),
            Self::DuplicateKey => (3, "duplicate key given in txn request"),
            Self::LeaseNotFound => (5, "requested lease not found"),
            Self::LeaseExists => (9, "lease already exists"),
            Self::TtlTooLarge => (11, "too large lease TTL"),
            Self::Compacted => (11, "mvcc: required revision has been compacted"),
            Self::FutureRevision => (11, "mvcc: required revision is a future revision"),
            Self::PermissionDenied => (7, "permission denied"),
            Self::NotCapable => (14, "not capable"),
            Self::InvalidImport => (3, "imported revision or version is out of range"),
            Self::ResultLost => (14, "request timed out"),
            Self::ResponseTooLarge => (8, "txn response is too large; remove overlapping ranges"),
            Self::Unreadable => (14, "cannot read a value from disk; use another member"),
            Self::TooManyValues => (8, "the values do not fit in memory; set a limit"),
            Self::TooCostly => (
                3,
                "txn is too costly; compare fewer keys, or move its ranges after its writes",
            ),
        }
    }
}

/// The exact text that etcd clients match.
impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "etcdserver: {}", self.status().1)
    }
}

impl core::error::Error for Error {}
