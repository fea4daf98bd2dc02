//! Tracks the cluster's membership, to decide which faults it can tolerate.
//!
//! It reads the replicas instead of the ledger, because a run must be the same with checks off.

use std::sync::Arc;

use quorate_core::membership::{Identity, JoinTicket, Membership, MembershipChange};
use quorate_core::raft::Configuration;
use quorate_core::store::Response;
use quorate_core::{BootstrapRecord, DiskId, Index, LogId, MemberIdentity, NodeId, RequestError};

use crate::check::raft::membership::{self, is_quorum};
use crate::check::{Checks, Verdict};
use crate::env::clock::Time;
use crate::env::network::Network;
use crate::marks::Mark;
use crate::rng::Draw;
use crate::trace::event::Event;
use crate::world::event_loop::context::Context;
use crate::world::member::node::{disk_id, identity};
use crate::world::member::nodes::Nodes;
use crate::world::observers::coverage::CoverageTracker;

#[derive(Debug)]
pub(in crate::world) struct Roster {
    pub ids: Vec<NodeId>,
    initial_members: usize,
    /// The latest entry that any node has applied.
    pub applied: LogId,
    /// The membership at that entry.
    pub committed: Arc<Membership>,
    /// Configurations that may still commit, each with its leader's last entry at the time.
    proposed: Vec<(LogId, Configuration)>,
    pub changed_at: Time,
    pub machines: Vec<Machine>,
}

#[derive(Clone, Debug, Default)]
pub(in crate::world) struct Machine {
    /// Set once a spare machine has joined.
    pub ticket: Option<JoinTicket>,
    pub is_held_back: bool,
    /// Whether it is kept from learning of its removal during the fault phase (fault M7).
    pub ignores_removal: bool,
    pub has_led: bool,
    /// When its last promotion or demotion was first applied.
    role_changed_at: Option<Time>,
    /// The applied index at the last membership change before which it was the only voter, or zero.
    sole_voter_until: Index,
}

impl Roster {
    pub(in crate::world) fn new(bootstrap: &BootstrapRecord, ids: &[NodeId]) -> Self {
        Self {
            ids: ids.to_vec(),
            initial_members: bootstrap.initial_members.len(),
            applied: LogId::ZERO,
            committed: Arc::new(Membership::initial(bootstrap)),
            proposed: Vec::new(),
            changed_at: Time(0),
            machines: vec![Machine::default(); ids.len()],
        }
    }

    pub(in crate::world) fn is_changing(&self) -> bool {
        !self.proposed.is_empty() || self.committed.configuration().is_joint()
    }

    pub(in crate::world) fn voters(&self) -> Vec<usize> {
        let configuration = self.committed.configuration();
        self.indexes_where(|node_index| configuration.is_voter(self.ids[node_index]))
    }

    pub(in crate::world) fn is_member(&self, node_index: usize) -> bool {
        self.committed.members().contains_key(&self.ids[node_index])
    }

    pub(in crate::world) fn is_removed(&self, node_index: usize) -> bool {
        self.committed.is_removed(self.ids[node_index])
    }

    pub(in crate::world) fn has_joined(&self, node_index: usize) -> bool {
        node_index < self.initial_members || self.machines[node_index].ticket.is_some()
    }

    /// Whether the other intact nodes can elect a leader, whichever configuration takes effect.
    pub(in crate::world) fn can_progress_without(&self, nodes: &Nodes, excluded: &[usize]) -> bool {
        let is_available = |id| {
            nodes.index_of(id).is_some_and(|node_index| {
                let node = &nodes[node_index];
                !node.dead && !node.is_impaired() && !excluded.contains(&node_index)
            })
        };
        let committed = self.committed.configuration();
        let proposed = self.proposed.iter().map(|(_, proposed)| proposed);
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
    /// corruption takes it back to a configuration in which it was the only voter, so its
    /// checkpoint must be past that configuration.
    pub(in crate::world) fn can_repair(&self, nodes: &Nodes, node_index: usize) -> bool {
        let checkpoint = nodes[node_index].tables.applied.index;
        checkpoint >= self.machines[node_index].sole_voter_until
            && self.can_progress_without(nodes, &[node_index])
    }

    pub(in crate::world) fn other_voter(&self, node_index: usize, draw: &mut Draw) -> usize {
        let mut others = self.voters();
        others.retain(|&other| other != node_index);
        *draw.pick(&others)
    }

    pub(in crate::world) fn next_voter(&self, node_index: usize) -> usize {
        let voters = self.voters();
        *voters
            .iter()
            .find(|&&it| it > node_index)
            .unwrap_or(&voters[0])
    }

    pub(in crate::world) fn removal(&self, node_index: usize) -> MembershipChange {
        MembershipChange::Remove {
            id: self.ids[node_index],
        }
    }

    /// Takes a member's vote away, by a demotion in two cases of five.
    pub(in crate::world) fn removal_or_demotion(
        &self,
        node_index: usize,
        draw: &mut Draw,
    ) -> MembershipChange {
        if draw.percent(40) {
            let id = self.ids[node_index];
            return MembershipChange::Demote { id };
        }
        self.removal(node_index)
    }

    pub(in crate::world) fn claim(&self, node_index: usize, disk: DiskId) -> MembershipChange {
        MembershipChange::Claim {
            id: self.ids[node_index],
            identity: Identity::new(format!("n{}", disk.0), disk, identity(node_index).key),
        }
    }

    pub(in crate::world) fn joiner(&self, node_index: usize) -> MemberIdentity {
        let mut joiner = identity(node_index);
        if let Some(member) = self.committed.members().get(&self.ids[node_index]) {
            joiner.peer_urls.clone_from(&member.peer_urls);
        }
        joiner
    }

    pub(in crate::world) fn indexes_where(&self, is_wanted: impl Fn(usize) -> bool) -> Vec<usize> {
        (0..self.ids.len()).filter(|&it| is_wanted(it)).collect()
    }

    /// Whether the node must not learn of its removal yet (M7).
    pub(in crate::world) fn ignores_removal(&self, ctx: &Context, node_index: usize) -> bool {
        self.machines[node_index].ignores_removal && ctx.is_fault_phase()
    }

    /// Checks the response to a request, and starts a machine whose claim succeeded.
    pub(in crate::world) fn on_change_response(
        &mut self,
        ctx: &mut Context,
        nodes: &mut Nodes,
        checks: &mut Checks,
        node_index: usize,
        (change, requested_at): &(MembershipChange, Time),
        result: &Result<Response, RequestError>,
    ) -> Verdict {
        let has_changed_role = |id| {
            let machine = nodes.index_of(id).map(|it| &self.machines[it]);
            machine.is_some_and(|it| it.role_changed_at >= Some(*requested_at))
        };
        match result {
            Ok(_) => membership::check_acknowledged(
                node_index,
                change,
                &self.committed,
                has_changed_role,
            )?,
            Err(RequestError::Dropped) => {}
            Err(_) => checks.on_change_refused(node_index, change)?,
        }
        let replica = nodes.replica(node_index);
        if let MembershipChange::Claim { id, .. } = *change
            && let Ok(ticket) = replica.claim_result(id, result.as_ref().err())
            && let Some(joiner) = nodes.index_of(id).filter(|&it| !self.has_joined(it))
            && *change == self.claim(joiner, disk_id(joiner))
        {
            self.machines[joiner].ticket = Some(ticket);
            nodes[joiner].dead = false;
            ctx.schedule_now(Event::start(joiner));
        }
        Ok(())
    }

    /// Returns whether `node_index` is a leader that has just appended a configuration.
    pub(in crate::world) fn track(
        &mut self,
        ctx: &Context,
        nodes: &Nodes,
        network: &Network,
        coverage: &mut CoverageTracker,
        node_index: usize,
    ) -> bool {
        let Some(process) = nodes[node_index].process() else {
            return false;
        };
        let replica = &process.replica;
        let (raft, applied) = (replica.raft(), replica.store().applied());
        if applied > self.applied {
            self.applied = applied;
            self.proposed.retain(|(at, _)| *at > applied);
            let new = replica.membership();
            let old = std::mem::replace(&mut self.committed, new.clone());
            if old != *new {
                self.changed_at = ctx.now;
                for (node, machine) in nodes.iter().zip(&mut self.machines) {
                    let votes = |it: &Membership| it.configuration().is_voter(node.id);
                    if votes(&old) != votes(new) {
                        machine.role_changed_at = Some(ctx.now);
                    }
                    if old.is_sole_voter(node.id) {
                        machine.sole_voter_until = applied.index;
                    }
                }
                let marks = &mut coverage.marks;
                marks.add_if(new.is_removed(raft.id()), Mark::LeaderRemovedItself);
                let promotes = new
                    .configuration()
                    .voters
                    .iter()
                    .any(|&id| old.is_learner(id));
                let is_partitioned = network.cuts(ctx.now).next().is_some();
                marks.add_if(promotes && is_partitioned, Mark::LearnerPromoted);
            }
        }
        if !raft.is_leader() || !ctx.options.has_churn() {
            return false;
        }
        self.machines[node_index].has_led = true;
        let (last, active) = (raft.last(), raft.configuration());
        let mut proposed = self.proposed.iter();
        if last > self.applied
            && active != self.committed.configuration()
            && !proposed.any(|(at, known)| at.term == last.term && known == active)
        {
            self.proposed.push((last, active.clone()));
            self.changed_at = ctx.now;
            return true;
        }
        false
    }
}
