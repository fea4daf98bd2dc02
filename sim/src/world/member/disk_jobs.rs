//! Schedules WAL writes, checkpoints and history reads, which `storage` carries out when due.

use std::time::Duration;

use quorate_core::LogId;
use quorate_core::replica::Input;
use quorate_core::store::{Changes, HistoryLost, SliceId};

use crate::check::Verdict;
use crate::env::file_system::FileKind;
use crate::faults::kind::Fault;
use crate::faults::schedule::Place;
use crate::marks::Mark;
use crate::rng::Purpose;
use crate::trace::event::Event;
use crate::world::Simulation;
use crate::world::event_loop::streams;
use crate::world::heal::Obstruction;
use crate::world::member::node::Retry;

const SLICE_READ_BIT: u64 = 1 << 42;

impl Simulation {
    pub(crate) fn start_wal_job(&mut self, node_index: usize) -> Verdict {
        let node = &self.nodes[node_index];
        let (is_idle, job) = (
            node.process().is_some_and(|it| it.writing.is_none()),
            node.jobs,
        );
        if is_idle && self.begin_log_step(node_index, job) {
            self.schedule_wal_done(node_index, job);
        }
        Ok(())
    }

    fn schedule_wal_done(&mut self, node_index: usize, job: u64) {
        let incarnation = self.nodes[node_index].incarnation;
        let crashes = self.nodes[node_index].running_mut().take_wal_write_crash();
        let heal = self.heal.as_mut();
        let extra = heal.map(|it| it.extra_write_latency(&self.ctx, node_index));
        let latency = self.nodes.sync_latency(&mut self.ctx, node_index)
            + extra.unwrap_or_default()
            + self
                .storages
                .hang_left(self.ctx.now, node_index, &[FileKind::Log]);
        if crashes {
            let stream = streams::CRASH_IN_WAL_WRITE | node_index as u64;
            let mut draw = self.ctx.draw(Purpose::Fault, stream, incarnation);
            let delay = draw.duration_below(latency);
            self.ctx
                .schedule(delay, Event::crash(node_index, incarnation));
        }
        self.ctx
            .schedule(latency, Event::wal_done(node_index, incarnation, job));
    }

    pub(in crate::world) fn on_wal_done(&mut self, node_index: usize, job: u64) -> Verdict {
        let process = self.nodes[node_index].running_mut();
        match process.writing.take_if(|it| it.number == job) {
            Some(finished) => self.finish_log_step(node_index, &finished),
            None => Ok(()),
        }
    }

    pub(in crate::world) fn schedule_wal_retry(&mut self, node_index: usize) {
        let incarnation = self.nodes[node_index].incarnation;
        let process = self.nodes[node_index].running_mut();
        if process.retry != Retry::Soon {
            process.retry = Retry::Soon;
            let delay = Duration::from_millis(50);
            self.ctx
                .schedule(delay, Event::wal_retry(node_index, incarnation));
        }
    }

    pub(in crate::world) fn on_wal_retry(&mut self, node_index: usize) -> Verdict {
        let process = self.nodes[node_index].running_mut();
        process.retry = Retry::Now;
        self.start_wal_job(node_index)
    }

    pub(in crate::world) fn start_checkpoint(
        &mut self,
        node_index: usize,
        changes: Changes,
    ) -> Verdict {
        self.checks.on_checkpoint_start(node_index, &changes)?;
        match self.hosts.obstructions.get_mut(&node_index) {
            None => self.queue_checkpoint(node_index, changes),
            Some(Obstruction::Hangs(held)) => *held = Some(Box::new(changes)),
            Some(Obstruction::Fails) => {
                self.feed_input(node_index, Input::CheckpointFailed { changes });
            }
        }
        Ok(())
    }

    pub(in crate::world) fn on_checkpoint_done(&mut self, node_index: usize) -> Verdict {
        // When the faults end, stalled jobs are completed early, so this event may be stale.
        if self.nodes[node_index].running().checkpoint.is_none() {
            return Ok(());
        }
        // The tables may find no space (D12), although there was some when it was last measured.
        let count = streams::FAILED_CHECKPOINT | self.nodes[node_index].jobs;
        let mut draw = self.ctx.draw_at(Purpose::Checkpoint, node_index, count);
        let site = (Place::Node(node_index), count);
        let fails = self.ctx.injects(Fault::FULL_DISK, 10, site, &mut draw);
        self.storages[node_index].files.set_tables_full(fails);
        self.step_checkpointer(node_index)
    }

    /// Completes the read of a history slice, which may fail (D10).
    pub(in crate::world) fn on_slice_read(&mut self, node_index: usize, slice: SliceId) -> Verdict {
        let node = &mut self.nodes[node_index];
        // When the faults end, stalled jobs are completed early, so this event may be stale.
        if !node.running_mut().reading.remove(&slice) {
            return Ok(());
        }
        node.jobs += 1;
        let count = SLICE_READ_BIT | node.jobs;
        let mut draw = self.ctx.draw_at(Purpose::DiskCorruption, node_index, count);
        let site = (Place::Node(node_index), count);
        let fails = self.ctx.injects(Fault::READ_ERROR, 30, site, &mut draw);
        let (response, reads) = self.storages.read_history(node_index, slice);
        let lacks_values = reads.has_failed() && self.storages.excuses(node_index, &reads);
        if fails
            || response.is_lost() && (lacks_values || self.storages.is_slice_hit(node_index, slice))
        {
            self.checks.on_history_unreadable(node_index);
        }
        let events = Err(HistoryLost);
        let input = match fails {
            true => Input::HistoryRead { slice, events },
            false => Input::HistorySearched(response),
        };
        self.step_replica(node_index, input)
    }

    /// May arm a crash (P2) in the next WAL write, which leaves the tables ahead of the log.
    pub(in crate::world) fn arm_crash_after_switch(&mut self, node_index: usize) {
        let (stream, jobs) = (streams::CRASH_AFTER_SWITCH, self.nodes[node_index].jobs);
        let mut draw = self
            .ctx
            .draw(Purpose::Fault, stream | node_index as u64, jobs);
        let site = (Place::Node(node_index), stream | jobs);
        if self.ctx.arms(Fault::CRASH_MID_STEP, 40, site, &mut draw) {
            self.nodes[node_index].running_mut().arm_wal_write_crash();
        }
    }

    pub(in crate::world) fn on_installed(&mut self, node_index: usize, last: LogId) {
        let process = self.nodes[node_index].running();
        let is_changing =
            self.roster.is_changing() || process.replica.raft().configuration().is_joint();
        self.coverage.on_install(node_index, process);
        let marks = &mut self.coverage.marks;
        marks.add_if(is_changing, Mark::InstalledInConfiguration);
        self.transfers.installed += 1;
        self.checks.on_snapshot_installed(node_index, last);
        self.recorder().record_install(node_index, last);
    }
}
