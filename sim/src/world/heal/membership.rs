//! V7: after churn, the cluster finishes its membership change and accepts new ones.
//!
//! These stages leave only voters, with which the rest of the heal phase runs.

use std::time::Duration;

use quorate_core::membership::MembershipChange;

use super::{Heal, Stage};
use crate::check::{Verdict, ensure};
use crate::env::network::Direction;
use crate::rng::Purpose;
use crate::trace::event::Event;
use crate::world::Simulation;

/// The time allowed for each stage, in longest election timeouts, on top of catching up.
const TIMEOUTS_MAX: u32 = 40;

impl Simulation {
    /// In half of the runs, cuts off every node that the quorum can do without.
    pub(super) fn begin_finish_change(&mut self, heal: &mut Heal) {
        let mut draw = self.seed.draw(Purpose::Heal, 0, 9);
        let (mut node_indexes, is_minimal) = (self.nodes.in_service(), draw.percent(50));
        draw.shuffle(&mut node_indexes);
        let mut isolated = Vec::new();
        for node_index in node_indexes {
            self.queue.push(self.now, Event::start(node_index));
            isolated.push(node_index);
            if is_minimal && self.roster.can_progress_without(&self.nodes, &isolated) {
                let direction =
                    *draw.pick(&[Direction::Both, Direction::Outgoing, Direction::Incoming]);
                self.network.block(node_index, direction);
            } else {
                heal.healthy.extend(isolated.pop());
            }
        }
        self.enter_stage(heal, Stage::FinishChange);
    }

    /// Waits until no membership change is in progress, then reconnects all nodes.
    pub(super) fn finish_change(&mut self, heal: &mut Heal, waited: Duration) -> Verdict {
        let leader = self
            .nodes
            .leader()
            .and_then(|node_index| self.nodes[node_index].process());
        let term = leader.map(|it| it.replica.raft().hard_state().term);
        // An isolated leader has stepped down after two election timeouts.
        let is_done = waited > self.options.election_timeout_max() * 2
            && term == Some(self.roster.applied.term)
            && !self.roster.is_changing();
        // A change that was approved before the isolation may need the isolated nodes.
        let isolated = self
            .nodes
            .indexes_where(|node_index| !heal.healthy.contains(&node_index));
        if !is_done && self.roster.can_progress_without(&self.nodes, &isolated) {
            return self.await_progress(heal, waited, "the change in progress to finish");
        }
        self.network.heal();
        // A delayed request must not change the members during the later stages.
        self.network.reset_all(self.now);
        // The transport redials, even between nodes that have nothing to send.
        for node_index in self
            .nodes
            .indexes_where(|node_index| self.nodes[node_index].process().is_some())
        {
            self.connect(node_index)?;
        }
        let replaced = *self.operator_draw(2).pick(&self.roster.voters());
        self.enter_stage(heal, Stage::Replace(replaced));
        Ok(())
    }

    /// Adds the reserved machine, promotes all learners and removes `replaced`.
    pub(super) fn replace(
        &mut self,
        heal: &mut Heal,
        replaced: usize,
        waited: Duration,
    ) -> Verdict {
        self.run_operator()?;
        for node_index in self.nodes.indexes_where(|node_index| {
            self.roster.is_removed(node_index) && self.knows_no_member(node_index)
        }) {
            self.decommission(node_index);
        }
        let (reserve, committed) = (self.nodes.len() - 1, self.roster.committed.clone());
        let mut draw = self.operator_draw(3);
        let is_alive = |node_index: usize| {
            !self.nodes[node_index].dead || self.nodes[node_index].process().is_some()
        };
        let awaited = if !self.operator.pending.is_empty() || self.roster.is_changing() {
            "a request to complete"
        } else if !self.roster.is_member(reserve) {
            let change = self
                .operator
                .addition(&self.roster, reserve, draw.percent(30));
            self.submit(change, &mut draw)?;
            "an addition"
        } else if let Some(&id) = committed.configuration().learners.first() {
            if !committed.members()[&id].auto_promote {
                self.submit(MembershipChange::Promote { id }, &mut draw)?;
            }
            "a promotion"
        } else if self.roster.is_member(replaced) {
            self.submit(self.roster.removal(replaced), &mut draw)?;
            "a removal"
        } else if self.nodes.indexes_where(is_alive) != self.roster.voters() {
            "removed members to exit"
        } else {
            self.choose_majority(heal);
            return Ok(());
        };
        self.await_progress(heal, waited, awaited)
    }

    /// Whether all voters known to `node_index` have left, so that none can report its removal.
    fn knows_no_member(&self, node_index: usize) -> bool {
        self.nodes[node_index].process().is_some_and(|process| {
            let (replica, current) = (&process.replica, self.roster.committed.members());
            let mut peers = replica.peer_directory().peers.keys();
            !peers
                .any(|id| current.contains_key(id) && replica.raft().configuration().is_voter(*id))
        })
    }

    /// Fails if the stage has taken too long to reach `awaited`, although a quorum is available.
    fn await_progress(&self, heal: &mut Heal, waited: Duration, awaited: &str) -> Verdict {
        let node_indexes = self.nodes.in_service();
        heal.backlog_time = heal.backlog_time.max(self.backlog_time(&node_indexes));
        if waited <= self.options.election_timeout_max() * TIMEOUTS_MAX + heal.backlog_time * 2 {
            return Ok(());
        }
        // A disk can fail between the leader's health check and the change that relies on it.
        ensure(
            !self.roster.can_progress_without(&self.nodes, &[]),
            "V7",
            &node_indexes,
            || {
                format!(
                    "waited {waited:?} for {awaited} in {:?} with {:?} pending: {}",
                    self.roster.committed.configuration(),
                    self.operator.pending,
                    self.nodes.describe(&node_indexes)
                )
            },
        )?;
        self.enter_stage(heal, Stage::NoQuorum);
        Ok(())
    }
}
