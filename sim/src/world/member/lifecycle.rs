//! Starts and crashes processes, and corrupts their disks while they are down.

use std::time::Duration;

use quorate_core::membership::ClusterFormat;
use quorate_core::replica::{Input, PurgeStage};
use quorate_core::{Policy, Replica};

use crate::check::{Verdict, Violation, ensure};
use crate::env::clock::{CLOCK_CREATION, Clock, Time};
use crate::env::file_system::Fullness;
use crate::env::process;
use crate::faults::kind::Fault;
use crate::faults::schedule::Place;
use crate::marks::Mark;
use crate::rng::Purpose;
use crate::trace;
use crate::trace::event::Event;
use crate::world::Simulation;
use crate::world::event_loop::streams;
use crate::world::member::node::{Process, Waiting};
use crate::world::member::policy::MemberPolicy;
use crate::world::storage::Recovery;

/// Set in the sequence number of a crash during log repair, to tell it from other crashes.
const REPAIR_BIT: u64 = 1 << 32;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Termination {
    PowerLoss,
    /// The page cache survives.
    ProcessExit,
}

impl Simulation {
    pub(in crate::world) fn start(&mut self, node_index: usize) -> Verdict {
        if self.nodes[node_index].dead || !self.nodes[node_index].is_down() {
            return Ok(());
        }
        let incarnation = self.nodes[node_index].incarnation;
        let node = &mut self.nodes[node_index];
        let mut draw = self.ctx.draw_at(Purpose::Replica, node_index, incarnation);
        let mut clock_draw = self
            .ctx
            .draw_at(Purpose::Clock, node_index, incarnation + 1);
        let site = self
            .ctx
            .faults
            .site(Place::Node(node_index), CLOCK_CREATION + incarnation + 1);
        node.clock = Clock::new(self.ctx.now, site, &mut clock_draw);
        let impaired = node.impaired;
        if impaired {
            // Recovery must create a WAL segment. Assume that the operator has freed space.
            self.storages[node_index].files.set_fullness(Fullness::None);
        }
        let (ctx, nodes, checks) = (&mut self.ctx, &mut self.nodes, &mut self.checks);
        let replica_seed = draw.next_u64();
        match self
            .storages
            .recover(ctx, nodes, checks, node_index, &mut draw, replica_seed)?
        {
            Recovery::Done(recovered) => self.nodes[node_index].begin_recovery(*recovered),
            Recovery::SyncFailed => {
                self.exit_on_sync_error(node_index);
                return Ok(());
            }
            Recovery::DiskFull => {
                self.ctx.faults.count(Fault::FULL_DISK);
                self.exit(node_index, streams::FULL_DISK_DOWNTIME);
                return Ok(());
            }
            Recovery::Refused(reason) if impaired && self.ctx.options.exceeds_fault_model() => {
                self.refuse_to_start(node_index, &reason);
                return Ok(());
            }
            Recovery::Refused(reason) => {
                let description = format!("n{node_index} cannot start from its own disk: {reason}");
                return Err(Violation::new("R11", &[node_index], description));
            }
        }
        let latency = self.nodes.read_latency(&mut self.ctx, node_index)
            + self.nodes.sync_latency(&mut self.ctx, node_index);
        let site = (Place::Node(node_index), incarnation);
        if self
            .ctx
            .injects(Fault::CRASH_IN_RECOVERY, 60, site, &mut draw)
        {
            let crash = Event::crash_in_recovery(node_index, incarnation);
            self.ctx.schedule(draw.duration_below(latency), crash);
        } else {
            let done = Event::recovery_done(node_index, incarnation);
            self.ctx.schedule(latency, done);
        }
        Ok(())
    }

    pub(in crate::world) fn on_recovery_done(
        &mut self,
        node_index: usize,
        incarnation: u64,
    ) -> Verdict {
        let node = &mut self.nodes[node_index];
        // The node may have crashed since, or `end_stalls` completed the recovery early.
        if node.incarnation != incarnation {
            return Ok(());
        }
        let Some(recovered) = node.finish_recovery() else {
            return Ok(());
        };
        let applied = recovered.store.applied();
        let (hard_state, start) = (recovered.hard_state, recovered.log_start);
        let (entries, lost_tail) = (&recovered.entries, recovered.held);
        self.watchdog.on_start(node_index);
        self.checks.on_restart(
            self.ctx.now,
            node_index,
            hard_state,
            start,
            entries,
            applied,
            lost_tail,
        )?;
        let local = node.clock.read(self.ctx.now);
        let log_bytes = self.storages.recovered_log_bytes(node_index);
        self.checks.on_wal_recovered(node_index, log_bytes);
        self.disk_copies
            .on_start(&self.ctx, &mut self.network, &mut self.checks, node_index);
        let versions = &mut self.nodes.versions;
        let (options, upgrade) = versions.select(&self.roster, node_index, &recovered);
        if let Some(mark) = upgrade {
            self.checks.model.marks.add(mark);
        }
        self.checks.on_version(node_index, options.format_max);
        let replica = Replica::builder(recovered, options)
            .config(self.ctx.options.config.clone())
            .policy(self.policy(node_index))
            .purged(self.storages[node_index].layout().purged())
            .start(local);
        let is_purging = replica.purge_stage() != PurgeStage::Done;
        self.checks.cover_if(is_purging, Mark::PurgeResumed);
        self.coverage.on_start(node_index, &replica);
        self.nodes[node_index].start(Process::new(replica));
        self.roster.machines[node_index].has_led = false;
        (self.observations.service).on_start(self.ctx.now, node_index);
        self.hosts.start(&self.ctx, &self.nodes, node_index);
        self.transport().connect(node_index)?;
        self.ctx.log(&[node_index], || {
            format!("n{node_index} starts: {hard_state:?}, log after {start}, applied {applied}")
        });
        self.maybe_crash_in_repair(node_index, incarnation);
        self.storages.start(&self.ctx, &self.nodes, node_index);
        self.wake_checkpointer(node_index, Duration::ZERO);
        self.deliver_reports(node_index)?;
        self.request_poll(node_index)
    }

    /// May schedule a crash during log repair, which counts as part of recovery (P3).
    fn maybe_crash_in_repair(&mut self, node_index: usize, incarnation: u64) {
        let stream = streams::CRASH_IN_REPAIR | node_index as u64;
        let mut draw = self.ctx.draw(Purpose::Fault, stream, incarnation);
        let site = (Place::Node(node_index), REPAIR_BIT | incarnation);
        let is_impaired = self.nodes[node_index].is_impaired();
        if is_impaired && self.ctx.arms(Fault::CRASH_IN_RECOVERY, 60, site, &mut draw) {
            let delay = draw.duration_around(self.ctx.timeout_max() / 10);
            self.ctx
                .schedule(delay, Event::crash_in_recovery(node_index, incarnation));
        }
    }

    /// Crashes the node (P3) if it is still recovering or, in the fault phase, under repair.
    pub(in crate::world) fn on_crash_in_recovery(&mut self, node_index: usize, incarnation: u64) {
        if self.nodes[node_index].incarnation != incarnation {
            return;
        }
        if self.nodes.is_running(node_index) {
            if self.heal.is_some() || !self.nodes[node_index].is_impaired() {
                return;
            }
            self.ctx.faults.count(Fault::CRASH_IN_RECOVERY);
        }
        self.restart(node_index);
    }

    pub(crate) fn crash(&mut self, node_index: usize, downtime: Option<Duration>) {
        self.end_process(node_index, Termination::PowerLoss, downtime);
    }

    fn end_process(
        &mut self,
        node_index: usize,
        termination: Termination,
        downtime: Option<Duration>,
    ) {
        let loses_power = termination == Termination::PowerLoss;
        let incarnation = self.nodes[node_index].incarnation;
        let mut draw = self
            .ctx
            .draw_at(Purpose::DiskCrash, node_index, incarnation);
        self.ctx
            .log(&[node_index], || format!("n{node_index} crashes"));
        self.checks.on_stop(self.ctx.now, node_index);
        self.observations.service.on_stop(node_index);
        self.tasks().drop_tasks(node_index);
        self.operator.pending.retain(|&(at, _), _| at != node_index);
        let had_unsynced_acks = self.coverage.before_crash(
            node_index,
            &self.nodes[node_index],
            self.transfers.is_sending(node_index),
            self.checks.witness.acknowledged(),
        );
        let counters = self.ctx.faults.counters.clone();
        let is_storing = self.storages.snapshot_in_build(node_index).is_some();
        let (ctx, nodes) = (&mut self.ctx, &mut self.nodes);
        let is_installing =
            self.storages
                .end_process(ctx, nodes, node_index, loses_power, &mut draw);
        let marks = &mut self.coverage.marks;
        marks.add_if(is_storing, Mark::CrashWhileStoring);
        marks.add_if(is_installing, Mark::CrashInInstall);
        let Waiting { requests, watchers } = self.nodes[node_index].stop();
        self.schedule_hints(node_index);
        self.coverage.after_crash(
            node_index,
            had_unsynced_acks,
            &counters,
            &self.ctx.faults.counters,
        );
        if loses_power {
            self.maybe_corrupt_disk(node_index, incarnation);
        }
        self.disk_copies
            .on_crash(&self.ctx, &self.nodes, &mut self.storages, node_index);
        self.nodes[node_index].paused_until = Time(0);
        self.nodes.resume(&mut self.ctx, node_index);
        let next_incarnation = self.nodes[node_index].incarnation;
        self.ctx
            .trace(trace::PROCESS_END, node_index, next_incarnation);
        for caller in requests {
            // Some clients notice the broken connection, and the others time out.
            if draw.percent(50) {
                let delay = Duration::from_millis(draw.below(20));
                let lost = Event::connection_lost(caller.attempt().id());
                self.ctx.schedule(delay, lost);
            }
        }
        for (watch, (client, stream)) in watchers {
            self.checks.streams.on_disconnect(watch);
            if let Some(state) = self.clients[client].streams.get_mut(&stream) {
                state.open = None;
                let delay = Duration::from_millis(draw.between(1, 500));
                self.ctx.schedule(delay, Event::open_watch(client, stream));
            }
        }
        if let Some(downtime) = downtime {
            self.ctx.schedule(downtime, Event::start(node_index));
        }
    }

    /// Records that a member refuses to start from a corrupt disk. An operator would replace it.
    fn refuse_to_start(&mut self, node_index: usize, reason: &str) {
        self.ctx.log(&[node_index], || {
            format!("n{node_index} refuses to start: {reason}")
        });
        self.coverage.marks.add(Mark::DamageRefused);
        self.nodes[node_index].dead = true;
        self.end_process(node_index, Termination::ProcessExit, None);
    }

    /// May corrupt the disk of a stopped node (D6 to D10). A majority is spared so that committed
    /// entries survive, except in the `beyond` profile.
    fn maybe_corrupt_disk(&mut self, node_index: usize, incarnation: u64) {
        for fault in [
            Fault::BIT_ROT,
            Fault::ZEROED_RECORDS,
            Fault::MISDIRECTED_WRITE,
            Fault::LOST_WRITE,
            Fault::READ_ERROR,
        ] {
            let mut draw = self.ctx.draw_at(
                Purpose::DiskCorruption,
                node_index,
                (incarnation << 8) | fault as u64,
            );
            let chance = draw.percent(self.ctx.faults.scale(fault, 60));
            let place = Place::Node(node_index);
            let is_spared = !self.roster.can_repair(&self.nodes, node_index)
                && !self.ctx.options.exceeds_fault_model();
            if !is_spared
                && self
                    .ctx
                    .faults
                    .should_inject(fault, place, incarnation, chance)
            {
                let overwrite_percent = self.ctx.options.overwrite_corruption_percent;
                if self.storages[node_index]
                    .files
                    .corrupt_log(fault, overwrite_percent, &mut draw)
                {
                    self.ctx.faults.record_and_count(fault, place, incarnation);
                    self.nodes[node_index].impaired = true;
                    self.storages[node_index].had_corrupt_log = true;
                }
            }
        }
    }

    /// Ends the process after a failed write or fsync (D11), as production does.
    pub(in crate::world) fn exit_on_sync_error(&mut self, node_index: usize) {
        self.coverage.on_sync_error(node_index);
        self.exit(node_index, streams::SYNC_ERROR_DOWNTIME);
    }

    pub(in crate::world) fn crash_and_restart(&mut self, node_index: usize) {
        let downtime = self.downtime(node_index, streams::CRASH_DOWNTIME);
        self.crash(node_index, Some(downtime));
    }

    pub(in crate::world) fn exit(&mut self, node_index: usize, stream: u64) {
        let downtime = self.downtime(node_index, stream);
        self.end_process(node_index, Termination::ProcessExit, Some(downtime));
    }

    fn downtime(&self, node_index: usize, stream: u64) -> Duration {
        let incarnation = self.nodes[node_index].incarnation;
        let mut draw = self
            .ctx
            .draw(Purpose::Fault, stream | node_index as u64, incarnation);
        process::downtime(self.ctx.timeout_max(), &mut draw)
    }

    pub(in crate::world) fn end_faults(&mut self, node_index: usize) {
        self.storages[node_index].files.set_fullness(Fullness::None);
        self.storages.end_faults(node_index);
        self.nodes[node_index].paused_until = Time(0);
        self.nodes[node_index].clock.wake(self.ctx.now);
        self.nodes.resume(&mut self.ctx, node_index);
        self.nodes[node_index].disk_latency.heal();
        let process = self.nodes[node_index].process();
        if process.is_some_and(|process| process.stopping) {
            self.restart(node_index);
        }
        self.restore_lost_values(node_index);
        self.hasten_value_reads(node_index);
        if let Some(process) = self.nodes[node_index].process_mut() {
            process.disarm_crashes();
        }
        // A timer that was delayed (C7) could depose a leader after the faults have ended.
        self.reset_timer(node_index);
        self.end_stalls(node_index);
    }

    fn end_stalls(&mut self, node_index: usize) {
        let incarnation = self.nodes[node_index].incarnation;
        if self.nodes[node_index].is_starting() {
            self.ctx
                .schedule_now(Event::recovery_done(node_index, incarnation));
        }
        let Some(process) = self.nodes[node_index].process() else {
            return;
        };
        let log = process
            .writing
            .as_ref()
            .map(|writing| Event::wal_done(node_index, incarnation, writing.number));
        let checkpoint = process
            .checkpoint
            .as_ref()
            .map(|_| Event::checkpoint_done(node_index, incarnation));
        let storing = self.storages.snapshot_in_build(node_index);
        let storing =
            storing.map(|(number, _)| Event::snapshot_stored(node_index, incarnation, number));
        let reading = process
            .reading
            .iter()
            .map(|&slice| Event::slice_read(node_index, incarnation, slice));
        let completions = log.into_iter().chain(checkpoint).chain(storing);
        for event in completions.chain(reading) {
            self.ctx.schedule_now(event);
        }
    }

    pub(in crate::world) fn restart(&mut self, node_index: usize) {
        self.crash(node_index, Some(Duration::from_millis(1)));
    }

    pub(in crate::world) fn force_upgrade(&mut self, node_index: usize) {
        if self.nodes.versions.install_next(node_index) && self.nodes.is_running(node_index) {
            self.restart(node_index);
        }
    }

    /// Kills all versions below `format` at once, so that no old one runs beside this version.
    pub(in crate::world) fn upgrade_all(&mut self, format: ClusterFormat) {
        let has_rolled = self.nodes.versions.has_finished_rolling(&self.roster);
        self.checks.cover_if(has_rolled, Mark::UpgradedRolling);
        self.nodes.versions.install_everywhere(format);
        for node_index in 0..self.nodes.len() {
            let is_older = self.nodes.versions[node_index].running < format;
            if !is_older || !self.nodes.is_running(node_index) {
                continue;
            }
            // Unequal downtimes often leave a bare majority to activate the format.
            match self.ctx.is_fault_phase() {
                true => self.crash_and_restart(node_index),
                false => self.restart(node_index),
            }
        }
    }

    pub(in crate::world) fn policy(&mut self, node_index: usize) -> Policy {
        let policy = MemberPolicy::of(&self.ctx, node_index);
        policy.map_or_else(Policy::default, |it| it.initial(&mut self.ctx))
    }

    /// Shuts a member down for good once it knows of its removal, as the runtime does.
    pub(in crate::world) fn exit_if_removed(&mut self, node_index: usize) -> Verdict {
        let node = &self.nodes[node_index];
        let knows_removal = node.process().is_some_and(|it| it.replica.is_removed());
        if !knows_removal || node.dead || self.roster.ignores_removal(&self.ctx, node_index) {
            return Ok(());
        }
        ensure(
            self.roster.is_removed(node_index),
            "R13",
            &[node_index],
            || format!("n{node_index} exits although its removal is not committed"),
        )?;
        self.nodes[node_index].dead = true;
        self.shut_down(node_index)
    }

    pub(in crate::world) fn decommission(&mut self, node_index: usize) {
        self.crash(node_index, None);
        self.nodes[node_index].dead = true;
    }

    /// Begins a graceful shutdown (P10), and kills the process if that takes too long.
    pub(in crate::world) fn shut_down(&mut self, node_index: usize) -> Verdict {
        let is_unpaused = self.is_unpaused(node_index);
        let incarnation = self.nodes[node_index].incarnation;
        let process = self.nodes[node_index].process_mut();
        let Some(process) = process.filter(|process| is_unpaused && !process.stopping) else {
            return Ok(());
        };
        process.stopping = true;
        self.observations.service.on_stop(node_index);
        let delay = self.ctx.timeout_max() * 4;
        self.ctx
            .schedule(delay, Event::shutdown_timeout(node_index, incarnation));
        self.step_replica(node_index, Input::Shutdown)
    }
}
