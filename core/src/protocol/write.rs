//! One write to a member's log: entries, term and vote.

use core::fmt;

use serde::{Deserialize, Serialize};

use super::Entries;
use crate::ids::{LogId, NodeId, Term, WriteSeq};

/// A log write. The driver must persist each one atomically and in order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Write {
    /// The sequence number. Successive writes have consecutive numbers.
    pub seq: WriteSeq,
    /// The term and vote after this write. Every WAL record repeats them.
    pub hard_state: HardState,
    /// The entries to append. They overwrite any stored entries from the first one's index on.
    /// Empty in a seal.
    pub entries: Entries,
    /// If set, replace the tables with the received snapshot that ends at this entry, and restart
    /// the log after it. The tables must be replaced first, so that a crash in between leaves a log
    /// that is older than its tables. Such a write has no entries.
    pub install: Option<LogId>,
}

impl fmt::Display for Write {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.seq, self.hard_state)?;
        if let Some(install) = self.install {
            write!(f, " install {install}")?;
        }
        match (self.entries.first(), self.entries.last()) {
            (Some(first), Some(last)) => write!(f, " [{}, {}]", first.id, last.id),
            (None, _) | (_, None) => Ok(()),
        }
    }
}

/// Raft's persistent state other than the log (Raft figure 2).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "arbitrary", derive(arbitrary::Arbitrary))]
pub struct HardState {
    /// The latest term seen.
    pub term: Term,
    /// The candidate that this member voted for in that term.
    pub vote: Option<NodeId>,
}

impl fmt::Display for HardState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.vote {
            Some(vote) => write!(f, "term {} vote n{vote}", self.term),
            None => write!(f, "term {}", self.term),
        }
    }
}
