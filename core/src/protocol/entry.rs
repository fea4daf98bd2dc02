//! Log entries and their payloads.

use alloc::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::ids::LogId;
use crate::membership::{ClusterFormat, Configuration, Membership};
use crate::protocol::{Command, Operation};
use crate::time::ClusterTime;

/// One entry. Cheap to clone: the payload is shared by the log, the disk and every peer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "arbitrary", derive(arbitrary::Arbitrary))]
pub struct Entry {
    /// Where it stands.
    pub id: LogId,
    /// Cluster time when its leader appended it. Never falls along the log.
    pub stamp: ClusterTime,
    /// What it says.
    pub payload: Payload,
}

/// What an entry says. Variants are only ever appended: their numbers are on every disk.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "arbitrary", derive(arbitrary::Arbitrary))]
pub enum Payload {
    /// Nothing but its stamp: a new leader's first entry, which commits what older terms left (Raft
    /// §5.4.2, §8), one that makes the log longer for a damaged member, or one that tells the time.
    Empty,
    /// A request of a client.
    Command(Arc<Command>),
    /// Remove what was due by `until`, oldest deadline first, at most `limit` nodes.
    Expire {
        /// Bounds the work of one entry.
        limit: u32,
        /// Not after this entry's stamp. Before it where the leader holds back what is due later.
        until: ClusterTime,
    },
    /// Who votes from here on: in force on append (Raft §6).
    Configuration(Arc<Configuration>),
    /// As [`Empty`](Self::Empty), where older terms left what gives nodes a time to live: that time
    /// counts from this entry for all that was granted since then. Nobody was told of it before,
    /// unless an older leader committed it, and then a little more does no harm.
    Renew {
        /// The stamp of the first such entry.
        since: ClusterTime,
    },
    /// The complete membership from here on, in force on append. Needs cluster format 2, and the
    /// first such entry activates it.
    Membership(Arc<Membership>),
}

impl Payload {
    /// Whether this is a client's command. The cluster's own entries are written even to a full
    /// disk. See also [`is_refused_when_full`](Self::is_refused_when_full).
    #[must_use]
    pub const fn needs_room(&self) -> bool {
        matches!(self, Self::Command(_))
    }

    /// Whether a full disk refuses this entry. Deletes pass because they free space, and so does
    /// the announcement that a member makes at startup.
    #[must_use]
    pub fn is_refused_when_full(&self) -> bool {
        let Self::Command(command) = self else {
            return false;
        };
        !command.operation.is_cleanup() && !matches!(command.operation, Operation::Publish(_))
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

/// An immutable batch of entries: contiguous indexes, terms that never fall.
pub type Entries = Arc<[Entry]>;

impl Entry {
    /// About how many bytes it takes, in memory and on its way: what the limits of
    /// [`Config`](crate::Config) count. The same on every member.
    #[must_use]
    pub fn weight(&self) -> usize {
        /// Ids, stamp, lengths and tags.
        const FIXED: usize = 64;
        FIXED + self.payload.weight()
    }
}

impl Payload {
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
    /// The membership after an entry, if that entry changes it.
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
