//! Peer messages beyond Raft's own: forwarded membership requests, notices of removal, leader
//! priorities, reminders that reveal a start on old data, and the leader's synced index.

use core::fmt;

use serde::{Deserialize, Serialize};

use super::{MembershipChange, MembershipError};
use crate::ids::{Index, LogId, Term};

/// A message about membership. The term of its envelope never changes the receiver's. Variants are
/// only ever appended.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "arbitrary", derive(arbitrary::Arbitrary))]
pub enum MembershipMessage {
    /// Forwards a request to the leader. A success has no reply, because the sender sees the
    /// resulting log entry.
    Request {
        /// Identifies the request across retries.
        token: u64,
        /// The membership version that the sender had applied before the first attempt.
        since: u64,
        /// The requested change.
        change: MembershipChange,
    },
    /// The leader refuses a request.
    Refused {
        /// The request.
        token: u64,
        /// The reason.
        error: MembershipError,
    },
    /// Asks whether the sender was removed. Always carries term 1.
    Query,
    /// The receiver's removal is committed. Always carries term 1.
    Removed,
    /// Tells the receiver what it once had on disk, so that it can detect that it was started on an
    /// older copy of its data directory. Always carries term 1.
    // Skipped so that the saved fuzz corpora keep their meaning.
    #[cfg_attr(feature = "arbitrary", arbitrary(skip))]
    Reminder(Reminder),
    /// The leader has synced its log, so a follower that forms a majority with it may commit what
    /// it has synced too. Followers also remember it for a [`Reminder`]. Needs cluster format 5.
    #[cfg_attr(feature = "arbitrary", arbitrary(skip))]
    Synced {
        /// The last durable index.
        through: Index,
    },
    /// A follower's priority to lead.
    #[cfg_attr(feature = "arbitrary", arbitrary(skip))]
    Priority {
        /// Zero while the follower is unhealthy.
        priority: u16,
    },
    /// A follower has lost a value, and asks for a snapshot. Needs cluster format 6.
    #[cfg_attr(feature = "arbitrary", arbitrary(skip))]
    NeedsSnapshot {
        /// The last entry that it has applied, which the snapshot must include.
        applied: Index,
    },
}

/// What one member remembers of another's disk, so that the other can detect a rollback.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reminder {
    /// The highest term that the receiver had synced.
    pub term: Term,
    /// The last committed entry that the receiver reported to the sender as synced.
    pub acknowledged: LogId,
    /// The sender's last committed entry, which the receiver must fetch before it votes again.
    pub committed: LogId,
}

impl fmt::Display for MembershipMessage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Request { token, change, .. } => write!(f, "change {token:x}: {change:x?}"),
            Self::Refused { token, error } => write!(f, "change {token:x} refused: {error}"),
            Self::Query => f.write_str("removed?"),
            Self::Removed => f.write_str("removed"),
            Self::Reminder(it) => write!(f, "you had term {} and {}", it.term, it.acknowledged),
            Self::Synced { through } => write!(f, "synced {through}"),
            Self::Priority { priority } => write!(f, "priority {priority}"),
            Self::NeedsSnapshot { applied } => write!(f, "needs a snapshot through {applied}"),
        }
    }
}
