//! The part of a member's status that the driver publishes whenever it changes.

use quorate_core::{Index, NodeId, Replica, Term};

/// The result of [`Node::progress`](crate::Node::progress).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Progress {
    /// The leader, if this member knows one.
    pub leader: Option<NodeId>,
    /// The current term.
    pub term: Term,
    /// The last entry that this member knows to be committed.
    pub committed: Index,
    /// The last entry that it has applied.
    pub applied: Index,
    /// Whether writes are refused because too many voters have full disks.
    pub is_quorum_full: bool,
}

impl Progress {
    pub(crate) fn of(replica: &Replica) -> Self {
        let raft = replica.raft();
        Self {
            leader: raft.leader(),
            term: raft.hard_state().term,
            committed: raft.committed(),
            applied: replica.store().applied().index,
            is_quorum_full: replica.is_quorum_full(),
        }
    }
}
