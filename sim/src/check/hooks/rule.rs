//! The points at which rules run, and the data available at each.

use quorate_core::raft::Message;
use quorate_core::{Index, NodeId, Replica, Term};

use crate::check::consistency::state::Origin;
use crate::check::ledger::{Committed, Ledger};
use crate::check::{Checks, Verdict};
use crate::env::clock::Time;

pub(in crate::check) struct Rules {
    pub step: &'static [fn(&mut Checks, &Step<'_>) -> Verdict],
    pub commit: &'static [fn(&mut Checks, &Commit) -> Verdict],
    pub apply: &'static [fn(&mut Checks, &Apply<'_>) -> Verdict],
    /// Like `apply`, but only run occasionally, for rules that scan the whole store or log.
    pub audit: &'static [fn(&mut Checks, &Apply<'_>) -> Verdict],
    pub send: &'static [fn(&mut Checks, &Sent<'_>) -> Verdict],
    pub idle: &'static [fn(&mut Checks, &Idle<'_>) -> Verdict],
}

impl Rules {
    pub(in crate::check) const NONE: Self = Self {
        step: &[],
        commit: &[],
        apply: &[],
        audit: &[],
        send: &[],
        idle: &[],
    };
}

/// Runs the rules of all families for one hook. The first violation returns from the caller. More
/// specific families come first, so that an expiry in the wrong order is reported as T7, not E5.
///
/// This is a macro so that the calls, made several times per event, are direct.
macro_rules! enforce {
    ($checks:expr, $hook:ident, $context:expr) => {
        enforce!($checks, $hook, $context;
            raft::durability, raft::election, raft::log, raft::membership, consistency::events,
            expiry::ttl, consistency::watch, limits::queues, consistency::state, v3, limits::space,
            limits::traffic, consistency::linearizability, progress::liveness,
            progress::read_rounds, progress::forwarding, limits::maintenance, decisions,
            limits::quota, data::purge, raft::read_quorum,
            progress::failover, progress::late_rounds)
    };
    ($checks:expr, $hook:ident, $context:expr; $($($family:ident)::+),*) => {{
        let context = $context;
        $(for rule in $crate::check::$($family)::+::RULES.$hook {
            rule($checks, context)?;
        })*
    }};
}
pub(in crate::check) use enforce;

/// A node has handled an input or produced an output. Its [`crate::check::NodeRecord`] still
/// holds the previous log indexes.
pub(in crate::check) struct Step<'a> {
    pub now: Time,
    pub node_index: usize,
    pub replica: &'a Replica,
    pub previous_leader_term: Option<Term>,
    pub leader_term: Option<Term>,
    pub installed_snapshot: bool,
}

impl Step<'_> {
    pub(in crate::check) fn is_still_leader(&self) -> bool {
        self.leader_term.is_some() && self.leader_term == self.previous_leader_term
    }

    pub(in crate::check) fn elected_term(&self) -> Option<Term> {
        self.leader_term
            .filter(|_| self.leader_term != self.previous_leader_term)
    }
}

/// An entry was added to the ledger, and the model has applied it.
pub(in crate::check) struct Commit {
    pub index: Index,
    pub change_count_before: usize,
}

impl Commit {
    pub(in crate::check) fn entry<'a>(&self, ledger: &'a Ledger) -> &'a Committed {
        ledger.get(self.index).expect("just committed")
    }

    pub(in crate::check) fn previous_entry<'a>(&self, ledger: &'a Ledger) -> Option<&'a Committed> {
        ledger.get(Index(self.index.0 - 1))
    }
}

/// A node's store has applied entries or was just loaded.
pub(in crate::check) struct Apply<'a> {
    pub now: Time,
    pub node_index: usize,
    pub replica: &'a Replica,
    pub origin: Origin,
    /// The applied index when these rules last ran.
    pub since: Index,
    /// The last entry applied now.
    pub index: Index,
}

pub(in crate::check) struct Sent<'a> {
    pub node_index: usize,
    pub replica: &'a Replica,
    pub to: NodeId,
    pub message: &'a Message,
}

/// A node has no more output until its next input.
pub(in crate::check) struct Idle<'a> {
    pub now: Time,
    pub node_index: usize,
    pub replica: &'a Replica,
    pub received_snapshots: usize,
    pub slices_being_read: usize,
}
