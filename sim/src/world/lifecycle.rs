//! Starts and crashes processes, and corrupts their disks while they are down.
//!
//! A member that has lost log entries is under *repair*: it neither votes nor counts toward a
//! quorum until the leader has sent them again. A node is `impaired` from the corruption until
//! then.

use std::time::Duration;

use quorate_core::Replica;
use quorate_core::replica::Input;

use super::{Simulation, streams};
use crate::check::{Verdict, Violation};
use crate::env::clock::{CLOCK_CREATION, Clock, Time};
use crate::env::disk::LatencyModel;
use crate::env::process;
use crate::env::recovery::{Refusal, recover};
use crate::faults::kind::Fault;
use crate::faults::schedule::Place;
use crate::rng::Purpose;
use crate::trace;
use crate::trace::coverage::Mark;
use crate::trace::event::Event;
use crate::workload::client::AttemptId;
use crate::world::node::{Process, Waiting};

/// Set in the sequence number of a crash during log repair, to tell it from other crashes.
const REPAIR_BIT: u64 = 1 << 32;
/// Set in the sequence number of a sync error during recovery, to tell it from those of WAL jobs.
const RECOVERY_BIT: u64 = 1 << 45;

/// How a process ends.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Termination {
    /// Unsynced writes may be lost.
    PowerLoss,
    /// The page cache survives.
    ProcessExit,
}

impl Simulation {
    /// Begins the recovery of a node that is down, and schedules its end.
    pub(super) fn start(&mut self, node_index: usize) -> Verdict {
        if self.nodes[node_index].dead || !self.nodes[node_index].is_down() {
            return Ok(());
        }
        let incarnation = self.nodes[node_index].incarnation;
        self.arm_sync_error(node_index, RECOVERY_BIT | incarnation, 8);
        let node = &mut self.nodes[node_index];
        let mut draw = self
            .seed
            .draw(Purpose::Replica, node_index as u64, incarnation);
        let mut clock_draw = self
            .seed
            .draw(Purpose::Clock, node_index as u64, incarnation + 1);
        let site = self
            .faults
            .site(Place::Node(node_index), CLOCK_CREATION + incarnation + 1);
        node.clock = Clock::new(self.now, site, &mut clock_draw);
        let (bootstrap, id, limits) = (&self.bootstrap, node.id, self.limits);
        if node.impaired {
            // Discarding corrupt entries needs a new segment, so assume that the operator freed
            // space.
            node.disk.borrow_mut().set_full(false);
        }
        let (impaired, replica_seed) = (node.impaired, draw.next_u64());
        let recovered = if !self.storages.are_used() {
            let (disk, tables) = (&node.disk, &node.tables);
            recover(bootstrap, id, disk, tables, limits, impaired, replica_seed)
        } else {
            self.recover_storage(node_index, &mut draw, replica_seed)?
        };
        if self.sync_failed(node_index, RECOVERY_BIT | incarnation, recovered.is_err())? {
            let disk = &self.nodes[node_index].disk;
            let job = disk.borrow_mut().take_job();
            disk.borrow_mut().fail_sync(job, &mut draw);
            self.exit_on_sync_error(node_index);
            return Ok(());
        }
        let node = &mut self.nodes[node_index];
        match recovered {
            Ok((recovered, wal)) => {
                let job = node.disk.borrow_mut().take_job();
                node.begin_recovery(job, recovered, wal);
            }
            Err(Refusal::Full) => {
                self.faults.count(Fault::FULL_DISK);
                self.retry_start_on_full_disk(node_index);
                return Ok(());
            }
            Err(Refusal::Broken(reason)) if impaired && self.options.exceeds_fault_model() => {
                self.refuse_to_start(node_index, &reason);
                return Ok(());
            }
            Err(Refusal::Broken(reason)) => {
                let description = format!("n{node_index} cannot start from its own disk: {reason}");
                return Err(Violation::new("R11", &[node_index], description));
            }
        }
        let latency = self.disk_latency(node_index, LatencyModel::read_latency)
            + self.disk_latency(node_index, LatencyModel::sync_latency);
        let fails = draw.percent(self.faults.scale(Fault::CRASH_IN_RECOVERY, 60));
        if self.faults.try_inject(
            Fault::CRASH_IN_RECOVERY,
            Place::Node(node_index),
            incarnation,
            fails,
        ) {
            let at = self.now + draw.duration_below(latency);
            self.queue
                .push(at, Event::crash_in_recovery(node_index, incarnation));
        } else {
            self.queue.push(
                self.now + latency,
                Event::recovery_done(node_index, incarnation),
            );
        }
        Ok(())
    }

    /// Ends a node's recovery and starts its replica.
    pub(super) fn on_recovery_done(&mut self, node_index: usize, incarnation: u64) -> Verdict {
        let node = &mut self.nodes[node_index];
        // The heal phase may have completed this job early.
        if node.incarnation != incarnation {
            return Ok(());
        }
        let Some((recovered, wal)) = node.finish_recovery() else {
            return Ok(());
        };
        let applied = recovered.store.applied();
        let (hard_state, start) = (recovered.hard_state, recovered.log_start);
        let (entries, lost_tail) = (&recovered.entries, recovered.held);
        self.watchdog.on_start(node_index);
        self.checks.on_restart(
            self.now, node_index, hard_state, start, entries, applied, lost_tail,
        )?;
        let local = node.clock.read(self.now);
        let log_bytes = self.storages.recovered_log_bytes(node_index);
        self.checks
            .on_wal_recovered(node_index, log_bytes.unwrap_or(wal.disk_bytes()));
        self.on_start_after_rollback(node_index);
        let options = self.select_version(node_index, &recovered);
        let mut replica =
            Replica::with_cluster(self.options.config.clone(), recovered, options, local);
        replica.handle_input(local, Input::SetPolicy(self.policy(node_index)));
        self.restore_purge_marker(node_index, &mut replica, local);
        self.coverage.on_start(node_index, &replica);
        self.nodes[node_index].start(Process::new(replica, wal));
        self.roster.machines[node_index].has_led = false;
        self.start_host(node_index)?;
        self.connect(node_index)?;
        self.log
            .line(self.now, self.trace.steps(), &[node_index], || {
                format!(
                    "n{node_index} starts: {hard_state:?}, log after {start}, applied {applied}"
                )
            });
        self.maybe_crash_in_repair(node_index, incarnation);
        if self.storages.are_used() {
            self.start_storage(node_index)?;
        } else if !self.nodes[node_index].disk.borrow_mut().hold_reserve() {
            // The previous process released the reserve, and the disk is still full (D12).
            let process = self.nodes[node_index].running_mut();
            process.disk_full = true;
            self.hosts[node_index].space.full_disk.on_no_space();
            self.schedule_wal_retry(node_index);
            self.feed_input(node_index, Input::DiskFull(true));
        }
        self.request_poll(node_index)
    }

    /// With a probability of `percent`, schedules a crash (P2) within `latency`. `stream`
    /// selects the random stream.
    pub(super) fn arm_crash_within(
        &mut self,
        node_index: usize,
        latency: Duration,
        percent: u64,
        stream: u64,
    ) {
        let node = &self.nodes[node_index];
        let (incarnation, count) = (node.incarnation, stream | node.jobs);
        let mut draw = self
            .seed
            .draw(Purpose::Fault, stream | node_index as u64, node.jobs);
        let crashes = draw.percent(self.faults.scale(Fault::CRASH_MID_STEP, percent));
        let place = Place::Node(node_index);
        if self
            .faults
            .try_arm(Fault::CRASH_MID_STEP, place, count, crashes)
        {
            let at = self.now + draw.duration_below(latency);
            self.queue.push(at, Event::crash(node_index, incarnation));
        }
    }

    /// May schedule a crash during log repair, which counts as part of recovery (P3).
    fn maybe_crash_in_repair(&mut self, node_index: usize, incarnation: u64) {
        let mut draw = self.seed.draw(
            Purpose::Fault,
            streams::CRASH_IN_REPAIR | node_index as u64,
            incarnation,
        );
        let fails = draw.percent(self.faults.scale(Fault::CRASH_IN_RECOVERY, 60));
        let place = Place::Node(node_index);
        let count = REPAIR_BIT | incarnation;
        if self.nodes[node_index].is_impaired()
            && self
                .faults
                .try_arm(Fault::CRASH_IN_RECOVERY, place, count, fails)
        {
            let after = draw.duration_around(self.options.election_timeout_max() / 10);
            let at = self.now + after;
            self.queue
                .push(at, Event::crash_in_recovery(node_index, incarnation));
        }
    }

    /// Crashes the node (P3) if it is still recovering.
    pub(super) fn on_crash_in_recovery(&mut self, node_index: usize, incarnation: u64) {
        if self.nodes[node_index].incarnation != incarnation {
            return;
        }
        if self.nodes[node_index].process().is_some() {
            if self.heal.is_some() || !self.nodes[node_index].is_impaired() {
                return;
            }
            self.faults.count(Fault::CRASH_IN_RECOVERY);
        }
        self.crash(node_index, Some(Duration::from_millis(1)));
    }

    /// Crashes a node, which starts again after `downtime`, if at all.
    pub(crate) fn crash(&mut self, node_index: usize, downtime: Option<Duration>) {
        self.end_process(node_index, Termination::PowerLoss, downtime);
    }

    /// Ends a process, breaks its clients' connections, and restarts it after `downtime`, if any.
    fn end_process(
        &mut self,
        node_index: usize,
        termination: Termination,
        downtime: Option<Duration>,
    ) {
        let loses_power = termination == Termination::PowerLoss;
        let incarnation = self.nodes[node_index].incarnation;
        let mut draw = self
            .seed
            .draw(Purpose::DiskCrash, node_index as u64, incarnation);
        self.log
            .line(self.now, self.trace.steps(), &[node_index], || {
                format!("n{node_index} crashes")
            });
        self.checks.on_stop(self.now, node_index);
        self.drop_tasks(node_index);
        self.operator.pending.retain(|&(at, _), _| at != node_index);
        let had_unsynced_acks = self.coverage.before_crash(
            node_index,
            &self.nodes[node_index],
            self.transfers.is_sending(node_index),
            self.checks.witness.acknowledged(),
        );
        let counters = self.faults.counters.clone();
        if self.storages.are_used() {
            self.end_storage(node_index, loses_power, &mut draw);
        }
        let node = &mut self.nodes[node_index];
        let site = self.faults.site(Place::Node(node_index), incarnation);
        let Waiting { callers, watchers } = node.crash(loses_power, site, &mut draw);
        self.coverage.after_crash(
            node_index,
            had_unsynced_acks,
            &counters,
            &self.faults.counters,
        );
        if loses_power && !self.storages.are_used() {
            self.maybe_corrupt_disk(node_index, incarnation);
        }
        self.maybe_copy_disk(node_index, incarnation);
        self.nodes[node_index].paused_until = Time(0);
        self.resume(node_index);
        let incarnation = self.nodes[node_index].incarnation;
        self.trace
            .event(self.now, trace::PROCESS_END, node_index as u64, incarnation);
        for caller in callers {
            let AttemptId {
                client,
                operation,
                number,
            } = caller.attempt().id();
            // Some clients notice the broken connection, and the others time out.
            if draw.percent(50) {
                let at = self.now + Duration::from_millis(draw.below(20));
                self.queue
                    .push(at, Event::connection_lost(client, operation, number));
            }
        }
        for (watch, (client, stream)) in watchers {
            self.checks.streams.on_disconnect(watch);
            if let Some(state) = self.clients[client].streams.get_mut(&stream) {
                state.open = None;
                let at = self.now + Duration::from_millis(draw.between(1, 500));
                self.queue.push(at, Event::open_watch(client, stream));
            }
        }
        if let Some(downtime) = downtime {
            self.queue
                .push(self.now + downtime, Event::start(node_index));
        }
    }

    /// Records that a member refuses to start from a corrupt disk. An operator would replace it.
    fn refuse_to_start(&mut self, node_index: usize, reason: &str) {
        self.log
            .line(self.now, self.trace.steps(), &[node_index], || {
                format!("n{node_index} refuses to start: {reason}")
            });
        self.coverage.marks.add(Mark::DamageRefused);
        let node = &mut self.nodes[node_index];
        node.dead = true;
        node.disk.borrow_mut().complete_now();
        self.end_process(node_index, Termination::ProcessExit, None);
    }

    /// May corrupt the disk of a stopped node (D6 to D10). Except in the `beyond` profile, a
    /// majority is spared so that committed entries survive.
    fn maybe_corrupt_disk(&mut self, node_index: usize, incarnation: u64) {
        for fault in [
            Fault::BIT_ROT,
            Fault::ZEROED_RECORDS,
            Fault::MISDIRECTED_WRITE,
            Fault::LOST_WRITE,
            Fault::READ_ERROR,
        ] {
            let mut draw = self.seed.draw(
                Purpose::DISK_CORRUPTION,
                node_index as u64,
                (incarnation << 8) | fault as u64,
            );
            let chance = draw.percent(self.faults.scale(fault, 60));
            let place = Place::Node(node_index);
            let is_spared = !self.roster.can_repair(&self.nodes, node_index)
                && !self.options.exceeds_fault_model();
            if !is_spared && self.faults.should_inject(fault, place, incarnation, chance) {
                let node = &mut self.nodes[node_index];
                let overwrite_percent = self.options.overwrite_percent();
                if node
                    .disk
                    .borrow_mut()
                    .corrupt(fault, overwrite_percent, &mut draw)
                {
                    self.faults.record_and_count(fault, place, incarnation);
                    node.impaired = true;
                }
            }
        }
    }

    /// Ends the process after a failed write or fsync (D11), as production does.
    pub(super) fn exit_on_sync_error(&mut self, node_index: usize) {
        let downtime = self.downtime(node_index, streams::SYNC_ERROR_DOWNTIME);
        self.coverage.on_sync_error(node_index);
        self.end_process(node_index, Termination::ProcessExit, Some(downtime));
    }

    /// Ends a start that found the disk full (D12), and retries later.
    fn retry_start_on_full_disk(&mut self, node_index: usize) {
        self.nodes[node_index].disk.borrow_mut().complete_now();
        let downtime = self.downtime(node_index, streams::FULL_DISK_DOWNTIME);
        self.end_process(node_index, Termination::ProcessExit, Some(downtime));
    }

    /// Cuts a node's power, and restarts it after a random downtime.
    pub(super) fn crash_and_restart(&mut self, node_index: usize) {
        let downtime = self.downtime(node_index, streams::CRASH_DOWNTIME);
        self.crash(node_index, Some(downtime));
    }

    /// Kills the process without a power loss.
    pub(super) fn kill(&mut self, node_index: usize) {
        let downtime = self.downtime(node_index, streams::KILL_DOWNTIME);
        self.end_process(node_index, Termination::ProcessExit, Some(downtime));
    }

    /// The downtime of the process that ends now. `stream` selects the random stream.
    fn downtime(&self, node_index: usize, stream: u64) -> Duration {
        let incarnation = self.nodes[node_index].incarnation;
        let mut draw = self
            .seed
            .draw(Purpose::Fault, stream | node_index as u64, incarnation);
        process::downtime(self.options.election_timeout_max(), &mut draw)
    }
}
