//! The points at which rules run, and the data available at each.

use std::collections::BTreeMap;

use quorate_core::raft::Message;
use quorate_core::store::Path;
use quorate_core::{Index, NodeId, Replica, Term};

use super::state::Origin;
use super::{Checks, Verdict};
use crate::check::ledger::{Committed, Ledger};
use crate::check::model::Lease;
use crate::env::clock::Time;

pub(super) struct Rules {
    pub step: &'static [fn(&mut Checks, &Step<'_>) -> Verdict],
    pub commit: &'static [fn(&mut Checks, &Commit) -> Verdict],
    pub apply: &'static [fn(&mut Checks, &Apply<'_>) -> Verdict],
    /// Like `apply`, but only run occasionally, for rules that scan the whole store or log.
    pub audit: &'static [fn(&mut Checks, &Apply<'_>) -> Verdict],
    pub send: &'static [fn(&mut Checks, &Sent<'_>) -> Verdict],
    pub idle: &'static [fn(&mut Checks, &Idle<'_>) -> Verdict],
}

impl Rules {
    pub(super) const NONE: Self = Self {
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
            durability election log membership events ttl watch queues state v3 space traffic
            linearizability liveness read_rounds forwarding maintenance decisions quota purge
            cluster_time grace read_quorum)
    };
    ($checks:expr, $hook:ident, $context:expr; $($family:ident)*) => {{
        let context = $context;
        $(for rule in $crate::check::$family::RULES.$hook {
            rule($checks, context)?;
        })*
    }};
}
pub(super) use enforce;

/// A node has handled an input or produced an output. Its [`NodeRecord`](super::NodeRecord) still
/// holds the previous log indexes.
pub(super) struct Step<'a> {
    pub now: Time,
    pub node_index: usize,
    pub replica: &'a Replica,
    pub previous_leader_term: Option<Term>,
    pub leader_term: Option<Term>,
    pub installed_snapshot: bool,
}

impl Step<'_> {
    pub(super) fn is_still_leader(&self) -> bool {
        self.leader_term.is_some() && self.leader_term == self.previous_leader_term
    }

    pub(super) fn elected_term(&self) -> Option<Term> {
        self.leader_term
            .filter(|_| self.leader_term != self.previous_leader_term)
    }
}

/// An entry was added to the ledger, and the model has applied it.
pub(super) struct Commit {
    pub index: Index,
    pub change_count_before: usize,
    pub ttls_before_renewal: Option<BTreeMap<Path, Lease>>,
}

impl Commit {
    pub(super) fn entry<'a>(&self, ledger: &'a Ledger) -> &'a Committed {
        ledger.get(self.index).expect("just committed")
    }

    pub(super) fn previous_entry<'a>(&self, ledger: &'a Ledger) -> Option<&'a Committed> {
        ledger.get(Index(self.index.0 - 1))
    }
}

/// A node's store has applied entries or was just loaded.
pub(super) struct Apply<'a> {
    pub now: Time,
    pub node_index: usize,
    pub replica: &'a Replica,
    pub origin: Origin,
    /// The applied index when these rules last ran.
    pub since: Index,
    /// The last entry applied now.
    pub index: Index,
}

pub(super) struct Sent<'a> {
    pub now: Time,
    pub node_index: usize,
    pub replica: &'a Replica,
    pub to: NodeId,
    pub message: &'a Message,
}

/// A node has no more output until its next input.
pub(super) struct Idle<'a> {
    pub now: Time,
    pub node_index: usize,
    pub replica: &'a Replica,
    pub received_snapshots: usize,
    pub slices_being_read: usize,
}
