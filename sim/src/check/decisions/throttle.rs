//! Checks that a member is throttled exactly while too many applied entries await a checkpoint
//! (G8). Beyond a further *margin*, `apply_backlog_max`, it refuses deletes and keepalives too.
//!
//! It may pace its writes instead, but only between the limit and half as much again (B16).

use quorate_core::raft::Entry;
use quorate_core::{Index, Policy, Replica, Write};

use crate::check::limits::memory::Sizes;
use crate::check::{Checks, Verdict, ensure};
use crate::marks::Mark;

/// No simulated run writes this much, so a limit at or above it is never reached.
const REACHABLE_BYTES: usize = 64 << 20;

#[derive(Clone, Debug, Default)]
pub(super) struct Throttle {
    pub is_checkpointing: bool,
    /// Whether it was behind when last idle, although a checkpoint was in flight.
    was_required: bool,
    /// Whether the backlog exceeded its limit then, with or without a checkpoint in flight.
    pub was_behind: bool,
    /// Whether the margin is low enough for a simulated run to reach it.
    pub has_low_margin: bool,
}

impl Throttle {
    pub(super) fn on_idle(
        &mut self,
        node_index: usize,
        replica: &Replica,
        sizes: Sizes,
    ) -> Verdict {
        self.was_behind = is_behind(replica, sizes.backlog_bytes);
        self.has_low_margin = has_low_margin(replica.policy());
        self.was_required = self.was_behind && self.is_checkpointing && must_stop(replica, sizes);
        ensure(
            self.was_behind || !replica.is_paced(),
            "B16",
            &[node_index],
            || format!("n{node_index} paces writes although its backlog is within the limit"),
        )
    }

    /// Errs toward allowing refusals: a low margin counts at once, a high one only once idle.
    pub(super) fn on_new_policy(&mut self, policy: &Policy) {
        self.has_low_margin |= has_low_margin(policy);
    }

    /// Whether throttling is required now, and already was when the member was last idle.
    pub(super) fn is_in_force(&self, replica: &Replica, sizes: Sizes) -> bool {
        self.was_required && self.is_checkpointing && must_stop(replica, sizes)
    }
}

fn has_low_margin(policy: &Policy) -> bool {
    policy
        .apply_backlog_max
        .is_some_and(|bytes| bytes < REACHABLE_BYTES)
}

fn must_stop(replica: &Replica, sizes: Sizes) -> bool {
    let with_pacing = |limit: usize| limit + limit / 2 * usize::from(replica.is_paced());
    is_behind(replica, sizes.backlog_bytes.map(with_pacing))
}

fn is_behind(replica: &Replica, limit: Option<usize>) -> bool {
    limit.is_some_and(|limit| {
        let backlog = replica.checkpointed().index.0 + 1..=replica.store().applied().index.0;
        let entries = backlog.filter_map(|index| replica.raft().entry(Index(index)));
        let mut running_totals = entries.map(Entry::weight).scan(0, |sum, weight| {
            *sum += weight;
            Some(*sum)
        });
        limit < REACHABLE_BYTES && running_totals.any(|sum| sum > limit)
    })
}

impl Checks {
    pub(super) fn check_throttled_write(
        &mut self,
        node_index: usize,
        write: &Write,
        replica: &Replica,
    ) -> Verdict {
        let sizes = self.sizes(node_index, replica);
        let record = &self.records[node_index];
        // `entries.rs` checks a leader's new entries.
        if replica.raft().is_leader() || record.is_disk_full {
            return Ok(());
        }
        let (throttle, is_empty) = (&record.decisions.throttle, write.entries.is_empty());
        self.model
            .marks
            .add_if(throttle.was_required && !is_empty, Mark::FollowerThrottled);
        let is_allowed = is_empty || !throttle.is_in_force(replica, sizes);
        ensure(is_allowed, "G8", &[node_index], || {
            format!("n{node_index} writes {write} although its checkpoint is too far behind")
        })
    }
}
