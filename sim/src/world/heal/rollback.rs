//! Scenario: a member restarts on an older copy of its disk (P8). It must notice, must neither vote
//! nor count until it is repaired (R10), and must then catch up (V9).
//!
//! The copy is restored only while the peers run and are reachable. Without a peer that remembers
//! the newer state, a rollback cannot be detected and Raft's guarantees do not hold.

use std::collections::BTreeMap;

use quorate_core::Index;

use super::Cluster;
use crate::check::progress::liveness;
use crate::check::{Checks, Violation, ensure};
use crate::env::clock::Time;
use crate::env::network::Network;
use crate::faults::kind::Fault;
use crate::rng::{Draw, Purpose};
use crate::world::event_loop::context::Context;
use crate::world::member::nodes::Nodes;
use crate::world::storage::Storages;

#[derive(Debug, Default)]
pub(crate) struct DiskCopies(pub(super) BTreeMap<usize, DiskCopy>);

#[derive(Debug)]
pub(super) enum DiskCopy {
    Taken,
    /// Before the restore, the member had acknowledged the log through this index.
    Restored(Index),
}

#[derive(Clone, Debug)]
pub(super) struct Rollback {
    node_index: usize,
    /// The copy is of a running leader, so only the entries that it lacks can reveal it.
    is_same_term: bool,
    /// Whether the copy ends in entries that a later leader has replaced.
    diverges: bool,
    phase: Phase,
    since: Time,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    /// Isolates the member, which leads, with writes that its successor will replace.
    Diverge,
    CopyDivergent,
    /// Copies the member's disk, unless the fault phase has left a copy to use.
    Copy,
    Write,
    Restore,
    Repair,
}

impl DiskCopies {
    pub(in crate::world) fn on_crash(
        &mut self,
        ctx: &Context,
        nodes: &Nodes,
        storages: &mut Storages,
        node_index: usize,
    ) {
        // The process that has stopped is the previous one.
        let incarnation = nodes[node_index].incarnation - 1;
        let mut draw = ctx.draw(Purpose::Heal, 1 + node_index as u64, incarnation);
        let is_wanted = ctx.options.enables(Fault::DISK_ROLLBACK) && draw.one_in(4);
        // Under churn, the node may be another member by the time that the copy is restored.
        if is_wanted && ctx.is_fault_phase() && !ctx.options.has_churn() {
            self.take(nodes, storages, node_index);
        }
    }

    /// Copies a node's disk, unless its log was corrupted (`impaired`).
    pub(in crate::world) fn take(
        &mut self,
        nodes: &Nodes,
        storages: &mut Storages,
        node_index: usize,
    ) {
        if !nodes[node_index].impaired {
            self.0.insert(node_index, DiskCopy::Taken);
            storages.copy_volume(node_index);
        }
    }

    /// Tells the checkers which entries a rolled-back member had acknowledged.
    pub(in crate::world) fn on_start(
        &mut self,
        ctx: &Context,
        network: &mut Network,
        checks: &mut Checks,
        node_index: usize,
    ) {
        if let Some(&DiskCopy::Restored(acknowledged)) = self.0.get(&node_index) {
            self.0.remove(&node_index);
            checks.require_repair(node_index, acknowledged);
            // Nothing that was sent to the previous process reaches this one.
            network.reset_all(ctx.now);
        }
    }
}

impl Rollback {
    pub(super) fn plan(cluster: &Cluster<'_>, draw: &mut Draw) -> Option<Self> {
        let voters = cluster.roster.voters();
        let is_possible = cluster.ctx.options.enables(Fault::DISK_ROLLBACK) && voters.len() > 2;
        let node_index = *draw.pick(&voters);
        let leader = cluster.nodes.leader().filter(|_| draw.percent(75));
        let diverges = leader.is_some() && draw.percent(50);
        is_possible.then(|| Self {
            node_index: leader.unwrap_or(node_index),
            is_same_term: leader.is_some() && !diverges,
            diverges,
            phase: if diverges {
                Phase::Diverge
            } else {
                Phase::Copy
            },
            since: cluster.ctx.now,
        })
    }

    /// Returns the member once it is repaired.
    pub(super) fn step(&mut self, cluster: &mut Cluster<'_>) -> Result<Option<usize>, Violation> {
        let (node_index, voters) = (self.node_index, cluster.roster.voters());
        let timeout = cluster.ctx.timeout_max() * 20 + cluster.backlog_time(&voters);
        let is_in_time = cluster.ctx.now.since(self.since) <= timeout;
        cluster.check_converged("V9", &voters, is_in_time)?;
        if self.phase == Phase::CopyDivergent {
            let others = Vec::from_iter(voters.iter().copied().filter(|&it| it != node_index));
            if cluster.nodes.leader_of(&others).is_some() && cluster.nodes.is_disk_idle(node_index)
            {
                cluster.copy_disk(node_index);
                cluster.network_mut().heal();
                (self.phase, self.since) = (Phase::Write, cluster.ctx.now);
            }
            return Ok(None);
        }
        let is_settled =
            cluster.nodes.have_converged(&voters) && cluster.find_unanswered(&voters).is_none();
        let leader = cluster.nodes.leader_of(&voters).filter(|_| is_settled);
        let Some((_, leader)) = leader else {
            return Ok(None);
        };
        let raft = cluster.nodes.replica(node_index).raft();
        if raft.persisted_index() < raft.last().index {
            return Ok(None);
        }
        let is_ready = match self.phase {
            Phase::Copy if self.is_same_term => cluster.nodes.is_disk_idle(node_index),
            // Followers can reveal the rollback only once a heartbeat has reported the sync.
            Phase::Restore if self.is_same_term => {
                cluster.ctx.now.since(self.since) >= cluster.ctx.timeout_max() * 2
            }
            Phase::Diverge
            | Phase::CopyDivergent
            | Phase::Copy
            | Phase::Write
            | Phase::Restore
            | Phase::Repair => true,
        };
        if !is_ready {
            return Ok(None);
        }
        self.since = cluster.ctx.now;
        self.phase = match self.phase {
            Phase::Diverge | Phase::CopyDivergent => {
                cluster.isolate_with_writes(node_index);
                Phase::CopyDivergent
            }
            Phase::Copy if self.is_same_term => {
                cluster.copy_disk(node_index);
                Phase::Write
            }
            Phase::Copy => {
                if !cluster.disk_copies.0.contains_key(&node_index) {
                    cluster.restart(node_index);
                    cluster.copy_disk(node_index);
                }
                Phase::Write
            }
            Phase::Write => {
                cluster.send_write_probe(leader);
                Phase::Restore
            }
            Phase::Restore => {
                cluster.restore_copy(node_index);
                if self.diverges {
                    // The member then syncs once before the leader has replaced its entries.
                    let latency = cluster.ctx.options.config.election_timeout / 30;
                    cluster.network_mut().set_latency(latency);
                }
                Phase::Repair
            }
            Phase::Repair => {
                ensure(raft.rollback().is_some(), "R10", &[node_index], || {
                    format!("n{node_index} did not notice that it started on an older disk")
                })?;
                liveness::check_repaired(node_index, raft.repairing())?;
                return Ok(Some(node_index));
            }
        };
        Ok(None)
    }
}

impl Nodes {
    /// Whether a running member's disk has no work in progress, so that a copy of it is intact.
    pub(super) fn is_disk_idle(&self, node_index: usize) -> bool {
        let process = self[node_index].running();
        process.writing.is_none() && process.backlog.is_empty() && process.checkpoint.is_none()
    }
}
