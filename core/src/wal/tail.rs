//! Reconciles the recovered log with the last checkpoint.

use alloc::vec::Vec;
use core::fmt;

use super::error::WalError;
use super::files::Files;
use super::recover::Recovered;
use super::writer::Wal;
use crate::ids::{Index, LogId};
use crate::protocol::Entry;

/// The part of the recovered log that a member starts with, after comparison with its tables.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Tail {
    /// The entry just before `entries`: at or before the last one in the tables.
    pub start: LogId,
    /// The entries, contiguous.
    pub entries: Vec<Entry>,
    /// The index through which the log must be repaired before this member counts toward a quorum.
    pub held: Option<Index>,
    /// Whether the tables supersede the entire recovered log, which must then be reset.
    pub superseded: bool,
}

/// Why log and tables cannot be used together.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LogMismatch {
    /// The entries in `(after, held]` were durable but are unreadable, and there are no peers to
    /// repair them.
    Lost {
        /// The last index that is still available.
        after: Index,
        /// The last index that the log once held.
        held: Index,
    },
    /// The log and the tables come from different copies of the data directory, and the entries
    /// between them are missing.
    Apart {
        /// The last entry in the tables.
        applied: LogId,
    },
}

impl fmt::Display for LogMismatch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Lost { after, held } => {
                write!(
                    f,
                    "entries ({after}, {held}] were on disk and cannot be read"
                )
            }
            Self::Apart { applied } => write!(
                f,
                "the log does not continue from the checkpoint in the tables ({applied}): one \
                 of the two comes from a different copy of the data directory"
            ),
        }
    }
}

impl Recovered {
    /// Returns the log to start with, given tables whose last entry is `applied`. `alone` means
    /// that the member has no peers to repair it.
    ///
    /// # Errors
    /// If the member cannot know what it acknowledged. It must not start then.
    pub fn beside(self, applied: LogId, alone: bool) -> Result<Tail, LogMismatch> {
        // `self.held` is the index that the log reached before corruption. No repair is needed if
        // the tables already cover it.
        let held = self.held.filter(|held| *held > applied.index);
        if let (Some(held), true) = (held, alone) {
            let last = self.entries.last().map_or(self.start, |entry| entry.id);
            let after = last.index.max(applied.index);
            return Err(LogMismatch::Lost { after, held });
        }
        if self.contains(applied) {
            return Ok(Tail {
                start: self.start,
                entries: self.entries,
                held,
                superseded: false,
            });
        }
        // Committed entries can be in the tables without being in the log: after a snapshot, or if
        // they were checkpointed and then corrupted. Everything in the log is then older or was
        // never committed, so it can be discarded. Two cases prove a mismatch instead:
        // - The log starts after the tables end, although it is only trimmed below a checkpoint.
        // - Without peers, every entry in the tables came from this log. If the log is not known to
        //   have reached that index, an unknown amount of it is lost.
        if applied.index < self.start.index || (alone && self.held != Some(applied.index)) {
            return Err(LogMismatch::Apart { applied });
        }
        Ok(Tail {
            start: applied,
            entries: Vec::new(),
            held,
            superseded: true,
        })
    }
}

impl<F: Files> Wal<F> {
    /// Resumes the log, and resets it if `tail` is superseded. Call this before reporting the log's
    /// contents to any peer or client.
    ///
    /// # Errors
    /// `Full` can be retried. All other errors are fatal.
    pub fn resume_with(&mut self, tail: &Tail) -> Result<(), WalError> {
        self.resume()?;
        if tail.superseded {
            self.reset(tail.start)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use alloc::string::ToString;
    use core::ops::RangeInclusive;

    use super::*;
    use crate::ids::{WriteSeq, id};
    use crate::protocol::{HardState, Payload};
    use crate::time::ClusterTime;
    use crate::wal::Damage;

    use Peers::{Absent, Present};

    fn log(indexes: RangeInclusive<u64>) -> Recovered {
        let start = id(2, indexes.start() - 1);
        let entries = indexes.map(|index| Entry {
            id: id(2, index),
            stamp: ClusterTime::default(),
            payload: Payload::Empty,
        });
        Recovered {
            start,
            entries: entries.collect(),
            hard_state: HardState::default(),
            persisted: WriteSeq(9),
            held: None,
            damage: None,
            torn: None,
        }
    }

    fn corrupt_log(indexes: RangeInclusive<u64>, last: u64) -> Recovered {
        let damage = Damage {
            file: "wal.0000000001".to_string(),
            offset: 72,
            held: Index(last),
            what: "a record that was durable is lost",
        };
        let held = (last > *indexes.end()).then_some(Index(last));
        Recovered {
            held,
            damage: Some(damage),
            ..log(indexes)
        }
    }

    #[derive(Clone, Copy, PartialEq)]
    enum Peers {
        Present,
        Absent,
    }

    #[derive(Debug, PartialEq)]
    enum Kept {
        Intact { entries: usize },
        NeedsRepair { entries: usize, through: u64 },
    }

    fn reconcile(log: &Recovered, applied: LogId, peers: Peers) -> Result<Kept, LogMismatch> {
        let tail = log.clone().beside(applied, peers == Absent)?;
        assert_eq!(tail.superseded, tail.start != log.start);
        assert!(tail.start.index <= applied.index);
        let entries = tail.entries.len();
        Ok(match tail.held {
            Some(Index(through)) => Kept::NeedsRepair { entries, through },
            None => Kept::Intact { entries },
        })
    }

    #[test]
    fn a_log_continues_from_its_tables() {
        for peers in [Absent, Present] {
            for applied in 4..=9 {
                let kept = reconcile(&log(5..=9), id(2, applied), peers);
                assert_eq!(kept, Ok(Kept::Intact { entries: 5 }));
            }
        }
    }

    #[test]
    fn a_log_is_dropped_repaired_or_refused_if_it_does_not_match_its_tables() {
        let (intact, corrupt, short) = (log(5..=9), corrupt_log(5..=9, 9), corrupt_log(5..=9, 12));
        let dropped = || Ok(Kept::Intact { entries: 0 });
        let repaired = |entries, through| Ok(Kept::NeedsRepair { entries, through });
        let apart = |applied| Err(LogMismatch::Apart { applied });
        let held = Index(12);
        let lost = |after| Err(LogMismatch::Lost { after, held });
        for (log, applied, peers, expected) in [
            // Tables may be ahead of the log only if there are peers.
            (&intact, id(2, 12), Present, dropped()),
            (&intact, id(2, 12), Absent, apart(id(2, 12))),
            // The log holds uncommitted entries of an earlier leader.
            (&intact, id(3, 7), Present, dropped()),
            // Tables that are older than the log are never used.
            (&intact, id(2, 3), Present, apart(id(2, 3))),
            (&intact, id(2, 3), Absent, apart(id(2, 3))),
            (&corrupt, id(2, 3), Present, apart(id(2, 3))),
            (&corrupt, id(2, 3), Absent, apart(id(2, 3))),
            // Corruption is repaired by peers, or covered by a checkpoint.
            (&short, id(2, 8), Present, repaired(5, 12)),
            (&short, id(2, 11), Present, repaired(0, 12)),
            (&short, id(2, 8), Absent, lost(Index(9))),
            (&short, id(2, 11), Absent, lost(Index(11))),
            (&short, id(2, 12), Present, dropped()),
            (&short, id(2, 12), Absent, dropped()),
            (&short, id(2, 13), Present, dropped()),
            // The tables show that the log has lost more than it reports.
            (&short, id(2, 13), Absent, apart(id(2, 13))),
        ] {
            let kept = reconcile(log, applied, peers);
            assert_eq!(kept, expected, "{applied}, {log:?}");
        }
    }
}
