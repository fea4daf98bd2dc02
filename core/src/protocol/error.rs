//! Why a request fails, a watch ends or a peer message is rejected.
//!
//! Fields named `revision` hold the v2 index here, not the v3 revision.

use core::fmt;

use serde::{Deserialize, Serialize};

use super::{Header, Path, Value};
use crate::ids::{NodeId, Term, V2Index};
use crate::membership::MembershipError;

/// A request that the store refused. A refusal such as "key not found" is also a read of the store,
/// so it carries the v2 index at which it was true.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoreError {
    /// Why the request was refused.
    pub reason: Refusal,
    /// The v2 index at the time of the refusal.
    pub revision: V2Index,
}

/// Why the store refused a request. Refusals are stored as responses for retries, so variant
/// numbers must not change.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Refusal {
    /// The node does not exist (v2 code 100). Holds the shortest missing prefix of the path.
    NotFound(Path),
    /// The comparison does not hold (v2 code 101).
    CompareFailed {
        /// The expected and the actual value, if they differ.
        value: Option<(Value, Value)>,
        /// The expected and the actual modified index, if they differ.
        modified: Option<(V2Index, V2Index)>,
    },
    /// The path is a directory, but a key is required (v2 code 102). `None` if etcd gives no cause.
    NotAKey(Option<Path>),
    /// The path is a key, but a directory is required (v2 code 104).
    NotADirectory(Path),
    /// The node already exists (v2 code 105).
    Exists(Path),
    /// The root cannot be changed (v2 code 107).
    RootIsReadOnly,
    /// The directory has children (v2 code 108).
    NotEmpty(Path),
    /// The request's sequence number was already acknowledged or evicted. Its response is gone, and
    /// it will not be executed again.
    Expired,
    /// The path of a new child of this directory would be too long.
    TooLong(Path),
    /// Users or roles changed after the request was authorized. Not stored for retries.
    AuthChanged,
    /// A membership change or leadership transfer was refused. Not stored for retries.
    Membership(MembershipError),
    /// The write would grow the live data beyond the quota. Decided before the write is proposed,
    /// so it is never stored or sent to a peer.
    QuotaExceeded {
        /// The live data in bytes, had the write been accepted.
        needed: u64,
        /// The quota in bytes.
        quota: u64,
    },
    /// A read has failed on this member's disk. It is never stored or sent to a peer.
    Unreadable(
        /// The cause, which names the file.
        alloc::string::String,
    ),
}

impl fmt::Display for StoreError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.reason)
    }
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NotFound(path) => write!(f, "key not found: {path}"),
            Self::CompareFailed { value, modified } => {
                write!(f, "compare failed:")?;
                if let Some((expected, found)) = value {
                    write!(f, " [{expected} != {found}]")?;
                }
                if let Some((expected, found)) = modified {
                    write!(f, " [{expected} != {found}]")?;
                }
                Ok(())
            }
            Self::NotAKey(Some(path)) => write!(f, "not a key: {path}"),
            Self::NotAKey(None) => write!(f, "not a key"),
            Self::NotADirectory(path) => write!(f, "not a directory: {path}"),
            Self::Exists(path) => write!(f, "already exists: {path}"),
            Self::RootIsReadOnly => write!(f, "the root is read-only"),
            Self::NotEmpty(path) => write!(f, "directory not empty: {path}"),
            Self::Expired => write!(f, "the stored response to this request has expired"),
            Self::TooLong(_) => write!(f, "path is too long"),
            Self::Membership(error) => error.fmt(f),
            Self::QuotaExceeded { needed, quota } => write!(
                f,
                "database space exceeded: live data would be {needed} bytes, the quota is {quota}"
            ),
            Self::Unreadable(cause) => write!(f, "cannot read a value: {cause}"),
            Self::AuthChanged => write!(f, "users or roles changed during the request"),
        }
    }
}

impl core::error::Error for StoreError {}

impl MembershipError {
    pub(crate) fn into_request_error(self, header: Header) -> RequestError {
        let error = StoreError {
            reason: Refusal::Membership(self),
            revision: header.revision,
        };
        RequestError::Store { header, error }
    }
}

/// Why a request failed. Except after `Dropped`, the request had no effect.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RequestError {
    /// This member is not the leader and could not forward the request in time. Retry at `leader`,
    /// if known.
    NotLeader {
        /// The leader, as far as this member knows.
        leader: Option<NodeId>,
    },
    /// A limit in `Config` was reached, or leadership is being transferred. Retry later.
    Busy,
    /// This member or a quorum has no disk space. Retry when space has been freed.
    DiskFull,
    /// The request timed out in flight, so it may or may not take effect. It is only safe to retry
    /// if it has a client request ID.
    Dropped,
    /// The member is shutting down.
    Stopping,
    /// The store refused the request, deterministically for this point in the log.
    Store {
        /// The point in the log.
        header: Header,
        /// The reason.
        error: StoreError,
    },
}

impl fmt::Display for RequestError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NotLeader {
                leader: Some(leader),
            } => write!(f, "not the leader; the leader is {leader}"),
            Self::NotLeader { leader: None } => write!(f, "no leader is known"),
            Self::Busy => write!(f, "too busy"),
            Self::DiskFull => write!(f, "the disk is full"),
            Self::Dropped => write!(f, "request timed out; the outcome is unknown"),
            Self::Stopping => write!(f, "shutting down"),
            Self::Store { error, .. } => write!(f, "{error}"),
        }
    }
}

impl core::error::Error for RequestError {}

/// Why a watch ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EndReason {
    /// The next index that the watch needs is no longer in the history.
    Cleared {
        /// The oldest index kept.
        oldest: V2Index,
    },
    /// History could not be read back from disk.
    HistoryLost,
    /// The limit on open watches in `Config` was reached.
    Busy,
    /// The member is shutting down.
    Stopping,
}

/// A protocol violation that a correct peer cannot commit.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PeerFault {
    /// The message's cluster ID or disk ID does not match the bootstrap record.
    WrongIdentity,
    /// Two leaders in one term.
    TwoLeaders {
        /// The term.
        term: Term,
    },
    /// The message is inconsistent, or contradicts entries committed on this member.
    Malformed {
        /// A description of the inconsistency.
        what: &'static str,
    },
    /// The sender is not a cluster member.
    NotAMember,
}

impl fmt::Display for PeerFault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::WrongIdentity => write!(f, "cluster ID or disk ID mismatch"),
            Self::TwoLeaders { term } => write!(f, "a second leader of term {term}"),
            Self::Malformed { what } => write!(f, "{what}"),
            Self::NotAMember => write!(f, "sender is not a cluster member"),
        }
    }
}
