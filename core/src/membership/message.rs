//! Messages that forward membership requests and announce removals.

use core::fmt;

use serde::{Deserialize, Serialize};

use super::{MembershipChange, MembershipError};

/// A message about membership, sent only to peers that support cluster format 2. None of them
/// changes the receiver's term. Variants are only ever appended.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "arbitrary", derive(arbitrary::Arbitrary))]
#[non_exhaustive]
pub enum MembershipMessage {
    /// Forwards a request to the leader. Success shows in the log, so it has no reply.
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
}

impl fmt::Display for MembershipMessage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Request { token, change, .. } => write!(f, "change {token:x}: {change:x?}"),
            Self::Refused { token, error } => write!(f, "change {token:x} refused: {error}"),
            Self::Query => f.write_str("removed?"),
            Self::Removed => f.write_str("removed"),
        }
    }
}
