//! What a member writes to its log in one step.

use core::fmt;

use serde::{Deserialize, Serialize};

use super::Entries;
use crate::ids::{LogId, NodeId, Term, WriteSeq};

/// What must reach the disk in one piece and in order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Write {
    /// Its name. Dense.
    pub seq: WriteSeq,
    /// Term and vote as they stand after this write: every batch header repeats them.
    pub hard_state: HardState,
    /// Entries to append. If the first one's index is not after the last on disk, what is there
    /// from that index on is overwritten. Empty in a write that only seals the one before it.
    pub entries: Entries,
    /// The received snapshot of the store as of this entry takes the place of the tables, and the
    /// log begins anew after it: the tables first, so that a crash between the two
    /// leaves a log that is older than its tables. Such a write has no entries.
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

/// What Raft must not forget besides the log (Raft figure 2).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "arbitrary", derive(arbitrary::Arbitrary))]
pub struct HardState {
    /// The latest term seen.
    pub term: Term,
    /// Who got this member's vote in it.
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
