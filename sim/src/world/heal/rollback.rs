//! Scenario: a member restarts on an older copy of its disk (P8). It must notice, must neither vote
//! nor count until it is repaired (R10), and must then catch up (V9).
//!
//! The copy is restored only while the peers run and are reachable. Without a peer that remembers
//! the newer state, a rollback cannot be detected and Raft's guarantees do not hold.
//!
//! The member is *repaired* once the leader has sent it the log entries that the copy lacks.

use std::time::Duration;

use quorate_core::Index;
use quorate_core::membership::ClusterFormat;

use crate::check::{Verdict, ensure, liveness};
use crate::env::clock::Time;
use crate::env::disk::Disk;
use crate::env::tables::Tables;
use crate::faults::kind::Fault;
use crate::rng::{Draw, Purpose};
use crate::world::Simulation;
use crate::world::nodes::Nodes;

const SHORT_DOWNTIME: Option<Duration> = Some(Duration::from_millis(1));

/// A copy of a member's disk.
#[derive(Debug)]
pub(crate) enum DiskCopy {
    Taken(Box<(Disk, Tables)>),
    /// The copy has been restored. Before that, the member had acknowledged the log through this
    /// index.
    Restored(Index),
}

#[derive(Clone, Debug)]
pub(super) struct Rollback {
    node_index: usize,
    /// Whether the member is the leader, and keeps running while its disk is copied. The copy is
    /// then of the current term, so only the entries that it lacks can reveal it.
    is_same_term: bool,
    phase: Phase,
    since: Time,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    Copy,
    /// Waits for a leader, to commit a write that the copy lacks.
    Write,
    Restore,
    Repair,
}

impl Simulation {
    /// Copies the disk of a member that has just stopped, at some of its crashes.
    pub(crate) fn maybe_copy_disk(&mut self, node_index: usize, incarnation: u64) {
        let mut draw = self
            .seed
            .draw(Purpose::Heal, 1 + node_index as u64, incarnation);
        let is_wanted = self.options.enables(Fault::DISK_ROLLBACK) && draw.one_in(4);
        // The node index of a replaced member may hold another member's disk later.
        if is_wanted && self.is_fault_phase() && !self.options.has_churn() {
            self.copy_disk(node_index);
        }
    }

    fn copy_disk(&mut self, node_index: usize) {
        let node = &self.nodes[node_index];
        if !node.impaired {
            let copy = Box::new((node.disk.borrow().clone(), node.tables.clone()));
            self.disk_copies.insert(node_index, DiskCopy::Taken(copy));
            self.storages.copy_volume(node_index);
        }
    }

    /// Tells the checkers which entries a starting member had acknowledged, if its disk was rolled
    /// back.
    pub(crate) fn on_start_after_rollback(&mut self, node_index: usize) {
        if let Some(&DiskCopy::Restored(acknowledged)) = self.disk_copies.get(&node_index) {
            self.disk_copies.remove(&node_index);
            self.checks.require_repair(node_index, acknowledged);
            // Nothing that was sent to the previous process reaches this one.
            self.network.reset_all(self.now);
        }
    }

    pub(super) fn plan_rollback(&self, draw: &mut Draw) -> Option<Rollback> {
        let voters = self.roster.voters();
        let is_possible = self.options.enables(Fault::DISK_ROLLBACK)
            && voters.len() > 2
            && self.roster.committed.format() >= ClusterFormat::V2;
        let node_index = *draw.pick(&voters);
        let reports_syncs = self.roster.committed.format() >= ClusterFormat::V5;
        let leader = self
            .nodes
            .leader()
            .filter(|_| reports_syncs && draw.percent(60));
        is_possible.then(|| Rollback {
            node_index: leader.unwrap_or(node_index),
            is_same_term: leader.is_some(),
            phase: Phase::Copy,
            since: self.now,
        })
    }

    pub(super) fn continue_rollback(&mut self, rollback: &mut Rollback) -> Verdict {
        let (node_index, voters) = (rollback.node_index, self.roster.voters());
        let timeout = self.options.election_timeout_max() * 20 + self.backlog_time(&voters);
        let is_in_time = self.now.since(rollback.since) <= timeout;
        liveness::check_converged("V9", &voters, is_in_time, || self.nodes.describe(&voters))?;
        let is_settled =
            self.nodes.have_converged(&voters) && self.find_unanswered(&voters).is_none();
        let leader = self.nodes.leader_of(&voters).filter(|_| is_settled);
        let Some((_, leader)) = leader else {
            return Ok(());
        };
        let raft = self.nodes[node_index].running().replica.raft();
        if raft.persisted_index() < raft.last().index {
            return Ok(());
        }
        let is_ready = match rollback.phase {
            Phase::Copy if rollback.is_same_term => self.nodes.is_disk_idle(node_index),
            // The followers learn with the next heartbeat that their leader has synced the write.
            Phase::Restore if rollback.is_same_term => {
                self.now.since(rollback.since) >= self.options.election_timeout_max() * 2
            }
            Phase::Copy | Phase::Write | Phase::Restore | Phase::Repair => true,
        };
        if !is_ready {
            return Ok(());
        }
        rollback.since = self.now;
        rollback.phase = match rollback.phase {
            Phase::Copy if rollback.is_same_term => {
                self.copy_disk(node_index);
                Phase::Write
            }
            Phase::Copy => {
                if !self.disk_copies.contains_key(&node_index) {
                    self.crash(node_index, SHORT_DOWNTIME);
                    self.copy_disk(node_index);
                }
                Phase::Write
            }
            Phase::Write => {
                self.send_probe(self.unique_write(self.probe_client()), leader);
                Phase::Restore
            }
            Phase::Restore => {
                self.restore_copy(node_index);
                Phase::Repair
            }
            Phase::Repair => {
                ensure(raft.rollback().is_some(), "R10", &[node_index], || {
                    format!("n{node_index} did not notice that it started on an older disk")
                })?;
                liveness::check_repaired(node_index, raft.repairing())?;
                self.finish();
                Phase::Repair
            }
        };
        Ok(())
    }

    fn restore_copy(&mut self, node_index: usize) {
        let raft = self.nodes[node_index].running().replica.raft();
        let restored = DiskCopy::Restored(raft.committed());
        let Some(DiskCopy::Taken(copy)) = self.disk_copies.insert(node_index, restored) else {
            return self.finish();
        };
        self.crash(node_index, SHORT_DOWNTIME);
        let node = &mut self.nodes[node_index];
        (*node.disk.borrow_mut(), node.tables) = *copy;
        self.storages.restore_volume(node_index);
        self.markers[node_index].purged = None;
        self.faults.count(Fault::DISK_ROLLBACK);
        self.checks.on_disk_rollback(node_index);
        // Messages arrive in order, as on a QUIC stream.
        self.network.set_latency(Duration::from_micros(200));
    }
}

impl Nodes {
    /// Whether a running member's disk has no work in progress, so that a copy of it is intact.
    fn is_disk_idle(&self, node_index: usize) -> bool {
        let process = self[node_index].running();
        process.writing.is_none() && process.backlog.is_empty() && process.checkpoint.is_none()
    }
}
