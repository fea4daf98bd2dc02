//! The position in the log to which a response belongs.

use crate::ids::{Index, LogId, NodeId, Term, V2Index};
use crate::time::ClusterTime;

/// The point in the log that a response reflects, and the member that produced it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Header {
    /// The responding member.
    pub member: NodeId,
    /// Its term.
    pub term: Term,
    /// The last applied entry. For a write, this is the write's own entry.
    pub applied: LogId,
    /// The v2 index. For a write, this is the index once the write is applied.
    pub revision: V2Index,
    /// This member's estimate of the current cluster time, from which remaining TTLs are computed.
    pub now: ClusterTime,
}

impl Header {
    /// The log index of the last applied entry.
    #[must_use]
    pub const fn index(&self) -> Index {
        self.applied.index
    }
}
