//! Scenario: a leader is partitioned with writes in flight, all of which must get a response.

use std::time::Duration;

use super::{Heal, Stage};
use crate::check::liveness::Leader;
use crate::check::{Verdict, liveness};
use crate::rng::Purpose;
use crate::world::World;

/// The largest log retention or checkpoint size, in bytes, at which a few writes force a snapshot.
const KEPT_MAX: usize = 10_000;

/// The number of large writes that forces a snapshot within that limit.
const LARGE_WRITES: u64 = 6;

impl World {
    /// Sometimes has all clients send writes just as the leader is partitioned.
    pub(super) fn begin_apart(&mut self, heal: &mut Heal) -> Verdict {
        let mut draw = self.seed.draw(Purpose::Heal, 0, 5);
        let (wanted, forgets) = (draw.percent(40), draw.percent(70));
        let wanted = wanted && self.voters().len() > 2 && self.all_may_lead();
        let all = self.voters();
        let Some((term, node_index)) = self.leader_of(&all).filter(|_| wanted) else {
            return self.begin_full(heal);
        };
        let config = &self.options.config;
        let forgets = forgets && config.log_bytes_max.max(config.checkpoint_bytes) <= KEPT_MAX;
        if !forgets && draw.percent(50) {
            self.begin_alone(heal, node_index);
            return Ok(());
        }
        for client in 0..self.options.clients {
            let is_elsewhere = !forgets && client % 4 == 1;
            let node_index = if is_elsewhere {
                self.next_voter(node_index)
            } else {
                node_index
            };
            self.ask_as(client, self.fresh(client), node_index);
            self.send_duplicate(client);
        }
        if forgets {
            // If it can still send, the others commit writes whose outcome it does not learn.
            self.network.isolate(node_index, false, draw.percent(50));
            heal.core.retain(|&other| other != node_index);
            heal.probes = 0;
            self.advance(heal, Stage::Behind(node_index));
        } else {
            for node_index in all {
                self.network.isolate(node_index, false, false);
            }
            self.advance(heal, Stage::Scattered((term, node_index)));
        }
        Ok(())
    }

    /// Writes without `node_index` until the others have compacted the entries that it lacks.
    pub(super) fn behind(
        &mut self,
        heal: &mut Heal,
        node_index: usize,
        waited: Duration,
    ) -> Verdict {
        let leader = self.leader_of(&heal.core);
        let (unit, states) = (self.options.unit(), || self.states(&heal.core));
        liveness::elected(&heal.core, leader, waited, unit * 2, states)?;
        let is_answered = self.clients[self.options.clients].pending.is_none();
        let Some((_, leader)) = leader.filter(|_| is_answered) else {
            if waited > unit * 20 + heal.backlog {
                liveness::answered(self.still_waits(&heal.core))?;
            }
            return Ok(());
        };
        let raft = |node_index: usize| self.nodes[node_index].process().map(|it| it.replica.raft());
        let needs = raft(node_index).map(|raft| raft.committed().next());
        let has = raft(leader).map(|raft| raft.log_start().index.next());
        if needs < has || heal.probes == LARGE_WRITES {
            self.come_together(heal);
            self.advance(heal, Stage::Together);
            return Ok(());
        }
        heal.probes += 1;
        self.send_probe(self.large(), leader);
        Ok(())
    }

    /// Keeps all members partitioned until the leader has stepped down.
    pub(super) fn scattered(&mut self, heal: &mut Heal, led: Leader, waited: Duration) -> Verdict {
        if waited >= self.options.unit() * 2 {
            self.come_together(heal);
            self.advance(heal, Stage::Gathered(led));
        }
        Ok(())
    }

    /// Called after `node_index` has stepped. If it was reelected, sends it another write before it
    /// can commit its earlier entries.
    pub(crate) fn leads_again(&mut self, node_index: usize) {
        let Some(heal) = &mut self.heal else {
            return;
        };
        let Stage::Gathered((term, led)) = heal.stage else {
            return;
        };
        let raft = self.nodes[node_index].process().map(|it| it.replica.raft());
        if node_index == led && raft.is_some_and(|it| it.is_leader() && it.hard_state().term > term)
        {
            heal.stage = Stage::Together;
            self.send_probe(self.fresh(self.options.clients), node_index);
        }
    }

    pub(super) fn come_together(&mut self, heal: &mut Heal) {
        self.network.heal();
        heal.core = self.voters();
    }

    /// Checks that all pending requests finish soon (V5).
    pub(super) fn together(&mut self, heal: &mut Heal, waited: Duration) -> Verdict {
        let unit = self.options.unit();
        let leader = self.leader_of(&heal.core);
        let waits = self.still_waits(&heal.core);
        if leader.is_some() && waits.is_none() {
            return self.begin_full(heal);
        }
        let waited = waited.saturating_sub(heal.backlog);
        let states = || self.states(&heal.core);
        liveness::elected(&heal.core, leader, waited, unit, states)?;
        if waited > unit * 20 {
            liveness::answered(waits)?;
        }
        Ok(())
    }
}
