//! Gives followers hints that their leader's process has ended: in response to their checks (P14),
//! and without reason (P15).

use quorate_core::NodeId;
use quorate_core::replica::Input;

use super::agenda::Scheduled;
use super::{Simulation, streams};
use crate::check::Verdict;
use crate::faults::id::FaultId;
use crate::rng::{Draw, Purpose};

/// A hint on its way to a member.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Hint {
    to: usize,
    peer: NodeId,
}

impl Simulation {
    /// Runs the check that a member asks for, if any.
    pub(super) fn check_leader_process(&mut self, to: usize) {
        let Some(peer) = self.nodes[to].running_mut().replica.take_leader_check() else {
            return;
        };
        let is_gone = |&it: &usize| self.nodes[it].id == peer && !self.nodes.is_running(it);
        let has_hints = self.ctx.options.intensities().level(FaultId::HINTS) > 0;
        let Some(leader) = (0..self.nodes.len()).find(is_gone).filter(|_| has_hints) else {
            return;
        };
        let mut draw = self
            .ctx
            .draw(Purpose::Fault, streams::HINT | to as u64, self.ctx.now.0);
        let delay = match draw.below(4) {
            0 => return,
            // By then the leader may have restarted, and been elected again.
            1 => draw.duration_below(self.ctx.timeout_max() * 2),
            _ => self.network.round_trip(to, leader),
        };
        self.ctx.faults.counters.record(FaultId::HINTS);
        self.ctx.schedule(delay, Scheduled::Hint(Hint { to, peer }));
    }

    pub(super) fn inject_false_hints(&mut self, node_index: usize, draw: &mut Draw) -> Verdict {
        let is_for_all = draw.percent(50);
        for to in (0..self.nodes.len()).filter(|&it| is_for_all || it == node_index) {
            let process = self.nodes[to].process();
            if let Some(peer) = process.and_then(|it| it.replica.raft().leader()) {
                self.deliver_hint(Hint { to, peer })?;
            }
        }
        Ok(())
    }

    /// The heal phase gets none, so it shows that the timeouts are enough.
    pub(super) fn deliver_hint(&mut self, Hint { to, peer }: Hint) -> Verdict {
        let is_listening = self.nodes.is_running(to) && self.is_unpaused(to);
        if !is_listening || self.nodes.versions[to].is_old() || !self.ctx.is_fault_phase() {
            return Ok(());
        }
        self.step_replica(to, Input::PeerGone { peer })
    }
}
