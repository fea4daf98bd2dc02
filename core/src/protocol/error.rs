//! Why a request fails, a watch ends or a peer message is rejected.

use core::fmt;

use serde::{Deserialize, Serialize};

use super::{Header, Path, Value};
use crate::ids::{NodeId, Revision, Term};
use crate::membership::MembershipError;

/// A refusal, with the store's counter at the moment of refusing: an error is a read, too.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoreError {
    /// What was wrong.
    pub reason: Refusal,
    /// The store's counter then.
    pub revision: Revision,
}

/// What was wrong with a request. Variants are only ever appended: they are in the table of
/// answers.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Refusal {
    /// Nothing is there: the first part of the path that does not exist (v2 code 100).
    NotFound(Path),
    /// The comparison does not hold (v2 code 101).
    CompareFailed {
        /// The value asked for and the one found, if they differ.
        value: Option<(Value, Value)>,
        /// The index asked for and the one found, if they differ.
        modified: Option<(Revision, Revision)>,
    },
    /// A key is needed and a directory is there (v2 code 102). `None` where etcd gives no cause.
    NotAKey(Option<Path>),
    /// A directory is needed and this key is in the way (v2 code 104).
    NotADirectory(Path),
    /// It is there already (v2 code 105).
    Exists(Path),
    /// The root cannot be changed (v2 code 107).
    RootIsReadOnly,
    /// The directory has children (v2 code 108).
    NotEmpty(Path),
    /// A numbered request below what was acknowledged or forgotten: its answer is gone, and it will
    /// not be done again.
    Expired,
    /// A child of this directory would have path is too long.
    TooLong(Path),
    /// Users and roles are no longer those that allowed this. Not kept as an answer.
    AuthChanged,
    /// A membership change or leadership transfer was refused. Not kept as an answer.
    Membership(MembershipError),
    /// The write would grow the live data beyond the quota. Decided before the write is proposed,
    /// so it is never stored or sent to a peer.
    QuotaExceeded {
        /// The live data in bytes, had the write been accepted.
        needed: u64,
        /// The quota in bytes.
        quota: u64,
    },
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
                if let Some((asked, found)) = value {
                    write!(f, " [{asked} != {found}]")?;
                }
                if let Some((asked, found)) = modified {
                    write!(f, " [{asked} != {found}]")?;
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

/// Why a request got no answer from the store. The client acts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RequestError {
    /// Not done: this member does not lead, and had nobody to pass it on to in time. Ask `leader`,
    /// if known.
    NotLeader {
        /// The leader, as far as this member knows.
        leader: Option<NodeId>,
    },
    /// Not done: a limit of `Config` is reached, or the leader is handing over. Try again later.
    Busy,
    /// Not done: this member or a quorum has no disk space. Ends when space is freed.
    DiskFull,
    /// Not known whether it was or will be done: it was on its way when patience ran out. Only a
    /// request with an id of its own can be repeated safely.
    Dropped,
    /// Not done: the member is shutting down.
    Stopping,
    /// Not done, by a deterministic answer of the store at this point of the log.
    Store {
        /// Where in the log.
        header: Header,
        /// Why.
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
    /// The index it needs next is below the history floor.
    Cleared {
        /// The oldest index kept.
        oldest: Revision,
    },
    /// History could not be read back from disk.
    HistoryLost,
    /// As many watches as `Config` allows are open.
    Busy,
    /// The member is shutting down.
    Stopping,
}

/// What an honest peer cannot have done.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PeerFault {
    /// Its message names another birth record, or another disk than the record holds.
    WrongIdentity,
    /// Two leaders in one term.
    TwoLeaders {
        /// The term.
        term: Term,
    },
    /// Its message contradicts itself, or what is committed here.
    Malformed {
        /// How.
        what: &'static str,
    },
    /// It is no member.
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
