//! Log entries and their payloads.

use alloc::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::ids::LogId;
use crate::membership::{ClusterFormat, Configuration, Membership};
use crate::protocol::{Command, Operation};
use crate::time::ClusterTime;

/// A log entry. Cloning is cheap, because the log, the WAL writer and messages share the payload.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "arbitrary", derive(arbitrary::Arbitrary))]
pub struct Entry {
    /// The entry's term and index.
    pub id: LogId,
    /// The cluster time at which the leader appended it. Stamps never decrease along the log.
    pub stamp: ClusterTime,
    /// The entry's contents.
    pub payload: Payload,
}

/// The contents of a log entry. Variant numbers are stored on disk and must not change.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "arbitrary", derive(arbitrary::Arbitrary))]
pub enum Payload {
    /// A no-op. It serves as a new leader's first entry, which commits entries of earlier terms
    /// (Raft §5.4.2, §8), lengthens the log so that a member that lost synced entries can finish
    /// its repair, or records cluster time.
    Empty,
    /// A request of a client.
    Command(Arc<Command>),
    /// Removes up to `limit` nodes that were due by `until`, earliest deadline first.
    Expire {
        /// Bounds the work of one entry.
        limit: u32,
        /// At most this entry's stamp, and earlier if the leader is deferring later deadlines.
        until: ClusterTime,
    },
    /// The new set of voters, which takes effect on append (Raft §6).
    Configuration(Arc<Configuration>),
    /// Replaces [`Empty`](Self::Empty) as a leader's first entry if its log has TTL writes of
    /// earlier terms that may be uncommitted. Their clients may get a response only now, and count
    /// the TTL from it, while the deadline was computed from the older stamp. TTLs granted at or
    /// after `since` therefore restart from this entry. If an earlier leader had already
    /// acknowledged them, they merely expire later, which is harmless.
    Renew {
        /// The stamp of the first such TTL write.
        since: ClusterTime,
    },
    /// The complete membership from here on, in force on append. Needs cluster format 2, and the
    /// first such entry activates it.
    Membership(Arc<Membership>),
}

impl Payload {
    /// Whether this is a client's command. Internal entries, such as expiry and membership changes,
    /// are written even to a full disk. See also
    /// [`is_refused_when_full`](Self::is_refused_when_full).
    #[must_use]
    pub(crate) const fn needs_room(&self) -> bool {
        matches!(self, Self::Command(_))
    }

    /// Whether a member with a full disk refuses this entry. It accepts commands that add no data,
    /// such as deletes, and the `Publish` with which a starting member announces its URLs.
    #[must_use]
    pub(crate) fn is_refused_when_full(&self) -> bool {
        let Self::Command(command) = self else {
            return false;
        };
        !command.operation.is_cleanup()
            && !matches!(
                command.operation,
                Operation::Publish(_) | Operation::Capacity(_)
            )
    }

    /// The configuration that this entry puts in force, if any.
    #[must_use]
    pub fn configuration(&self) -> Option<&Configuration> {
        match self {
            Self::Configuration(configuration) => Some(configuration),
            Self::Membership(membership) => Some(membership.configuration()),
            Self::Empty | Self::Command(_) | Self::Expire { .. } | Self::Renew { .. } => None,
        }
    }
}

/// An immutable batch of entries with contiguous indexes and non-decreasing terms.
pub type Entries = Arc<[Entry]>;

impl Entry {
    /// The approximate size in bytes, in memory and on the wire, as counted by the limits in
    /// [`Config`](crate::Config). It is the same on every member.
    #[must_use]
    pub fn weight(&self) -> usize {
        self.payload.entry_weight()
    }
}

impl Payload {
    /// The [`Entry::weight`] of an entry that carries it.
    pub(crate) fn entry_weight(&self) -> usize {
        /// Ids, stamp, lengths and tags.
        const FIXED: usize = 64;
        FIXED + self.weight()
    }

    fn weight(&self) -> usize {
        match self {
            Self::Empty | Self::Expire { .. } | Self::Renew { .. } => 0,
            Self::Command(command) => command.weight(),
            Self::Membership(membership) => membership.weight(),
            Self::Configuration(configuration) => {
                configuration.members().count() * size_of::<u64>()
            }
        }
    }
}

impl Membership {
    pub(crate) fn after(&self, payload: &Payload) -> Option<Arc<Self>> {
        if let Payload::Membership(membership) = payload {
            return Some(membership.clone());
        }
        let configuration = payload.configuration()?;
        let mut next = self.clone();
        next.reconfigure(configuration.clone());
        Some(Arc::new(next))
    }

    /// The log entry that puts this membership in force. Format 1 can only record who votes.
    pub(crate) fn into_payload(self) -> Payload {
        if self.format() < ClusterFormat::V2 {
            return Payload::Configuration(Arc::new(self.configuration().clone()));
        }
        Payload::Membership(Arc::new(self.next_version()))
    }
}
