//! Scenario: with full disks, leadership moves if it can and reads keep working (D12).

use std::time::Duration;

use quorate_core::store::{Consistency, Path, Query};

use super::{Heal, Stage};
use crate::check::linearizability::Invocation;
use crate::check::{Verdict, liveness};
use crate::rng::Purpose;
use crate::world::World;
use crate::world::node::LogTask;

/// Enough segments for a few elections.
const FEW_VOTES: usize = 4;

/// Enough segments for when all disks are full, and leadership keeps moving.
pub(super) const MANY_VOTES: usize = 200;

impl World {
    /// Sometimes fills the disk of a member (D12) that leads or is asked to.
    pub(super) fn begin_full(&mut self, heal: &mut Heal) -> Verdict {
        let mut draw = self.seed.draw(Purpose::Heal, 0, 4);
        let (wanted, node_index) = (draw.percent(40), *draw.pick(&self.voters()));
        let all = self.voters();
        let Some((_, leader)) = self.leader_of(&all).filter(|_| wanted) else {
            return self.begin_stop(heal);
        };
        heal.probes = 0;
        if all.len() > 2 && draw.percent(30) && self.all_may_lead() {
            heal.core.retain(|&other| other != leader);
            self.advance(heal, Stage::Cramped(leader));
            return heal
                .core
                .iter()
                .try_for_each(|&other| self.fill(other, MANY_VOTES));
        }
        heal.loses_lead = node_index == leader;
        self.advance(heal, Stage::Full(node_index));
        if all.len() == 1 {
            self.crash(node_index, Some(Duration::from_millis(1)));
            self.nodes[node_index]
                .disk
                .borrow_mut()
                .fill(self.room(FEW_VOTES));
            return Ok(());
        }
        self.fill(node_index, FEW_VOTES)?;
        if node_index != leader {
            let to = self.nodes[node_index].id;
            self.transfer_leadership(leader, to)?;
        }
        Ok(())
    }

    /// Checks that another member soon leads, if there is one, and that reads succeed.
    pub(super) fn full(&mut self, heal: &mut Heal, node_index: usize, waited: Duration) -> Verdict {
        let unit = self.options.unit();
        let all = self.voters();
        let leader = self.leader_of(&all).map(|(_, leader)| leader);
        // It may become leader first, and one transfer message is lost.
        let is_left = waited > unit * 2 && leader.is_some_and(|leader| leader != node_index);
        let is_left = all.len() == 1 || is_left;
        if is_left && heal.probes == 0 {
            self.question(leader.unwrap_or(node_index));
        }
        let mut draw = self.seed.draw(Purpose::Heal, 0, 6);
        if is_left && heal.probes > 0 && all.len() > 2 && draw.percent(50) {
            // Shut it down (P10) while it holds a write for which it has no space.
            return match heal.probes {
                1 if self.clients[self.options.clients].pending.is_none() => {
                    self.send_probe(
                        self.fresh(self.options.clients),
                        leader.unwrap_or(node_index),
                    );
                    Ok(())
                }
                1 => liveness::copes(node_index, false, waited, unit),
                _ => self.ask_to_stop(heal, node_index, None),
            };
        }
        if all.len() == 1 && heal.probes > 0 {
            if waited < unit * 4 {
                return Ok(());
            }
            self.check_cluster_time(heal)?;
        }
        let is_done = is_left && heal.probes > 0;
        liveness::copes(node_index, is_done, waited, unit)?;
        if is_done {
            self.nodes[node_index].disk.borrow_mut().set_full(false);
            return self.begin_stop(heal);
        }
        Ok(())
    }

    /// All followers' disks are full when a write arrives, and then the leader dies or fills up
    /// too. Reads must still succeed and cluster time must advance.
    pub(super) fn check_full_quorum(
        &mut self,
        heal: &mut Heal,
        led: usize,
        waited: Duration,
    ) -> Verdict {
        let unit = self.options.unit();
        if !self.nodes[led].dead && !heal.core.contains(&led) {
            let mut others = heal.core.iter().map(|&node_index| &self.nodes[node_index]);
            let are_full = others.all(|node| node.process().is_some_and(|it| it.disk_full));
            if self.clients[0].pending.is_some() {
                return self.leave_full_quorum(heal, led);
            }
            if are_full {
                self.ask_as(0, self.long_lived(), led);
            }
            return liveness::copes(led, false, waited, unit);
        }
        let leader = self.leader_of(&heal.core);
        if let Some((_, leader)) = leader.filter(|_| heal.probes == 0) {
            self.question(leader);
        }
        liveness::copes(heal.core[0], heal.probes > 0, waited, unit * 2)?;
        if heal.probes > 0 && waited >= unit * 8 {
            self.check_cluster_time(heal)?;
            self.finish();
        }
        Ok(())
    }

    fn leave_full_quorum(&mut self, heal: &mut Heal, led: usize) -> Verdict {
        self.advance(heal, heal.stage);
        if self.seed.draw(Purpose::Heal, 0, 8).percent(50) {
            self.decommission(led);
            return Ok(());
        }
        heal.core = self.voters();
        self.fill(led, MANY_VOTES)
    }

    /// Sends a read to `node_index`, unless a probe is pending.
    fn question(&mut self, node_index: usize) {
        if self.clients[self.options.clients].pending.is_none() {
            let query = Query {
                path: Path::root(),
                recursive: false,
                consistency: Consistency::Linearizable,
            };
            self.send_probe(Invocation::Read(query), node_index);
        }
    }

    /// Fills the disk of `node_index`, leaving `segments` for votes. In a two-member cluster,
    /// neither can lead without the other's vote.
    pub(super) fn fill(&mut self, node_index: usize, segments: usize) -> Verdict {
        let capacity = self.room(segments);
        let node = &mut self.nodes[node_index];
        node.disk.borrow_mut().fill(capacity);
        if let Some(process) = node.process_mut() {
            process.backlog.push_back(LogTask::NoRoom);
        }
        self.kick_log(node_index)
    }

    fn room(&self, segments: usize) -> usize {
        segments * usize::try_from(self.options.segment_bytes).expect("a small segment")
    }
}
