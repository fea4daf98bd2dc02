//! Scenario: an isolated leader with a divergent, possibly corrupt log rejoins and leads again.
//!
//! A member that has lost log entries is under *repair*: it neither votes nor counts toward a
//! quorum until the leader has sent them again.

use std::time::Duration;

use super::{Heal, Stage};
use crate::check::liveness::Leader;
use crate::check::{Verdict, liveness};
use crate::env::network::Direction;
use crate::faults::kind::Fault;
use crate::rng::Purpose;
use crate::world::Simulation;

impl Simulation {
    /// Grants a TTL that expires while the leader is isolated, adding an entry after the clients'.
    pub(super) fn begin_leader_isolation(&mut self, heal: &mut Heal, leader: usize) {
        self.send_probe(self.short_ttl_write(), leader);
        self.enter_stage(heal, Stage::LeaderIsolated(leader));
    }

    /// Isolates the leader. The others continue, and append fewer entries than it does.
    pub(super) fn isolate_with_writes(
        &mut self,
        heal: &mut Heal,
        node_index: usize,
        waited: Duration,
    ) -> Verdict {
        if heal.healthy.contains(&node_index) {
            self.network.block(node_index, Direction::Both);
            heal.healthy.retain(|&other| other != node_index);
            for client in 0..self.options.clients {
                self.send_request(client, self.unique_write(client), node_index);
                // Duplicates are not retried at other members.
                (0..3).for_each(|_| self.send_duplicate(client));
            }
            self.enter_stage(heal, Stage::LeaderIsolated(node_index));
            return Ok(());
        }
        let leader = self.nodes.leader_of(&heal.healthy);
        let (timeout_max, states) = (self.options.election_timeout_max(), || {
            self.nodes.describe(&heal.healthy)
        });
        liveness::check_elected(&heal.healthy, leader, waited, timeout_max, states)?;
        if leader.is_some() && waited >= timeout_max * 2 {
            self.maybe_corrupt_log_tail(node_index);
            self.reconnect_all(heal);
            self.enter_stage(heal, Stage::LeaderRejoined(node_index));
        }
        Ok(())
    }

    /// Sometimes crashes the isolated leader and corrupts the end of its log.
    fn maybe_corrupt_log_tail(&mut self, node_index: usize) {
        let mut draw = self.seed.draw(Purpose::Heal, 0, 7);
        if draw.percent(60)
            && self.roster.can_repair(&self.nodes, node_index)
            && !self.storages.are_used()
        {
            self.crash(node_index, Some(Duration::from_millis(1)));
            let node = &mut self.nodes[node_index];
            node.impaired |= node.disk.borrow_mut().corrupt(Fault::BIT_ROT, 0, &mut draw);
        }
    }

    /// Waits until all requests finish (V5) and `node_index` is repaired (V9), then transfers
    /// leadership to it.
    pub(super) fn await_repair(
        &mut self,
        heal: &mut Heal,
        node_index: usize,
        waited: Duration,
    ) -> Verdict {
        let timeout_max = self.options.election_timeout_max();
        let leader = self.nodes.leader_of(&heal.healthy);
        let unanswered = self.find_unanswered(&heal.healthy);
        let raft = self.nodes[node_index].process().map(|it| it.replica.raft());
        let unrepaired = raft.and_then(|raft| raft.repairing());
        if let Some((_, leader)) = leader.filter(|_| unanswered.is_none() && unrepaired.is_none()) {
            let to = self.nodes[node_index].id;
            self.enter_stage(heal, Stage::TransferBack(node_index));
            return if leader == node_index {
                Ok(())
            } else {
                self.transfer_leadership(leader, to)
            };
        }
        let waited = waited.saturating_sub(heal.backlog_time);
        let states = || self.nodes.describe(&heal.healthy);
        liveness::check_elected(&heal.healthy, leader, waited, timeout_max, states)?;
        // A client may not have noticed that its member died.
        if waited > timeout_max * 20 + self.options.client_timeout() {
            liveness::check_no_pending_request(unanswered)?;
            liveness::check_repaired(node_index, unrepaired)?;
        }
        Ok(())
    }

    /// If `node_index` leads again, tests that it expires keys (T2) and keeps leading with a slow
    /// disk (V2).
    pub(super) fn check_leads_again(
        &mut self,
        heal: &mut Heal,
        node_index: usize,
        waited: Duration,
    ) -> Verdict {
        let timeout_max = self.options.election_timeout_max();
        if waited < timeout_max * 2 {
            return Ok(());
        }
        let leader = self.nodes.leader_of(&heal.healthy);
        let Some(elected) = leader.filter(|&(_, leader)| leader == node_index) else {
            return self.begin_full_disk(heal);
        };
        self.send_probe(self.short_ttl_write(), node_index);
        self.enter_stage(heal, Stage::AwaitExpiry(elected));
        heal.expiry_window = Some(self.expiry_window(&heal.healthy));
        heal.slow_writer = Some(node_index);
        Ok(())
    }

    /// Checks that the leader stays stable and expires keys while idle.
    pub(super) fn check_expiry(
        &mut self,
        heal: &mut Heal,
        elected: Leader,
        waited: Duration,
    ) -> Verdict {
        liveness::check_leader_stable(
            &heal.healthy,
            Some(elected),
            self.nodes.leader_of(&heal.healthy),
        )?;
        if waited < self.options.election_timeout_max() * 8 + heal.backlog_time {
            return Ok(());
        }
        self.check_nothing_overdue(heal)?;
        self.begin_full_disk(heal)
    }
}
