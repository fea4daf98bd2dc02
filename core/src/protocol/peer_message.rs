//! The envelope of everything that one replica sends to another.

use super::{Entry, Message, MessageBody};

/// A message between two replicas. Each variant has its own frame tag in [`codec`](crate::codec).
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "arbitrary", derive(arbitrary::Arbitrary))]
#[non_exhaustive]
pub enum PeerMessage {
    /// Elections, replication, forwarded requests and membership.
    Raft(Message),
}

impl PeerMessage {
    /// Whether the transport should send this ahead of queued bulk messages.
    #[must_use]
    pub const fn is_control(&self) -> bool {
        match self {
            Self::Raft(message) => message.body.is_control(),
        }
    }

    /// Whether this forwards clients' writes, which must not delay replication.
    #[must_use]
    pub const fn is_forwarded_write(&self) -> bool {
        match self {
            Self::Raft(message) => matches!(message.body, MessageBody::Propose { .. }),
        }
    }

    /// The approximate size in bytes of the part that varies between messages.
    #[must_use]
    pub fn payload_bytes(&self) -> usize {
        let Self::Raft(Message { body, .. }) = self;
        if let MessageBody::Append { entries, .. } = body {
            entries.iter().map(Entry::weight).sum()
        } else if let MessageBody::Propose { requests } = body {
            requests.iter().map(|it| it.command.weight()).sum()
        } else if let MessageBody::ProposeRefused { tickets } = body {
            size_of::<u64>() * tickets.len()
        } else {
            0
        }
    }
}

impl From<Message> for PeerMessage {
    fn from(message: Message) -> Self {
        Self::Raft(message)
    }
}
