//! Scenario: a leader is partitioned with writes in flight, all of which must get a response.

use std::time::Duration;

use super::{Heal, Stage};
use crate::check::liveness::Leader;
use crate::check::{Verdict, liveness};
use crate::env::network::Direction;
use crate::rng::Purpose;
use crate::world::Simulation;

/// The largest log retention or checkpoint size, in bytes, at which a few writes force a snapshot.
const RETAINED_BYTES_MAX: usize = 10_000;

/// The number of large writes that forces a snapshot within that limit.
const LARGE_WRITES: u64 = 6;

impl Simulation {
    /// Sometimes has all clients send writes just as the leader is partitioned.
    pub(super) fn begin_partition(&mut self, heal: &mut Heal) -> Verdict {
        let mut draw = self.seed.draw(Purpose::Heal, 0, 5);
        let (is_chosen, forces_snapshot) = (draw.percent(40), draw.percent(70));
        let is_chosen = is_chosen && self.roster.voters().len() > 2 && self.all_may_lead();
        let all = self.roster.voters();
        let Some((term, node_index)) = self.nodes.leader_of(&all).filter(|_| is_chosen) else {
            return self.begin_full_disk(heal);
        };
        let config = &self.options.config;
        let forces_snapshot = forces_snapshot
            && config.log_bytes_max.max(config.checkpoint_bytes) <= RETAINED_BYTES_MAX;
        if !forces_snapshot && draw.percent(50) {
            self.begin_leader_isolation(heal, node_index);
            return Ok(());
        }
        for client in 0..self.options.clients {
            let is_elsewhere = !forces_snapshot && client % 4 == 1;
            let node_index = if is_elsewhere {
                self.roster.next_voter(node_index)
            } else {
                node_index
            };
            self.send_request(client, self.unique_write(client), node_index);
            self.send_duplicate(client);
        }
        if forces_snapshot {
            // If it can still send, the others commit writes whose outcome it does not learn.
            let direction = if draw.percent(50) {
                Direction::Incoming
            } else {
                Direction::Both
            };
            self.network.block(node_index, direction);
            heal.healthy.retain(|&other| other != node_index);
            heal.probes_done = 0;
            self.enter_stage(heal, Stage::ForceSnapshot(node_index));
        } else {
            for node_index in all {
                self.network.block(node_index, Direction::Both);
            }
            self.enter_stage(heal, Stage::AllIsolated((term, node_index)));
        }
        Ok(())
    }

    /// Writes without `node_index` until the others have compacted the entries that it lacks.
    pub(super) fn force_snapshot(
        &mut self,
        heal: &mut Heal,
        node_index: usize,
        waited: Duration,
    ) -> Verdict {
        let leader = self.nodes.leader_of(&heal.healthy);
        let (timeout_max, states) = (self.options.election_timeout_max(), || {
            self.nodes.describe(&heal.healthy)
        });
        liveness::check_elected(&heal.healthy, leader, waited, timeout_max * 2, states)?;
        let is_answered = self.clients[self.probe_client()].pending.is_none();
        let Some((_, leader)) = leader.filter(|_| is_answered) else {
            if waited > timeout_max * 20 + heal.backlog_time {
                liveness::check_no_pending_request(self.find_unanswered(&heal.healthy))?;
            }
            return Ok(());
        };
        let raft = |node_index: usize| self.nodes[node_index].process().map(|it| it.replica.raft());
        let first_needed = raft(node_index).map(|raft| raft.committed().next());
        let first_retained = raft(leader).map(|raft| raft.log_start().index.next());
        if first_needed < first_retained || heal.probes_done == LARGE_WRITES {
            self.reconnect_all(heal);
            self.enter_stage(heal, Stage::AwaitResponses);
            return Ok(());
        }
        heal.probes_done += 1;
        self.send_probe(self.large_write(), leader);
        Ok(())
    }

    /// Keeps all members partitioned until the leader has stepped down.
    pub(super) fn keep_all_isolated(
        &mut self,
        heal: &mut Heal,
        former_leader: Leader,
        waited: Duration,
    ) -> Verdict {
        if waited >= self.options.election_timeout_max() * 2 {
            self.reconnect_all(heal);
            self.enter_stage(heal, Stage::AwaitReelection(former_leader));
        }
        Ok(())
    }

    /// Called after `node_index` has stepped. If it was reelected, sends it another write before it
    /// can commit its earlier entries.
    pub(crate) fn write_after_reelection(&mut self, node_index: usize) {
        let Some(heal) = &mut self.heal else {
            return;
        };
        let Stage::AwaitReelection((term, former_leader)) = heal.stage else {
            return;
        };
        let raft = self.nodes[node_index].process().map(|it| it.replica.raft());
        if node_index == former_leader
            && raft.is_some_and(|it| it.is_leader() && it.hard_state().term > term)
        {
            heal.stage = Stage::AwaitResponses;
            self.send_probe(self.unique_write(self.probe_client()), node_index);
        }
    }

    /// Ends all partitions.
    pub(super) fn reconnect_all(&mut self, heal: &mut Heal) {
        self.network.heal();
        heal.healthy = self.roster.voters();
    }

    /// Checks that all pending requests finish soon (V5).
    pub(super) fn await_responses(&mut self, heal: &mut Heal, waited: Duration) -> Verdict {
        let timeout_max = self.options.election_timeout_max();
        let leader = self.nodes.leader_of(&heal.healthy);
        let unanswered = self.find_unanswered(&heal.healthy);
        if leader.is_some() && unanswered.is_none() {
            return self.begin_full_disk(heal);
        }
        let waited = waited.saturating_sub(heal.backlog_time);
        let states = || self.nodes.describe(&heal.healthy);
        liveness::check_elected(&heal.healthy, leader, waited, timeout_max, states)?;
        if waited > timeout_max * 20 {
            liveness::check_no_pending_request(unanswered)?;
        }
        Ok(())
    }
}
