//! Gives followers hints that their leader's process has ended: when it has (P14),
//! and without reason (P15).

use quorate_core::NodeId;
use quorate_core::replica::Input;

use crate::check::Verdict;
use crate::faults::id::FaultId;
use crate::rng::{Draw, Purpose};
use crate::world::Simulation;
use crate::world::event_loop::agenda::Scheduled;
use crate::world::event_loop::streams;

/// A hint on its way to a member.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Hint {
    to: usize,
    peer: NodeId,
}

impl Simulation {
    /// Notifies the other members that the process of this one has ended.
    pub(in crate::world) fn schedule_hints(&mut self, ended: usize) {
        if self.ctx.options.intensities().level(FaultId::HINTS) == 0 {
            return;
        }
        let (peer, stream) = (self.nodes[ended].id, streams::HINT | ended as u64);
        let mut draw = self.ctx.draw(Purpose::Fault, stream, self.ctx.now.0);
        for to in (0..self.nodes.len()).filter(|&it| it != ended) {
            let delay = match draw.below(6) {
                0 => continue,
                // By then the leader may have restarted, and been elected again.
                1 => draw.duration_below(self.ctx.timeout_max() * 2),
                _ => self.network.round_trip(to, ended) * 3 / 2,
            };
            self.ctx.faults.counters.record(FaultId::HINTS);
            self.ctx.schedule(delay, Scheduled::Hint(Hint { to, peer }));
        }
    }

    pub(in crate::world) fn inject_false_hints(
        &mut self,
        node_index: usize,
        draw: &mut Draw,
    ) -> Verdict {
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
    pub(in crate::world) fn deliver_hint(&mut self, Hint { to, peer }: Hint) -> Verdict {
        let is_listening = self.nodes.is_running(to) && self.is_unpaused(to);
        if !is_listening || self.nodes.versions[to].is_old() || !self.ctx.is_fault_phase() {
            return Ok(());
        }
        self.step_replica(to, Input::PeerGone { peer })
    }
}
