//! Scenario: an isolated leader with a divergent, possibly corrupt log rejoins and leads again.

use std::time::Duration;

use super::{Heal, Stage};
use crate::check::liveness::Leader;
use crate::check::{Verdict, liveness};
use crate::faults::kind::Fault;
use crate::rng::Purpose;
use crate::world::World;

impl World {
    /// Grants a TTL that expires while the leader is isolated, adding an entry after the clients'.
    pub(super) fn begin_alone(&mut self, heal: &mut Heal, leader: usize) {
        self.send_probe(self.short_lived(), leader);
        self.advance(heal, Stage::Alone(leader));
    }

    /// Isolates the leader. The others continue, and append fewer entries than it does.
    pub(super) fn alone(
        &mut self,
        heal: &mut Heal,
        node_index: usize,
        waited: Duration,
    ) -> Verdict {
        if heal.core.contains(&node_index) {
            self.network.isolate(node_index, false, false);
            heal.core.retain(|&other| other != node_index);
            for client in 0..self.options.clients {
                self.ask_as(client, self.fresh(client), node_index);
                // Duplicates are not retried at other members.
                (0..3).for_each(|_| self.send_duplicate(client));
            }
            self.advance(heal, Stage::Alone(node_index));
            return Ok(());
        }
        let leader = self.leader_of(&heal.core);
        let (unit, states) = (self.options.unit(), || self.states(&heal.core));
        liveness::elected(&heal.core, leader, waited, unit, states)?;
        if leader.is_some() && waited >= unit * 2 {
            self.damage_end(node_index);
            self.come_together(heal);
            self.advance(heal, Stage::Back(node_index));
        }
        Ok(())
    }

    /// Sometimes crashes the isolated leader and corrupts the end of its log.
    fn damage_end(&mut self, node_index: usize) {
        let mut draw = self.seed.draw(Purpose::Heal, 0, 7);
        if draw.percent(60) && self.can_repair(node_index) {
            self.crash(node_index, Some(Duration::from_millis(1)));
            let node = &mut self.nodes[node_index];
            node.impaired |= node.disk.borrow_mut().damage(Fault::D6, 0, &mut draw);
        }
    }

    /// Waits until all requests finish (V5) and `node_index` is repaired (V9), then transfers
    /// leadership to it.
    pub(super) fn back(&mut self, heal: &mut Heal, node_index: usize, waited: Duration) -> Verdict {
        let unit = self.options.unit();
        let leader = self.leader_of(&heal.core);
        let waits = self.still_waits(&heal.core);
        let raft = self.nodes[node_index].process().map(|it| it.replica.raft());
        let owes = raft.and_then(|raft| raft.repairing());
        if let Some((_, leader)) = leader.filter(|_| waits.is_none() && owes.is_none()) {
            let to = self.nodes[node_index].id;
            self.advance(heal, Stage::Again(node_index));
            return match leader == node_index {
                true => Ok(()),
                false => self.transfer_leadership(leader, to),
            };
        }
        let waited = waited.saturating_sub(heal.backlog);
        let states = || self.states(&heal.core);
        liveness::elected(&heal.core, leader, waited, unit, states)?;
        // A client may not have noticed that its member died.
        if waited > unit * 20 + self.options.patience {
            liveness::answered(waits)?;
            liveness::repaired(node_index, owes)?;
        }
        Ok(())
    }

    /// If `node_index` leads again, tests that it expires keys (T2) and keeps leading with a slow
    /// disk (V2).
    pub(super) fn again(
        &mut self,
        heal: &mut Heal,
        node_index: usize,
        waited: Duration,
    ) -> Verdict {
        let unit = self.options.unit();
        if waited < unit * 2 {
            return Ok(());
        }
        let leader = self.leader_of(&heal.core);
        let Some(led) = leader.filter(|&(_, leader)| leader == node_index) else {
            return self.begin_full(heal);
        };
        self.send_probe(self.short_lived(), node_index);
        self.advance(heal, Stage::Due(led));
        heal.working = Some(self.works(&heal.core));
        heal.slow = Some(node_index);
        Ok(())
    }

    /// Checks that the leader stays stable and expires keys while idle.
    pub(super) fn due(&mut self, heal: &mut Heal, led: Leader, waited: Duration) -> Verdict {
        liveness::steady(&heal.core, Some(led), self.leader_of(&heal.core))?;
        if waited < self.options.unit() * 8 + heal.backlog {
            return Ok(());
        }
        self.nothing_overdue(heal)?;
        self.begin_full(heal)
    }
}
