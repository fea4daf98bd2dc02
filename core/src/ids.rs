//! Distinct types for IDs, terms and indexes, so that they cannot be mixed up.

use core::fmt;

use serde::{Deserialize, Serialize};

macro_rules! number {
    ($(#[$doc:meta])* $name:ident, $format:literal) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
        #[derive(Serialize, Deserialize)]
        #[cfg_attr(feature = "arbitrary", derive(arbitrary::Arbitrary))]
        pub struct $name(pub u64);

        impl $name {
            /// Zero, which precedes the first real value.
            pub const ZERO: Self = Self(0);

            /// Returns the next value.
            #[must_use]
            pub const fn next(self) -> Self {
                Self(self.0 + 1)
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, $format, self.0)
            }
        }
    };
}

number! {
    /// A member ID. It is derived from the bootstrap record, or chosen at random when a member is
    /// added; operators never choose it. Displayed in lower-case hexadecimal.
    NodeId, "{:x}"
}
number! {
    /// A Raft term (Raft §5.1). Zero precedes the first election.
    Term, "{}"
}
number! {
    /// A log index, starting at 1. Zero precedes the first entry. Index ranges are written
    /// `(after, through]`.
    Index, "{}"
}
number! {
    /// The sequence number of a [`Write`](crate::Write). Numbers are consecutive from 1, and one
    /// `Persisted` input covers all earlier writes.
    WriteSeq, "w{}"
}
number! {
    /// The v2 index. It grows by one for each v2 event, and for each key that v3 changes. The first
    /// change is 1. [`V3Revision`] is a separate counter.
    V2Index, "{}"
}
number! {
    /// Matches a reply to its request within one process. It is distinct from the client's own
    /// request ID, which is part of the [`Command`](crate::store::Command).
    RequestId, "r{}"
}
number! {
    /// A watch ID, never reused within a process.
    WatchId, "h{}"
}
number! {
    /// A lease ID. IDs from [`LeaseId::PRIVATE`] upward each belong to a single v2 node with a TTL.
    LeaseId, "{:x}"
}

/// The v3 revision. It grows by one for each write that changes keys, however many, and is 1 in an
/// empty store. It is signed, as in etcd's API, where 0 or less selects the current revision.
pub type V3Revision = i64;

impl V2Index {
    /// Returns this index advanced by `by`.
    #[must_use]
    pub const fn plus(self, by: u64) -> Self {
        Self(self.0 + by)
    }
}

impl LeaseId {
    /// The first ID of the range reserved for the TTLs of v2 nodes. Clients never use these IDs.
    pub const PRIVATE: Self = Self(1 << 63);
}

/// Identifies a log entry by term and index. Two logs that contain the same ID are identical up to
/// that entry (Raft §5.3).
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
#[cfg_attr(feature = "arbitrary", derive(arbitrary::Arbitrary))]
pub struct LogId {
    /// The term in which the entry was proposed. This field comes first so that the derived order
    /// is Raft's "up to date" comparison (Raft §5.4.1).
    pub term: Term,
    /// The entry's index.
    pub index: Index,
}

impl LogId {
    /// The position before the first entry.
    pub const ZERO: Self = Self {
        term: Term::ZERO,
        index: Index::ZERO,
    };
}

impl fmt::Display for LogId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}@{}", self.index, self.term)
    }
}

/// Identifies a change to the store by the v2 index of its command and its number within that
/// command.
///
/// A command's v2 events come first, so `revision + sub` is their v2 index. They are followed by
/// the records of keys removed along with a directory, which are not v2 events.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
#[cfg_attr(feature = "arbitrary", derive(arbitrary::Arbitrary))]
pub struct ChangeId {
    /// The v2 index of the command.
    pub revision: V2Index,
    /// The number within the command, from 0.
    pub sub: u32,
}

impl ChangeId {
    /// The position before the first change.
    pub const ZERO: Self = Self::first_of(V2Index::ZERO);

    /// The first change of the command at `revision`.
    pub(crate) const fn first_of(revision: V2Index) -> Self {
        Self { revision, sub: 0 }
    }

    /// The v2 index of a v2-visible change.
    #[must_use]
    pub const fn index(self) -> V2Index {
        V2Index(self.revision.0 + self.sub as u64)
    }
}

impl fmt::Display for ChangeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.revision, self.sub)
    }
}

/// Identifies a data directory, and is chosen at random when the directory is initialized. A member
/// with a wiped disk therefore counts as a different member, regardless of its flags.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
#[cfg_attr(feature = "arbitrary", derive(arbitrary::Arbitrary))]
pub struct DiskId(pub u128);

impl fmt::Display for DiskId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", self.0)
    }
}

/// Shorthand for unit tests.
#[cfg(test)]
pub(crate) const fn id(term: u64, index: u64) -> LogId {
    LogId {
        term: Term(term),
        index: Index(index),
    }
}
