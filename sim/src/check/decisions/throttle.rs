//! Checks that a member takes no new data while far too many applied entries await a checkpoint
//! (B10), and tracks whether that backlog justifies a refusal. Beyond a further *margin*,
//! `apply_backlog_max`, a member refuses deletes and keepalives too.

use quorate_core::raft::Entry;
use quorate_core::{Index, Policy, Replica, Write};

use crate::check::{Checks, Verdict, ensure};
use crate::marks::Mark;

/// No simulated run writes this much, so a limit at or above it is never reached.
const REACHABLE_BYTES: usize = 64 << 20;

/// Paced writes may take the backlog to this multiple of its limit.
const PACED_FACTOR: usize = 2;

#[derive(Clone, Debug, Default)]
pub(super) struct Throttle {
    pub is_checkpointing: bool,
    /// Whether it was far behind when last idle, although a checkpoint was in flight.
    was_required: bool,
    /// Whether the backlog exceeded its limit then, with or without a checkpoint in flight.
    pub was_behind: bool,
    /// Whether the margin is low enough for a simulated run to reach it.
    pub has_low_margin: bool,
}

impl Throttle {
    pub(super) fn on_idle(&mut self, replica: &Replica) {
        self.was_behind = is_behind(replica, 1);
        self.has_low_margin = has_low_margin(replica.policy());
        self.was_required = self.was_behind && self.must_stop(replica);
    }

    /// Errs toward allowing refusals: a low margin counts at once, a high one only once idle.
    pub(super) fn on_new_policy(&mut self, policy: &Policy) {
        self.has_low_margin |= has_low_margin(policy);
    }

    /// Whether throttling is required now, and already was when the member was last idle.
    pub(super) fn is_in_force(&self, replica: &Replica) -> bool {
        self.was_required && self.must_stop(replica)
    }

    fn must_stop(&self, replica: &Replica) -> bool {
        self.is_checkpointing && is_behind(replica, PACED_FACTOR)
    }
}

fn has_low_margin(policy: &Policy) -> bool {
    policy
        .apply_backlog_max
        .is_some_and(|bytes| bytes < REACHABLE_BYTES)
}

/// Whether the backlog exceeds `factor` times its limit.
fn is_behind(replica: &Replica, factor: usize) -> bool {
    let limit = replica.memory_plan().checkpoint_backlog_max;
    limit.is_some_and(|limit| {
        let backlog = replica.checkpointed().index.0 + 1..=replica.store().applied().index.0;
        let entries = backlog.filter_map(|index| replica.raft().entry(Index(index)));
        limit < REACHABLE_BYTES && entries.map(Entry::weight).sum::<usize>() > factor * limit
    })
}

impl Checks {
    pub(super) fn check_throttled_write(
        &mut self,
        node_index: usize,
        write: &Write,
        replica: &Replica,
    ) -> Verdict {
        let record = &self.records[node_index];
        // `entries.rs` checks a leader's new entries.
        if replica.raft().is_leader() || record.is_disk_full {
            return Ok(());
        }
        let (throttle, is_empty) = (&record.decisions.throttle, write.entries.is_empty());
        self.model
            .marks
            .add_if(throttle.was_required && !is_empty, Mark::FollowerThrottled);
        let is_allowed = is_empty || !throttle.is_in_force(replica);
        ensure(is_allowed, "B10", &[node_index], || {
            format!("n{node_index} writes {write} although its checkpoint is too far behind")
        })
    }
}
