//! Runs WAL writes, checkpoints, snapshot installations and history reads in virtual time.
//!
//! A *job* is a batch of disk operations that completes after one simulated latency. A *slice* is
//! an immutable file that holds a part of the event history. The *tables* hold the store's last
//! checkpoint. The *reserve* is disk space that is set aside, and released when the disk fills up.
//!
//! If `storages.are_used()`, members run the production storage code, and most functions here
//! delegate to the `storage` module. Otherwise only the WAL is production code.
//!
//! A node's *incarnation* numbers its processes. A fault's `site` is its node and a *sequence
//! number* (`count`), by which a saved plan refers to that occurrence. To *arm* a fault is to
//! decide on it now, although it takes effect later. The number passed with a fault to `injects`,
//! `arms` or `scale` is its probability in percent at full intensity. IDs such as D11 name faults
//! in `faults::catalog`.

use std::time::Duration;

use quorate_core::replica::Input;
use quorate_core::store::{Changes, HistoryLost, SliceId};
use quorate_core::wal::{Files, LogPurge};
use quorate_core::{LogId, Write};

use super::heal::Obstruction;
use super::{Simulation, streams};
use crate::check::{Verdict, Violation, durability, ensure};
use crate::env::disk::SimFiles;
use crate::env::file_system::FileKind;
use crate::env::tables::write_slices;
use crate::faults::kind::Fault;
use crate::faults::schedule::Place;
use crate::rng::Purpose;
use crate::trace::coverage::Mark;
use crate::trace::event::Event;
use crate::world::node::{Checkpointing, LogTask, Retry, WalJob};

/// Set in the sequence number of a history read, so that its faults differ from those of WAL
/// recovery.
const SLICE_READ_BIT: u64 = 1 << 42;
/// Set in the sequence number of the power-cut checks around a snapshot installation.
const INSTALL_BIT: u64 = 1 << 40;
/// At full intensity, one WAL job in this many gets a sync error.
const JOBS_PER_SYNC_ERROR: u64 = 100;

impl Simulation {
    /// Starts the WAL thread's next job, if it is idle.
    pub(crate) fn start_wal_job(&mut self, node_index: usize) -> Verdict {
        if self.nodes[node_index]
            .process()
            .is_none_or(|it| it.writing.is_some())
        {
            return Ok(());
        }
        let job = self.nodes[node_index].jobs;
        if self.storages.are_used() {
            if self.begin_log_step(node_index, job) {
                self.schedule_wal_done(node_index, job);
            }
            return Ok(());
        }
        self.arm_sync_error(node_index, job, JOBS_PER_SYNC_ERROR);
        let disk = self.nodes[node_index].disk.clone();
        let process = self.nodes[node_index].running_mut();
        let host = &mut self.hosts[node_index];
        let (space, purge) = (&mut host.space, &mut host.log_purge);
        let started = process.begin_log_job(&mut space.full_disk, purge, &disk, job);
        let has_job = started == Ok(true);
        // After an error, the WAL must also reject any further use.
        let is_poisoned = started.is_err() && process.wal.prepare().is_err();
        let fails = self.sync_failed(node_index, job, is_poisoned)?;
        let process = self.nodes[node_index].running_mut();
        if fails {
            process.writing = Some(WalJob {
                number: job,
                job: disk.borrow_mut().take_job(),
                writes: Vec::new(),
                // The job carries no trim requests, so none of them lacks space.
                trims: (0, true),
                full: false,
                replaces: false,
                fails,
            });
        } else if let Err(error) = started {
            let description = format!("WAL error at n{node_index}: {error}");
            return Err(Violation::new("wal", &[node_index], description));
        } else if !has_job {
            return Ok(());
        }
        self.schedule_wal_done(node_index, job);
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
            // Crash in the middle of the write (P2).
            let stream = streams::CRASH_IN_WAL_WRITE | node_index as u64;
            let mut draw = self.ctx.draw(Purpose::Fault, stream, incarnation);
            let delay = draw.duration_below(latency);
            self.ctx
                .schedule(delay, Event::crash(node_index, incarnation));
        }
        self.ctx
            .schedule(latency, Event::wal_done(node_index, incarnation, job));
    }

    /// May make a sync of this job fail (D11). At full intensity, that is one job in `one_in`.
    pub(super) fn arm_sync_error(&self, node_index: usize, job: u64, one_in: u64) {
        let intensity = self.ctx.faults.intensity(Fault::SYNC_ERROR);
        if intensity == 0 || self.storages.are_used() {
            return;
        }
        let stream = streams::SYNC_ERROR | node_index as u64;
        let mut draw = self.ctx.draw(Purpose::DiskLatency, stream, job);
        // `intensity` is a percentage.
        let chance = draw.below(100 * one_in) < intensity;
        if self
            .ctx
            .faults
            .should_inject(Fault::SYNC_ERROR, Place::Node(node_index), job, chance)
        {
            self.nodes[node_index]
                .disk
                .borrow_mut()
                .arm_sync_error(&mut draw);
        }
    }

    /// Whether the armed sync error (D11) occurred. If so, core must report it and must not use the
    /// disk afterwards.
    pub(super) fn sync_failed(
        &mut self,
        node_index: usize,
        job: u64,
        is_reported: bool,
    ) -> Result<bool, Violation> {
        let Some(later_operations) = self.nodes[node_index].disk.borrow_mut().disarm_sync_error()
        else {
            return Ok(false);
        };
        self.ctx.record(Fault::SYNC_ERROR, node_index, job);
        ensure(
            is_reported && later_operations == 0,
            "D11",
            &[node_index],
            || format!("n{node_index} must report a failed sync and not use the disk afterwards"),
        )?;
        Ok(true)
    }

    /// Completes a WAL job, and reports its result to the replica.
    pub(super) fn on_wal_done(&mut self, node_index: usize, job: u64) -> Verdict {
        let incarnation = self.nodes[node_index].incarnation;
        let disk = self.nodes[node_index].disk.clone();
        let process = self.nodes[node_index].running_mut();
        let Some(finished) = process.writing.take_if(|it| it.number == job) else {
            return Ok(());
        };
        if self.storages.are_used() {
            return self.finish_log_step(node_index, &finished);
        }
        if finished.fails {
            let stream = streams::DROPPED_DATA | node_index as u64;
            let mut draw = self.ctx.draw(Purpose::DiskLatency, stream, job);
            disk.borrow_mut().fail_sync(finished.job, &mut draw);
            self.exit_on_sync_error(node_index);
            return Ok(());
        }
        disk.borrow_mut().complete(finished.job);
        if finished.replaces {
            disk.borrow_mut().note_overwrite();
        }
        let fullness_changed = finished.full != process.disk_full;
        process.disk_full = finished.full;
        self.checks.on_writes_durable(node_index, &finished.writes);
        let (trims, has_space) = finished.trims;
        self.checks.on_trimmed(node_index, trims, !has_space);
        let host = &mut self.hosts[node_index];
        let purged = host.log_purge.result.take();
        if let Some((_, LogPurge::Awaits(last))) = purged {
            self.checks
                .on_log_rotated(node_index, last, self.ctx.limits.segment_bytes);
        }
        if !finished.full {
            let (bytes, segment) = (process.wal.disk_bytes(), self.ctx.limits.segment_bytes);
            self.checks.check_wal_size(node_index, bytes, segment)?;
        }
        self.recorder().record_durable(node_index, &finished.writes);
        self.coverage.on_durable(node_index, &finished.writes);
        if finished.replaces {
            // Crash soon (P2), to check that overwritten entries do not come back.
            let (within, stream) = (self.ctx.timeout_max() / 4, streams::CRASH_AFTER_OVERWRITE);
            let crash_percent = 50;
            self.nodes
                .arm_crash_within(&mut self.ctx, node_index, within, crash_percent, stream);
        }
        if fullness_changed {
            self.feed_input(node_index, Input::DiskFull(finished.full));
            self.space_keeper().reclaim_space(node_index, None)?;
        }
        if finished.full {
            self.ctx.faults.count(Fault::FULL_DISK);
            self.schedule_wal_retry(node_index);
        }
        if let Some((index, result)) = purged {
            self.step_replica(node_index, Input::LogPurged { index, result })?;
            if !self.nodes.is_current_process(node_index, incarnation) {
                return Ok(());
            }
        }
        if let Some(last) = finished.writes.last() {
            let through = last.seq;
            self.step_replica(node_index, Input::Persisted { through })?;
        } else if fullness_changed {
            self.request_poll(node_index)?;
        }
        // A job that wrote nothing to a full disk is not followed by another at once. The retry
        // scheduled above starts the next one.
        let is_stuck = finished.full && finished.writes.is_empty();
        if is_stuck || !self.nodes.is_current_process(node_index, incarnation) {
            Ok(())
        } else {
            self.start_wal_job(node_index)
        }
    }

    /// Schedules the WAL thread to retry on a full disk (D12).
    pub(super) fn schedule_wal_retry(&mut self, node_index: usize) {
        let incarnation = self.nodes[node_index].incarnation;
        let process = self.nodes[node_index].running_mut();
        if process.retry != Retry::Soon {
            process.retry = Retry::Soon;
            let delay = Duration::from_millis(50);
            self.ctx
                .schedule(delay, Event::wal_retry(node_index, incarnation));
        }
    }

    /// Retries the WAL's work on a full disk.
    pub(super) fn on_wal_retry(&mut self, node_index: usize) -> Verdict {
        let process = self.nodes[node_index].running_mut();
        process.retry = Retry::Now;
        self.start_wal_job(node_index)
    }

    /// Starts writing a checkpoint, which may fail for lack of space (D12).
    pub(super) fn start_checkpoint(&mut self, node_index: usize, changes: Changes) -> Verdict {
        let replica = self.nodes.replica(node_index);
        self.checks.before_checkpoint(node_index, replica);
        self.checks
            .on_checkpoint_start(self.ctx.now, node_index, &changes)?;
        match self.hosts.obstructions.get_mut(&node_index) {
            None => return self.write_checkpoint(node_index, changes),
            Some(Obstruction::Hangs(held)) => *held = Some(Box::new(changes)),
            Some(Obstruction::Fails) => {
                self.feed_input(node_index, Input::CheckpointFailed { changes });
            }
        }
        Ok(())
    }

    /// Hands a checkpoint to the disk.
    pub(super) fn write_checkpoint(&mut self, node_index: usize, changes: Changes) -> Verdict {
        if self.storages.are_used() {
            self.queue_checkpoint(node_index, changes);
            return Ok(());
        }
        self.space_keeper()
            .reclaim_space(node_index, Some(&changes))?;
        let jobs = self.nodes[node_index].jobs;
        let mut draw = self.ctx.draw_at(Purpose::Checkpoint, node_index, jobs);
        let node = &mut self.nodes[node_index];
        let incarnation = node.incarnation;
        let mut files = SimFiles::new(node.disk.clone());
        let has_no_space = node.disk.borrow().has_no_space();
        let full = write_slices(&mut files, &changes).is_err() || has_no_space;
        let job = node.disk.borrow_mut().take_job();
        // Besides failing on a disk that is really full, a checkpoint can fail at random.
        let is_failure_drawn = draw.percent(self.ctx.faults.scale(Fault::FULL_DISK, 30)) && !full;
        let (place, count) = (Place::Node(node_index), streams::FAILED_CHECKPOINT | jobs);
        let fails = self
            .ctx
            .faults
            .try_inject(Fault::FULL_DISK, place, count, is_failure_drawn)
            || full;
        let process = node.running_mut();
        assert!(
            process.checkpoint.is_none(),
            "at most one checkpoint is in flight"
        );
        process.checkpoint = Some(Checkpointing {
            job,
            changes,
            fails,
        });
        let delay = self.nodes.sync_latency(&mut self.ctx, node_index) * 4;
        self.ctx
            .schedule(delay, Event::checkpoint_done(node_index, incarnation));
        Ok(())
    }

    /// Completes a checkpoint, and reports its result to the replica.
    pub(super) fn on_checkpoint_done(&mut self, node_index: usize) -> Verdict {
        // When the faults end, stalled jobs are completed early, so this event may be stale.
        if self.nodes[node_index].running().checkpoint.is_none() {
            return Ok(());
        }
        if self.storages.are_used() {
            return self.step_checkpointer(node_index);
        }
        let node = &mut self.nodes[node_index];
        let process = node.running_mut();
        let Checkpointing {
            job,
            changes,
            fails,
        } = process.checkpoint.take().expect("checked above");
        if fails {
            let written = changes.slices.iter().map(|info| info.id);
            process.abandoned.extend(written);
            // Tell the WAL thread that the checkpoint found the disk full.
            process.backlog.push_back(LogTask::NoRoom);
            node.disk.borrow_mut().complete(job);
            // While a checkpoint is waiting, the reserve stays released so that its retry can use
            // the space. Do that only while faults are injected: the retry can take 32 s, which is
            // longer than the deadlines for recovery once the faults have ended.
            let is_waiting = self.ctx.is_fault_phase();
            self.hosts[node_index]
                .space
                .full_disk
                .set_checkpoint_waiting(is_waiting);
            self.start_wal_job(node_index)?;
            return self.step_replica(node_index, Input::CheckpointFailed { changes });
        }
        process.abandoned.clear();
        node.disk.borrow_mut().complete(job);
        node.tables.put(&changes);
        self.nodes.remove_unused_slices(node_index);
        self.space_keeper()
            .on_checkpoint_written(node_index, &changes)?;
        let applied = changes.applied;
        self.step_replica(node_index, Input::Checkpointed { applied })
    }

    /// Completes the read of a history slice, which may fail (D10).
    pub(super) fn on_slice_read(&mut self, node_index: usize, slice: SliceId) -> Verdict {
        let node = &mut self.nodes[node_index];
        // When the faults end, stalled jobs are completed early, so this event may be stale.
        if !node.running_mut().reading.remove(&slice) {
            return Ok(());
        }
        node.jobs += 1;
        let count = SLICE_READ_BIT | node.jobs;
        let mut draw = self
            .ctx
            .draw_at(Purpose::DISK_CORRUPTION, node_index, count);
        let site = (Place::Node(node_index), count);
        let fails = self.ctx.injects(Fault::READ_ERROR, 30, site, &mut draw);
        let read = (!fails)
            .then(|| self.storages.read_history(&self.nodes, node_index, slice))
            .flatten();
        if fails || read.is_none() && self.storages.may_lose_history {
            self.checks.on_history_unreadable(node_index);
        }
        let events = Err(HistoryLost);
        self.step_replica(
            node_index,
            read.unwrap_or(Input::HistoryRead { slice, events }),
        )
    }

    /// Checks that the disk holds no stray files (B3).
    pub(crate) fn check_files(&mut self, node_index: usize) -> Verdict {
        let node = &self.nodes[node_index];
        let Some(process) = node.process().filter(|_| self.checks.is_enabled()) else {
            return Ok(());
        };
        if self.storages.are_used() {
            return self.auditor().check_idle_files(node_index);
        }
        let files = SimFiles::new(node.disk.clone());
        let names: Vec<_> = files
            .list()
            .unwrap_or_default()
            .into_iter()
            .map(|name| (files.len(&name).unwrap_or_default(), name))
            .collect();
        let spare = self.ctx.limits.spare_segments as u64 * self.ctx.limits.segment_bytes;
        let log = (process.wal.disk_bytes(), spare);
        if process.writing.is_none() && process.backlog.is_empty() {
            durability::check_all_synced(node_index, node.disk.borrow().find_unsynced())?;
        }
        self.checks
            .check_files(node_index, &names, log, &node.kept_slices())
    }

    /// Installs a snapshot. It must replace the tables before the WAL restarts after it.
    pub(super) fn install(&mut self, node_index: usize, last: LogId, write: Write) -> Verdict {
        let received = self.nodes.take_received(node_index, last)?;
        let incarnation = self.nodes[node_index].incarnation;
        let process = self.nodes[node_index].running_mut();
        assert!(
            process.checkpoint.is_none() && process.switching.is_none(),
            "the tables are being written"
        );
        process.switching = Some((received, write));
        process.hide_outcomes();
        let latency = self.nodes.sync_latency(&mut self.ctx, node_index) * 2;
        self.ctx
            .schedule(latency, Event::tables_switched(node_index, incarnation));
        self.nodes.arm_crash_within(
            &mut self.ctx,
            node_index,
            latency,
            20,
            streams::CRASH_IN_SWITCH,
        );
        // Check that a power cut now would lose nothing. This check has an even number, and the one
        // after the tables are replaced has an odd one.
        let count = INSTALL_BIT | (2 * self.transfers.installed);
        self.auditor().check_power_cut(count)
    }

    /// Submits the WAL write that follows a snapshot, once the snapshot has durably replaced the
    /// tables.
    pub(super) fn on_tables_switched(&mut self, node_index: usize) -> Verdict {
        let node = &mut self.nodes[node_index];
        let process = node.running_mut();
        let Some((received, write)) = process.switching.take() else {
            return Ok(());
        };
        process.backlog.push_back(LogTask::Append(write));
        let is_joint = process.replica.raft().configuration().is_joint();
        node.tables = received.tables.clone();
        self.arm_crash_after_switch(node_index);
        self.coverage
            .marks
            .add_if(is_joint, Mark::InstalledInConfiguration);
        self.on_installed(node_index, received.tables.applied);
        self.nodes.remove_unused_slices(node_index);
        let count = INSTALL_BIT | (2 * self.transfers.installed + 1);
        let host = &mut self.hosts[node_index];
        host.receiver.on_installed();
        let (header, slices) = host.verified.take().expect("the snapshot was verified");
        // Slices that the snapshot lists without their content count as evicted.
        let absent = header.slices.iter().filter(|file| file.bytes.is_none());
        self.hosts.markers[node_index]
            .evicted
            .extend(absent.map(|file| file.id));
        self.space_keeper().reset_space_policy(node_index, slices)?;
        self.start_wal_job(node_index)?;
        self.auditor().check_power_cut(count)?;
        self.request_poll(node_index)
    }

    /// May arm a crash (P2) in the WAL write that follows a snapshot. Recovery then finds tables
    /// that are ahead of the log.
    pub(super) fn arm_crash_after_switch(&mut self, node_index: usize) {
        let (stream, jobs) = (streams::CRASH_AFTER_SWITCH, self.nodes[node_index].jobs);
        let mut draw = self
            .ctx
            .draw(Purpose::Fault, stream | node_index as u64, jobs);
        let site = (Place::Node(node_index), stream | jobs);
        if self.ctx.arms(Fault::CRASH_MID_STEP, 40, site, &mut draw) {
            self.nodes[node_index].running_mut().arm_wal_write_crash();
        }
    }

    /// Tells the observers that a snapshot has replaced a member's tables.
    pub(super) fn on_installed(&mut self, node_index: usize, last: LogId) {
        let (coverage, is_changing) = (&mut self.coverage, self.roster.is_changing());
        coverage.on_install(node_index, self.nodes[node_index].running());
        coverage
            .marks
            .add_if(is_changing, Mark::InstalledInConfiguration);
        self.transfers.installed += 1;
        self.checks.on_snapshot_installed(node_index, last);
        self.recorder().record_install(node_index, last);
    }
}
