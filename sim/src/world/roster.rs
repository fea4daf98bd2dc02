//! Tracks the cluster's membership, to decide which faults it can tolerate.
//!
//! This reads the replicas and not the ledger, because a run must be the same with checks off.

use std::sync::Arc;

use quorate_core::membership::{JoinTicket, Membership};
use quorate_core::raft::Configuration;
use quorate_core::{BootstrapRecord, Index, LogId};

use super::Simulation;
use crate::check::membership::is_quorum;
use crate::env::clock::Time;
use crate::trace::coverage::Mark;

/// The simulator's view of the membership.
#[derive(Debug)]
pub(super) struct Roster {
    /// The latest entry that any node has applied.
    pub applied: LogId,
    /// The membership at that entry.
    pub committed: Arc<Membership>,
    /// Configurations that may still commit, each with its leader's last entry at the time.
    proposed: Vec<(LogId, Configuration)>,
    /// When a configuration was last appended or committed.
    pub changed_at: Time,
    pub machines: Vec<Machine>,
}

/// The membership state of one node.
#[derive(Clone, Debug, Default)]
pub(super) struct Machine {
    /// Set once a spare machine has joined.
    pub ticket: Option<JoinTicket>,
    /// It is not started during the fault phase, even if added.
    pub is_held_back: bool,
    /// M7: it does not learn of its removal during the fault phase.
    pub ignores_removal: bool,
    /// Whether its current process has been a leader.
    pub has_led: bool,
    /// The index by which it last ceased to be the only voter.
    sole_voter_until: Index,
}

impl Roster {
    pub(super) fn new(bootstrap: &BootstrapRecord, nodes: usize) -> Self {
        Self {
            applied: LogId::ZERO,
            committed: Arc::new(Membership::initial(bootstrap)),
            proposed: Vec::new(),
            changed_at: Time(0),
            machines: vec![Machine::default(); nodes],
        }
    }

    pub(super) fn is_changing(&self) -> bool {
        !self.proposed.is_empty() || self.committed.configuration().is_joint()
    }
}

impl Simulation {
    /// Updates the roster after the replica at `node_index` was polled.
    pub(super) fn track_membership(&mut self, node_index: usize) {
        let Some(process) = self.nodes[node_index].process() else {
            return;
        };
        let (replica, roster) = (&process.replica, &mut self.roster);
        let (raft, applied) = (replica.raft(), replica.store().applied());
        if applied > roster.applied {
            roster.applied = applied;
            roster.proposed.retain(|(at, _)| *at > applied);
            let new = replica.membership();
            let old = std::mem::replace(&mut roster.committed, new.clone());
            if old != *new {
                roster.changed_at = self.now;
                for (node, machine) in self.nodes.iter().zip(&mut roster.machines) {
                    if old.is_sole_voter(node.id) {
                        machine.sole_voter_until = applied.index;
                    }
                }
                let marks = &mut self.coverage.marks;
                marks.add_if(new.is_removed(raft.id()), Mark::LeaderRemovedItself);
                let promotes = new
                    .configuration()
                    .voters
                    .iter()
                    .any(|&id| old.is_learner(id));
                let is_partitioned = self.network.cuts(self.now).next().is_some();
                marks.add_if(promotes && is_partitioned, Mark::LearnerPromoted);
            }
        }
        if !raft.is_leader() || !self.options.has_churn() {
            return;
        }
        roster.machines[node_index].has_led = true;
        let (last, active) = (raft.last(), raft.configuration());
        let mut proposed = roster.proposed.iter();
        if last > roster.applied
            && active != roster.committed.configuration()
            && !proposed.any(|(at, known)| at.term == last.term && known == active)
        {
            roster.proposed.push((last, active.clone()));
            roster.changed_at = self.now;
            self.interrupt_change(node_index);
        }
    }

    /// The indexes of the nodes that satisfy `is_wanted`.
    pub(super) fn nodes_where(&self, is_wanted: impl Fn(usize) -> bool) -> Vec<usize> {
        (0..self.nodes.len())
            .filter(|&node_index| is_wanted(node_index))
            .collect()
    }

    /// The voters of the committed configuration.
    pub(super) fn voters(&self) -> Vec<usize> {
        let configuration = self.roster.committed.configuration();
        self.nodes_where(|node_index| configuration.is_voter(self.nodes[node_index].id))
    }

    /// The nodes that are running or will be restarted.
    pub(super) fn in_service(&self) -> Vec<usize> {
        self.nodes_where(|node_index| !self.nodes[node_index].dead)
    }

    pub(super) fn is_member(&self, node_index: usize) -> bool {
        self.roster
            .committed
            .members()
            .contains_key(&self.nodes[node_index].id)
    }

    pub(super) fn is_removed(&self, node_index: usize) -> bool {
        self.roster.committed.is_removed(self.nodes[node_index].id)
    }

    /// Whether `node_index` is an initial member or has received a join ticket.
    pub(super) fn has_joined(&self, node_index: usize) -> bool {
        node_index < self.options.members || self.roster.machines[node_index].ticket.is_some()
    }

    /// Whether the intact nodes other than `excluded` can elect a leader, whichever of the
    /// proposed configurations takes effect.
    pub(super) fn can_progress_without(&self, excluded: &[usize]) -> bool {
        let is_available = |id| {
            self.node_index_of(id).is_some_and(|node_index| {
                let node = &self.nodes[node_index];
                !node.dead && !node.is_impaired() && !excluded.contains(&node_index)
            })
        };
        let committed = self.roster.committed.configuration();
        let proposed = self.roster.proposed.iter().map(|(_, proposed)| proposed);
        proposed.chain([committed]).all(|configuration| {
            // A learner whose promotion is uncommitted cannot stand in for a missing voter: it
            // may have the newest log, yet be unable to campaign.
            let mut voters = configuration.voters.union(&configuration.outgoing);
            voters.all(|&id| is_available(id))
                || is_quorum(configuration, |id| {
                    is_available(id) && committed.is_voter(id)
                })
        })
    }

    /// Whether the cluster could repair the log of `node_index`. A member refuses to start if
    /// corruption takes it back to a configuration in which it was the only voter.
    pub(super) fn can_repair(&self, node_index: usize) -> bool {
        let checkpoint = self.nodes[node_index].tables.applied.index;
        checkpoint >= self.roster.machines[node_index].sole_voter_until
            && self.can_progress_without(&[node_index])
    }
}
