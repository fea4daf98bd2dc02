//! Bounded model checking of a three-member cluster, which reports a shortest failing sequence.
//!
//! It runs the production replica and codec against the usual [checkers](crate::check). A pass
//! holds only within these bounds:
//!
//! * **Network.** A message may arrive at any time, any number of times or never, even across
//!   restarts. A forwarded proposal arrives at most once, because each copy extends the log, and so
//!   does a request that starts a read round under [`Bounds`]. Unless [`Budget::late`] is set, a
//!   message is discarded once delivery would have no effect or the receiver has persisted a later
//!   term.
//! * **Disk.** A write is durable immediately or, within a budget, at any later time. A crash may
//!   lose the write in flight but never tears it.
//! * **Time.** A member's clock advances only by three budgeted events: a full election timeout,
//!   the minimum timeout, after which a follower accepts vote requests, and a leader's heartbeat,
//!   which takes half of that.
//! * **Clients.** Operations are issued once each, in order and possibly overlapping, at any member
//!   that knows a leader.
//! * **Snapshots.** Within a budget, a member's applied state is installed atomically on a member
//!   that is behind it.
//! * **Not covered:** checkpoints, adding members, requested transfers, TTLs and watches.
//!
//! A plain [`Budget`] starts with empty disks in format 1. Untouched members are symmetric then, so
//! only the first is explored. With any other [`Bounds`], or a membership change, the search starts
//! from an idle cluster in the latest format and with production's policy, which the first member
//! leads. That has many times the states.
//!
//! States are deduplicated by the fingerprints of the members and the checkers.

mod cluster;
mod fingerprint;
mod interned;
mod member;
mod operations;
mod search;
mod setup;
mod state;

use std::fmt;

use quorate_core::LogId;

pub use operations::Operations;

use crate::check::Violation;

/// How many members there are.
pub(crate) const MEMBERS: usize = 3;

/// The bounds of a search.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Budget {
    /// The total number of election timeouts at all members.
    pub elections: u8,
    /// How often a follower's leader contact expires, so that it accepts vote requests without
    /// campaigning itself.
    pub lapses: u8,
    /// The number of crashes.
    pub crashes: u8,
    /// The number of writes that are not durable immediately.
    pub slow: u8,
    /// The number of snapshots delivered.
    pub snapshots: u8,
    /// Whether obsolete messages stay deliverable, which makes the search far larger.
    pub late: bool,
    /// The client operations.
    pub operations: Operations,
    /// The maximum number of entries per append and per write.
    pub batch: usize,
    /// The search gives up after this many states. Each takes a little under a kilobyte.
    pub states: usize,
}

/// A [`Budget`], and the bounds that need a running cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Bounds {
    /// Elections, faults and operations.
    pub budget: Budget,
    /// How often a leader's heartbeat timer fires.
    pub heartbeats: u8,
    /// How many of the members begin as learners. They are the last ones, and never the first.
    pub learners: usize,
    /// Whether peers are distant, so that appends and read rounds overlap.
    pub pipeline: bool,
}

impl From<Budget> for Bounds {
    fn from(budget: Budget) -> Self {
        Self {
            budget,
            heartbeats: 0,
            learners: 0,
            pipeline: false,
        }
    }
}

impl Bounds {
    fn starts_with_leader(&self) -> bool {
        self.heartbeats > 0
            || self.learners > 0
            || self.pipeline
            || self.budget.operations.changes_members()
    }
}

/// The result of a search.
#[derive(Debug)]
pub struct Report {
    /// The number of distinct states.
    pub states: usize,
    /// The number of transitions, including self-loops.
    pub transitions: u64,
    /// The greatest breadth-first depth reached, in events.
    pub depth: usize,
    /// The number of distinct states of a single member.
    pub members: usize,
    /// The number of distinct messages.
    pub messages: usize,
    /// The number of distinct checker states.
    pub pasts: usize,
    /// Whether every reachable state was explored.
    pub complete: bool,
    /// The number of operations that got a response in some state.
    pub answered: u32,
    /// The latest entry committed in any state.
    pub committed: LogId,
    /// A shortest path to a violation, if one was found.
    pub failure: Option<Failure>,
}

/// A path to a violation.
#[derive(Debug)]
pub struct Failure {
    /// The violated property.
    pub violation: Violation,
    /// The number of events on the path.
    pub steps: usize,
    /// A description of the events and the members' outputs.
    pub lines: Vec<String>,
}

/// Explores all states within `bounds`, stopping at the first violation.
#[must_use]
pub fn search_within(bounds: Bounds) -> Report {
    search::Search::new(bounds).run()
}

impl fmt::Display for Bounds {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.budget)?;
        if !self.starts_with_leader() {
            return Ok(());
        }
        let pipeline = if self.pipeline { ", pipelined" } else { "" };
        let (heartbeats, learners) = (self.heartbeats, self.learners);
        write!(
            f,
            ", {heartbeats} heartbeats, {learners} learners{pipeline}"
        )
    }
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
