//! The position in the log to which a response belongs.

use crate::ids::{Index, LogId, NodeId, Revision, Term};
use crate::time::ClusterTime;

/// The point of the log an answer belongs to, and who gave it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Header {
    /// The member that answered.
    pub member: NodeId,
    /// Its term.
    pub term: Term,
    /// The last entry applied when the answer was made; of a write: the write's own entry.
    pub applied: LogId,
    /// The store's counter; of a write: after it.
    pub revision: Revision,
    /// Cluster time as this member estimates it now: what remains of a TTL is counted from here.
    pub now: ClusterTime,
}

impl Header {
    /// The index applied.
    #[must_use]
    pub const fn index(&self) -> Index {
        self.applied.index
    }
}
