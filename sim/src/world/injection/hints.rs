//! Gives followers hints that their leader's process has ended: when it has (P14),
//! and without reason (P15).

use std::time::Duration;

use quorate_core::NodeId;
use quorate_core::replica::Input;

use crate::check::Verdict;
use crate::faults::kind::Fault;
use crate::rng::{Draw, Purpose};
use crate::world::Simulation;
use crate::world::event_loop::agenda::Scheduled;
use crate::world::event_loop::streams;

/// A hint on its way to a member.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Hint {
    to: usize,
    peer: NodeId,
    /// The heal phase gets no others, so it shows that the timeouts are enough.
    is_for_scenario: bool,
}

impl Simulation {
    /// Notifies the other members that the process of this one has ended.
    pub(in crate::world) fn schedule_hints(&mut self, ended: usize) {
        if self.ctx.options.intensities.of(Fault::HINTS) == 0 || !self.ctx.is_fault_phase() {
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
            self.ctx.faults.counters.count(Fault::HINTS);
            self.schedule_hint(to, peer, delay);
        }
    }

    pub(in crate::world) fn schedule_hint(&mut self, to: usize, peer: NodeId, delay: Duration) {
        let hint = self.hint(to, peer);
        self.ctx.schedule(delay, Scheduled::Hint(hint));
    }

    const fn hint(&self, to: usize, peer: NodeId) -> Hint {
        Hint {
            to,
            peer,
            is_for_scenario: !self.ctx.is_fault_phase(),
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
                self.deliver_hint(self.hint(to, peer))?;
            }
        }
        Ok(())
    }

    pub(in crate::world) fn deliver_hint(&mut self, hint: Hint) -> Verdict {
        let Hint { to, peer, .. } = hint;
        let is_listening = self.nodes.is_running(to) && self.is_unpaused(to);
        let is_wanted = self.ctx.is_fault_phase() || hint.is_for_scenario;
        if !is_listening || !is_wanted {
            return Ok(());
        }
        self.feed_input(to, Input::PeerGone { peer });
        let local = self.nodes[to].clock.read(self.ctx.now);
        self.checks.on_hint(local, to, peer, self.nodes.replica(to));
        self.request_poll(to)
    }
}
