//! Slow checkpoints (D19). Storage writes a checkpoint in one step, so this reports the progress
//! that its worker would have made until then.

use std::time::Duration;

use quorate_core::Index;
use quorate_core::raft::Entry;
use quorate_core::replica::Input;

use crate::check::Verdict;
use crate::faults::kind::Fault;
use crate::faults::schedule::Place;
use crate::rng::Purpose;
use crate::world::Simulation;
use crate::world::event_loop::agenda::Scheduled;
use crate::world::event_loop::streams;

const REPORTS: u32 = 50;

#[derive(Clone, Copy, Debug)]
pub(crate) struct ProgressReport {
    node_index: usize,
    incarnation: u64,
    percent: u64,
}

impl Simulation {
    /// How much longer the checkpoint through `applied`, which begins now, takes.
    pub(in crate::world) fn slow_down_checkpoint(
        &mut self,
        node_index: usize,
        applied: Index,
    ) -> Duration {
        if self.ctx.options.has_one_slow_disk() {
            let (slow, leader) = (&mut self.observations.service.slow, self.nodes.leader());
            *slow = slow.or(leader);
            if *slow != Some(node_index) {
                return Duration::ZERO;
            }
        }
        let (node, stream) = (&self.nodes[node_index], streams::SLOW_CHECKPOINT);
        let (incarnation, site) = (node.incarnation, (Place::Node(node_index), node.jobs));
        let mut draw = (self.ctx).draw(Purpose::Fault, stream | node_index as u64, node.jobs);
        if !self
            .ctx
            .injects(Fault::SLOW_CHECKPOINT, 100, site, &mut draw)
        {
            return Duration::ZERO;
        }
        let replica = self.nodes.replica(node_index);
        let saved = replica.checkpointed().index.0 + 1..=applied.0;
        let entries = saved.filter_map(|index| replica.raft().entry(Index(index)));
        let bytes = entries.map(Entry::weight).sum::<usize>() as u64;
        // The rate is exact, since a member that is a little slower for long must step aside.
        let millis = bytes * 1_000 / self.ctx.options.checkpoint_rate();
        let time = Duration::from_millis(millis);
        // The final syncs take up to twice as long as the work, and report nothing.
        let interval = time / *draw.pick(&[1, 2, 3]) / (REPORTS + 1);
        // The work is not proportional to the time: this percentage is done after half of it.
        let half = draw.between(30, 70);
        for number in 1..=REPORTS {
            let step = u64::from(number * 100 / REPORTS);
            let percent = (half * step.min(50) + (100 - half) * step.saturating_sub(50)) / 50;
            let report = ProgressReport {
                node_index,
                incarnation,
                percent,
            };
            (self.ctx).schedule(interval * number, Scheduled::CheckpointProgress(report));
        }
        time
    }

    pub(in crate::world) fn report_progress(&mut self, report: ProgressReport) -> Verdict {
        let (node_index, done) = (report.node_index, report.percent);
        // When the faults end, the checkpoint is completed early.
        if !self.ctx.is_fault_phase()
            || !self
                .nodes
                .is_current_process(node_index, report.incarnation)
        {
            return Ok(());
        }
        self.step_replica(node_index, Input::CheckpointProgress { done, total: 100 })
    }
}
