//! Bounded model checking of a three-member cluster, which reports a shortest failing sequence.
//!
//! It runs the production replica and codec against the usual [checkers](crate::check). A pass
//! holds only within these bounds:
//!
//! * **Network.** A message may arrive at any time, any number of times or never, even across
//!   restarts. A forwarded proposal arrives at most once, because each copy extends the log. Unless
//!   [`Budget::late`] is set, a message is discarded once delivery would have no effect or the
//!   receiver has persisted a later term.
//! * **Disk.** A write is durable immediately or, within a budget, at any later time. A crash may
//!   lose the write in flight but never tears it.
//! * **Time.** A member's clock advances only by two budgeted events: a full election timeout, or
//!   the minimum timeout, after which a follower accepts vote requests.
//! * **Clients.** Operations are issued once each, in order and possibly overlapping, at any member
//!   that knows a leader.
//! * **Snapshots.** Within a budget, a member's applied state is installed atomically on a member
//!   that is behind it.
//! * **Not covered:** heartbeats, checkpoints, membership changes, leadership transfers, TTLs and
//!   watches.
//!
//! Untouched members are symmetric, so only the first is explored. States are deduplicated by the
//! fingerprints of the members and the checkers.

mod cluster;
mod fingerprint;
mod interned;
mod member;
mod operations;
mod search;
mod state;

use std::fmt;

use quorate_core::LogId;

pub use operations::Operations;

use crate::check::Violation;

/// How many members there are.
pub const MEMBERS: usize = 3;

/// How much may happen in a search.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Budget {
    /// Election timeouts that pass, at all members together.
    pub elections: u8,
    /// Times that a follower has not heard from its leader for long enough to hear out another
    /// candidate, and does not campaign.
    pub lapses: u8,
    /// Crashes.
    pub crashes: u8,
    /// Writes that are not durable at once.
    pub slow: u8,
    /// Snapshots that arrive.
    pub snapshots: u8,
    /// No message is ever forgotten, whatever came of it: a far larger search.
    pub late: bool,
    /// What clients ask.
    pub operations: Operations,
    /// Entries in one append and in one write.
    pub batch: usize,
    /// States after which the search is given up. Each costs somewhat less than a kilobyte.
    pub states: usize,
}

/// What came of a search.
#[derive(Debug)]
pub struct Report {
    /// States that differ.
    pub states: usize,
    /// Ways from one of them to another, or to the same again.
    pub transitions: u64,
    /// Events on the longest of the shortest ways.
    pub depth: usize,
    /// Members that differ, each taken by itself.
    pub members: usize,
    /// Messages that differ.
    pub messages: usize,
    /// Pasts that differ, as far as the checks remember.
    pub pasts: usize,
    /// Whether there is nothing else that could happen.
    pub complete: bool,
    /// Operations that were answered, somewhere.
    pub answered: u32,
    /// The latest entry that was committed, somewhere.
    pub committed: LogId,
    /// What does not hold, at the end of a shortest way.
    pub failure: Option<Failure>,
}

/// A way to what must not be.
#[derive(Debug)]
pub struct Failure {
    /// What does not hold.
    pub violation: Violation,
    /// Events on the way there.
    pub steps: usize,
    /// What happens, and what members make of it.
    pub lines: Vec<String>,
}

/// Searches everything within `budget`, or up to the first thing that does not hold.
#[must_use]
pub fn search(budget: Budget) -> Report {
    search::Search::new(budget).run()
}

impl fmt::Display for Budget {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{MEMBERS} members, {} elections, {} lapses, {} crashes, {} slow writes, {} snapshots, \
             operations \"{}\", batches of {}{}",
            self.elections,
            self.lapses,
            self.crashes,
            self.slow,
            self.snapshots,
            self.operations,
            self.batch,
            if self.late { ", late messages" } else { "" },
        )
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{} states, {} transitions, depth {}; {} member states, {} messages, {} histories; {} \
             operations completed, committed through {}",
            self.states,
            self.transitions,
            self.depth,
            self.members,
            self.messages,
            self.pasts,
            self.answered,
            self.committed,
        )
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for line in &self.lines {
            writeln!(f, "{line}")?;
        }
        write!(f, "after {} steps: {}", self.steps, self.violation)
    }
}
