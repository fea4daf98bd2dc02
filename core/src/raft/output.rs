//! The actions that Raft requests from the replica.

use alloc::vec::Vec;
use core::fmt;

use crate::ids::{Index, NodeId, RequestId};
use crate::protocol::{PeerFault, Write};
use crate::raft::{Entries, Message};

/// An action that [`Raft`](crate::raft::Raft) requests from its caller.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RaftOutput {
    /// Make this write durable, then call [`Raft::persisted`](crate::raft::Raft::persisted). At
    /// most one is outstanding.
    Persist(Write),
    /// Send a message. It may be lost.
    Send {
        /// The receiving member.
        to: NodeId,
        /// The message.
        message: Message,
    },
    /// Apply these committed entries. Every entry after the `applied` position at startup is
    /// delivered once, in order.
    Commit(Entries),
    /// A linearizable read may be served once the store has applied `index`.
    ReadReady {
        /// The read's ID.
        request: RequestId,
        /// The highest index that any member may have committed when its read round began.
        index: Index,
    },
    /// A read failed because this member lost leadership. It can be retried.
    ReadLost {
        /// The read's ID.
        request: RequestId,
    },
    /// A peer refused these forwarded writes, so they can be forwarded again.
    Refused {
        /// The tickets of the refused [`Forwarded`](crate::raft::Forwarded) writes.
        tickets: Vec<u64>,
    },
    /// This member lost leadership, so its uncommitted proposals may or may not take effect. All
    /// entries committed until then have already been delivered.
    LostLeadership,
    /// A peer needs entries that were trimmed from the log. Emitted once per snapshot attempt.
    NeedsSnapshot {
        /// The peer.
        to: NodeId,
    },
    /// A peer violated the protocol.
    Fault {
        /// The peer.
        peer: NodeId,
        /// The violation.
        fault: PeerFault,
    },
}

/// Omits the ID of the member that emitted the output.
impl fmt::Display for RaftOutput {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Persist(write) => write!(f, "persist {write}"),
            Self::Send { to, message } => write!(f, "send n{to}@{} {}", message.term, message.body),
            Self::Commit(entries) => match (entries.first(), entries.last()) {
                (Some(first), Some(last)) => write!(f, "commit [{}, {}]", first.id, last.id),
                (None, _) | (_, None) => write!(f, "commit nothing"),
            },
            Self::ReadReady { request, index } => write!(f, "{request} may read at {index}"),
            Self::ReadLost { request } => write!(f, "{request} is lost"),
            Self::Refused { tickets } => write!(f, "{} refused", tickets.len()),
            Self::LostLeadership => write!(f, "lost leadership"),
            Self::NeedsSnapshot { to } => write!(f, "n{to} needs a snapshot"),
            Self::Fault { peer, fault } => write!(f, "fault of n{peer}: {fault}"),
        }
    }
}
