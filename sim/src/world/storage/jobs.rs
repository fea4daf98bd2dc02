//! Steps the WAL writer, the checkpointer and its collections, and delivers what they report.

use std::collections::BTreeSet;
use std::mem;
use std::sync::{MutexGuard, PoisonError};
use std::time::Duration;

use quorate_core::replica::{Input, Output};
use quorate_core::store::{Changes, SliceId, Store, Value};
use quorate_core::wal::LogPurge;
use quorate_core::{LogId, Write};
use quorate_storage::rows::Bytes;
use quorate_storage::shared::{CheckpointMail, LogMail, Report};

use crate::check::{Verdict, Violation, ensure};
use crate::env::file_system::FileKind;
use crate::faults::kind::Fault;
use crate::marks::Mark;
use crate::rng::Purpose;
use crate::trace;
use crate::trace::event::Event;
use crate::world::Simulation;
use crate::world::event_loop::agenda::Scheduled;
use crate::world::event_loop::streams;
use crate::world::heal::Heal;
use crate::world::member::node::{Checkpointing, LogTask, Retry, WalJob};

const DEFRAGMENT_STREAM: u64 = super::STREAM | 1 << 32;
const FILL_LOG_STREAM: u64 = super::STREAM | 3 << 32;

pub(super) const CHECKPOINT_FILES: [FileKind; 4] = [
    FileKind::Tables,
    FileKind::Values,
    FileKind::History,
    FileKind::BackupLog,
];

#[derive(Clone, Copy, Debug)]
pub(crate) struct StorageEvent {
    node_index: usize,
    incarnation: u64,
    /// The number of a wake-up of the checkpoint thread, or `None` for a step of a collection.
    wake_up: Option<u64>,
}

pub(in crate::world) fn lookup(store: &Store) -> impl Fn(Vec<Bytes>) -> Option<Vec<Vec<Value>>> {
    |keys| Some(keys.iter().map(|key| store.values_of_row(key)).collect())
}

impl Simulation {
    /// Gives the idle WAL thread its mail. Returns whether the caller must schedule a job's end.
    pub(in crate::world) fn begin_log_step(&mut self, node_index: usize, number: u64) -> bool {
        let is_fault_phase = self.ctx.is_fault_phase();
        let process = self.nodes[node_index].running_mut();
        let running = self.storages[node_index].running_mut();
        let (batch, mut trims, mut replaces) = (&mut running.log_batch, 0, false);
        batch.append(&mut running.log_mail);
        for task in process.backlog.drain(..) {
            batch.push(match task {
                LogTask::Append(write) => {
                    running.last_logged = write.install.map_or(running.last_logged, |it| it.index);
                    if let (Some(first), Some(last)) = (write.entries.first(), write.entries.last())
                    {
                        replaces |= first.id.index <= running.last_logged;
                        running.last_logged = last.id.index;
                    }
                    running.unsynced.push_back(write.clone());
                    LogMail::Write(write)
                }
                LogTask::Trim(below) => {
                    trims += 1;
                    LogMail::Trim(below)
                }
                LogTask::NoRoom => LogMail::CheckpointOutOfSpace,
            });
        }
        // Without mail, there is a job only if a retry after a full disk is due.
        if batch.is_empty() && process.retry != Retry::Now {
            return false;
        }
        if !is_fault_phase {
            // The retry of a failed checkpoint can take 32 s, beyond the heal phase's deadlines.
            batch.push(LogMail::CheckpointSucceeded);
        }
        if process.retry == Retry::Now {
            process.retry = Retry::Never;
        }
        process.writing = Some(WalJob {
            number,
            writes: running.unsynced.iter().cloned().collect(),
            trims,
            replaces,
        });
        true
    }

    pub(in crate::world) fn finish_log_step(&mut self, node_index: usize, job: &WalJob) -> Verdict {
        let incarnation = self.nodes[node_index].incarnation;
        // A disk is likely to fill before an install, since the snapshot has just taken much space.
        let mut draw = self
            .ctx
            .draw(Purpose::Fault, FILL_LOG_STREAM, self.ctx.now.0);
        let installs = job.writes.iter().any(|write| write.install.is_some());
        let is_filled = installs
            && self.ctx.is_fault_phase()
            && draw.percent(self.ctx.faults.scale(Fault::FULL_DISK, 60));
        let mut draw = self.auditor().plan_log_audit(node_index, job);
        let storage = self.storages.current(&self.ctx, node_index);
        let files = storage.files.clone();
        let (fullness, failures, refusals) =
            (files.fullness(), files.failures(), files.log_refusals());
        if is_filled {
            files.fill_log();
        }
        storage.arm_sync_error(&self.ctx, node_index, job.number);
        let running = storage.running_mut();
        let result = running.workers.log.step(&mut running.log_batch);
        let log_bytes = running.workers.log.disk_bytes();
        files.set_fullness(fullness);
        let has_sync_failed =
            storage.has_sync_failed(&mut self.ctx, node_index, job.number, result.is_err())?;
        if let Some(midway) = files.take_copy() {
            self.auditor().audit_log(node_index, &midway, &mut draw)?;
            if installs {
                self.auditor().audit(node_index, &midway, &mut draw)?;
            }
        }
        if let Err(error) = result {
            let is_injected = has_sync_failed || files.failures() > failures;
            ensure(is_injected, "D11", &[node_index], || {
                format!("n{node_index} stops although no operation has failed: {error}")
            })?;
            self.exit_on_sync_error(node_index);
            return Ok(());
        }
        self.auditor().check_reserve(node_index)?;
        self.deliver_reports(node_index)?;
        let (trim_requests, lacked_space) = (job.trims, files.log_refusals() > refusals);
        self.checks
            .on_trimmed(node_index, trim_requests, lacked_space);
        if !self.nodes[node_index].running().disk_full {
            self.checks
                .check_wal_size(node_index, log_bytes, self.ctx.limits.segment_bytes)?;
        }
        if job.replaces {
            files.note_overwrite();
            // Crash soon (P2), to check that overwritten entries do not come back.
            let (within, stream) = (self.ctx.timeout_max() / 4, streams::CRASH_AFTER_OVERWRITE);
            self.nodes
                .arm_crash_within(&mut self.ctx, node_index, within, 50, stream);
        }
        self.request_poll(node_index)?;
        if self.nodes.is_current_process(node_index, incarnation) {
            self.start_wal_job(node_index)?;
        }
        Ok(())
    }

    pub(in crate::world) fn queue_checkpoint(&mut self, node_index: usize, changes: Changes) {
        let applied = changes.applied.index;
        self.storages.oracle.learn(&changes);
        let mail = CheckpointMail::Write(Box::new(changes.clone()));
        self.storages[node_index]
            .running_mut()
            .checkpoint_mail
            .push(mail);
        self.nodes[node_index].running_mut().checkpoint = Some(Checkpointing { changes });
        let latency = self.nodes.sync_latency(&mut self.ctx, node_index) * 4
            + self.slow_down_checkpoint(node_index, applied)
            + self
                .storages
                .hang_left(self.ctx.now, node_index, &CHECKPOINT_FILES);
        self.nodes.arm_crash_within(
            &mut self.ctx,
            node_index,
            latency,
            3,
            streams::CRASH_IN_SNAPSHOT_WRITE,
        );
        let incarnation = self.nodes[node_index].incarnation;
        self.ctx
            .schedule(latency, Event::checkpoint_done(node_index, incarnation));
    }

    fn mail_checkpointer(&mut self, node_index: usize, mail: CheckpointMail) {
        let running = self.storages[node_index].running_mut();
        running.checkpoint_mail.push(mail);
        self.wake_checkpointer(node_index, Duration::ZERO);
    }

    /// Schedules the next step of the checkpoint thread, instead of any other.
    pub(in crate::world) fn wake_checkpointer(&mut self, node_index: usize, after: Duration) {
        let running = self.storages[node_index].running_mut();
        running.wake_up += 1;
        let wake_up = Some(running.wake_up);
        self.schedule_storage(node_index, wake_up, after);
    }

    fn schedule_storage(&mut self, node_index: usize, wake_up: Option<u64>, after: Duration) {
        let event = StorageEvent {
            node_index,
            incarnation: self.nodes[node_index].incarnation,
            wake_up,
        };
        let stream = super::STREAM | node_index as u64;
        let mut draw = self.ctx.draw(Purpose::Checkpoint, stream, self.ctx.now.0);
        // Slow collections let checkpoints and snapshots happen between their steps. `calm` has
        // none: a snapshot waits for a defragmentation, and its receiver would rightly step aside.
        let may_be_slow = self.ctx.is_fault_phase() && !self.ctx.options.is_calm();
        let timeout_max = self.ctx.timeout_max();
        let mean = match wake_up {
            None if may_be_slow && draw.one_in(8) => timeout_max / 4,
            None if self.heal.as_ref().is_some_and(Heal::starves_collections) => timeout_max * 100,
            None | Some(_) => Duration::from_micros(200),
        };
        let delay = after + draw.duration_around(mean);
        self.ctx.schedule(delay, Scheduled::Storage(event));
    }

    pub(in crate::world) fn on_storage_event(&mut self, event: StorageEvent) -> Verdict {
        let StorageEvent {
            node_index,
            wake_up,
            ..
        } = event;
        if !self.nodes.is_current_process(node_index, event.incarnation)
            || wake_up.is_some_and(|it| it != self.storages[node_index].running().wake_up)
        {
            return Ok(());
        }
        let is_hung = !self
            .storages
            .hang_left(self.ctx.now, node_index, &CHECKPOINT_FILES)
            .is_zero();
        if is_hung || !self.is_unpaused(node_index) {
            self.schedule_storage(node_index, wake_up, self.ctx.timeout_max() / 4);
            return Ok(());
        }
        let used = self.storages[node_index].files.used();
        self.ctx.trace(trace::STORAGE, node_index, used);
        match wake_up {
            None => self.step_collection(node_index),
            // A step that writes a checkpoint is already scheduled, and will handle all mail.
            Some(_) if self.nodes[node_index].running().checkpoint.is_some() => Ok(()),
            Some(_) => {
                self.step_checkpointer(node_index)?;
                self.maybe_defragment(node_index, event.incarnation)
            }
        }
    }

    fn maybe_defragment(&mut self, node_index: usize, incarnation: u64) -> Verdict {
        let stream = DEFRAGMENT_STREAM | node_index as u64;
        let is_due = (self.ctx.draw(Purpose::Checkpoint, stream, self.ctx.now.0)).one_in(60);
        if !is_due
            || !self.ctx.is_fault_phase()
            || !self.nodes.is_current_process(node_index, incarnation)
        {
            return Ok(());
        }
        self.defragment(node_index)
    }

    pub(in crate::world) fn defragment(&mut self, node_index: usize) -> Verdict {
        let (store, running) = (
            self.nodes.replica(node_index).store(),
            self.storages[node_index].running(),
        );
        let has_finished_one = matches!(**running.shared.defragmented.load(), (1.., Ok(())));
        self.checks.cover_if(has_finished_one, Mark::Defragmented);
        running.shared.defragment(store);
        running.reports().push(Report::Input(Input::CheckpointNow));
        self.deliver_reports(node_index)?;
        self.request_poll(node_index)
    }

    pub(in crate::world) fn step_checkpointer(&mut self, node_index: usize) -> Verdict {
        let now = self.nodes[node_index].clock.read(self.ctx.now);
        let mut draw = self.auditor().plan_midway_audit(node_index);
        let storage = self.storages.current(&self.ctx, node_index);
        let files = storage.files.clone();
        // The WAL thread wakes as often for this, and is between two of its steps.
        storage.running_mut().workers.log.verify(now);
        let store = self.nodes.replica(node_index).store();
        storage.note_shortage(store.revision());
        let space = storage.measure_space(store);
        let running = storage.running_mut();
        let (checkpointer, repairs) = (
            &mut running.workers.checkpoints,
            &running.metrics.files.repairs,
        );
        let repaired = repairs.get();
        checkpointer.step(now, &mut running.checkpoint_mail);
        files.set_tables_full(false);
        checkpointer.check_invariants();
        let (interval, has_repaired) = (checkpointer.check_interval(), repairs.get() > repaired);
        if checkpointer.has_collection_work() && !running.is_collection_scheduled {
            running.is_collection_scheduled = true;
            self.schedule_storage(node_index, None, Duration::ZERO);
        }
        self.auditor().check_reclaiming(node_index, &space)?;
        self.storages[node_index].check_no_false_alarm(&self.ctx, node_index)?;
        self.checks.cover_if(has_repaired, Mark::ValuesRepaired);
        // The volume has copied itself in the middle of this step, if `plan_midway_audit` chose to.
        if let Some(midway) = self.storages[node_index].files.take_copy() {
            self.auditor().audit(node_index, &midway, &mut draw)?;
        }
        self.wake_checkpointer(node_index, interval);
        let incarnation = self.nodes[node_index].incarnation;
        let has_reports = !self.storages[node_index].running().reports().is_empty();
        self.snapshots().abort_transfers(node_index);
        if !has_reports {
            return Ok(());
        }
        self.deliver_reports(node_index)?;
        if self.nodes.is_current_process(node_index, incarnation) {
            self.start_wal_job(node_index)?;
            self.request_poll(node_index)?;
        }
        if self.nodes.is_current_process(node_index, incarnation)
            && self.storages[node_index].running().has_lost_values
        {
            self.restore_lost_values(node_index);
        }
        Ok(())
    }

    fn step_collection(&mut self, node_index: usize) -> Verdict {
        self.storages.current(&self.ctx, node_index);
        let storage = &mut self.storages[node_index];
        let used = storage.files.used();
        let running = storage.running_mut();
        running.workers.checkpoints.step_collection();
        running.workers.checkpoints.check_invariants();
        running.is_collection_scheduled = running.workers.checkpoints.has_collection_work();
        if running.is_collection_scheduled {
            self.schedule_storage(node_index, None, Duration::ZERO);
        }
        // Only a step that has freed space is recorded and audited.
        if self.storages[node_index].files.used() >= used {
            return Ok(());
        }
        self.storages.check_slow_view(node_index)?;
        let is_sending = self.transfers.is_sending(node_index);
        let marks = &mut self.checks.model.marks;
        marks.add(Mark::ValuesCollected);
        marks.add_if(is_sending, Mark::CollectedWhileSending);
        self.auditor().maybe_audit(node_index, 10)
    }

    /// Passes on what the workers have reported, without polling the replica.
    pub(in crate::world) fn deliver_reports(&mut self, node_index: usize) -> Verdict {
        let reports = mem::take(&mut *self.storages[node_index].running().reports());
        for report in reports {
            match report {
                Report::Input(input) => {
                    self.before_storage_input(node_index, &input)?;
                    self.feed_input(node_index, input);
                }
                Report::SnapshotPinned(to, source) => {
                    self.snapshots()
                        .send_pinned_snapshot(node_index, to, source);
                }
                Report::Log(mail) => self.storages[node_index].running_mut().log_mail.push(mail),
                Report::Checkpoint(mail) => {
                    // A received snapshot replaces the checkpoint.
                    if let CheckpointMail::Replace(installed) = &mail {
                        let slices = installed.summary.slices().iter().map(|it| it.id);
                        self.on_tables_replaced(
                            node_index,
                            installed.summary.last(),
                            slices.collect(),
                        );
                    }
                    self.mail_checkpointer(node_index, mail);
                }
            }
        }
        if self.nodes[node_index].running().disk_full {
            self.ctx.faults.count(Fault::FULL_DISK);
            self.schedule_wal_retry(node_index);
        }
        Ok(())
    }

    /// Updates the checkers and the node's record before the replica gets a worker's input.
    #[expect(clippy::wildcard_enum_match_arm, reason = "`Input` is non-exhaustive")]
    fn before_storage_input(&mut self, node_index: usize, input: &Input) -> Verdict {
        let node = &mut self.nodes[node_index];
        match input {
            Input::Persisted { through } => {
                let unsynced = &mut self.storages[node_index].running_mut().unsynced;
                let count = unsynced.partition_point(|write| write.seq <= *through);
                let writes: Vec<Write> = unsynced.drain(..count).collect();
                self.checks.on_writes_durable(node_index, &writes);
                self.recorder().record_durable(node_index, &writes);
                self.coverage.on_durable(node_index, &writes);
                if writes.iter().any(|write| write.install.is_some()) {
                    return self.auditor().maybe_audit(node_index, 100);
                }
            }
            Input::DiskFull(is_full) => {
                node.running_mut().disk_full = *is_full;
                self.storages[node_index].running_mut().was_full |= *is_full;
            }
            Input::HistoryEvicted { through } => {
                return self.auditor().check_eviction(node_index, *through);
            }
            Input::LogPurged {
                result: LogPurge::Awaits(last),
                ..
            } => {
                self.checks
                    .on_log_rotated(node_index, *last, self.ctx.limits.segment_bytes);
            }
            Input::Checkpointed { applied } if node.running().replica.is_switching_tables() => {
                let slices = self.storages[node_index]
                    .running()
                    .workers
                    .checkpoints
                    .slices();
                self.on_tables_replaced(
                    node_index,
                    *applied,
                    slices.iter().map(|it| it.id).collect(),
                );
                self.checks.model.marks.add(Mark::RepairedBySnapshot);
                return self.auditor().maybe_audit(node_index, 100);
            }
            Input::ValuesLost(is_lost) => {
                self.storages[node_index].running_mut().has_lost_values = *is_lost;
                let store = self.nodes.replica(node_index).store();
                self.checks.on_values_lost(node_index, *is_lost, store);
            }
            Input::Checkpointed { applied } => {
                let written = node.running_mut().checkpoint.take();
                let slices = written.iter().flat_map(|it| &it.changes.slices);
                node.tables.slices = slices.map(|slice| slice.id).collect();
                node.tables.applied = *applied;
                return self.auditor().maybe_audit(node_index, 4);
            }
            Input::CheckpointFailed { .. } => node.running_mut().checkpoint = None,
            Input::CheckpointAwaitsSpace => {
                let marks = &mut self.checks.model.marks;
                marks.add(Mark::CheckpointAwaitedSpace);
            }
            Input::Purged { index } => {
                if let Some(start) = self.storages[node_index].running_mut().purge.take() {
                    return self
                        .auditor()
                        .check_purged_files(node_index, *index, &start);
                }
            }
            _ => {}
        }
        Ok(())
    }

    fn on_tables_replaced(&mut self, node_index: usize, last: LogId, slices: BTreeSet<SliceId>) {
        self.nodes[node_index].tables.slices = slices;
        self.nodes[node_index].tables.applied = last;
        let running = self.storages[node_index].running_mut();
        (running.has_refused_snapshot, running.purge) = (false, None);
        running.has_lost_values = false;
        running.installed_snapshots += 1;
        self.on_installed(node_index, last);
    }

    pub(in crate::world) fn on_install_submitted(&mut self, node_index: usize) {
        self.storages[node_index].running_mut().has_snapshot = false;
        self.nodes[node_index].running_mut().hide_outcomes();
        self.arm_crash_after_switch(node_index);
    }

    /// Does the storage's part of `output`. Returns it if the caller must still carry it out.
    #[expect(clippy::wildcard_enum_match_arm, reason = "`Output` is non-exhaustive")]
    pub(in crate::world) fn route_to_storage(
        &mut self,
        node_index: usize,
        output: Output,
    ) -> Result<Option<Output>, Violation> {
        if matches!(
            output,
            Output::Persist(_) | Output::Checkpoint(_) | Output::InstallSnapshot { .. }
        ) {
            let replica = self.nodes.replica(node_index);
            let shared = &self.storages[node_index].running().shared;
            shared.format_gate.require(replica.required_format());
            shared.history.follow_plan(replica.memory_plan());
            if matches!(output, Output::Checkpoint(_)) {
                shared.before_checkpoint(replica.store());
                self.storages
                    .retain_applied(&self.ctx, &self.nodes, node_index);
                self.vary_slow_view(node_index);
            }
        }
        if let Output::ReadHistory { slice } = output {
            let request = self.nodes[node_index]
                .running_mut()
                .replica
                .history_request(slice);
            let running = self.storages[node_index].running_mut();
            running.history_requests.insert(slice, request);
        }
        let mail = match output {
            Output::SendSnapshot { to } => CheckpointMail::PinSnapshot(to),
            Output::DropSnapshot { last } => {
                self.storages[node_index].running_mut().has_snapshot = false;
                CheckpointMail::Discard(last)
            }
            Output::ReadValues(request) => {
                self.start_value_read(node_index, request);
                return Ok(None);
            }
            Output::InstallSnapshot { last } => {
                self.storages[node_index].running_mut().has_snapshot = false;
                self.nodes[node_index].running_mut().hide_outcomes();
                self.checks.on_switch_start(node_index);
                CheckpointMail::Install(last)
            }
            Output::PurgeTables { index } => {
                self.storages[node_index].running_mut().has_purged = true;
                if self.checks.is_enabled() {
                    self.storages.note_purge_start(node_index)?;
                }
                CheckpointMail::Purge(index)
            }
            Output::PurgeLog { index, below } => {
                let running = self.storages[node_index].running_mut();
                running.log_mail.push(LogMail::Purge { index, below });
                return self.start_wal_job(node_index).map(|()| None);
            }
            other => return Ok(Some(other)),
        };
        self.mail_checkpointer(node_index, mail);
        Ok(None)
    }
}

impl super::Running {
    /// Whether a WAL step has switched to the tables of a snapshot, and not finished its write.
    pub(super) fn is_installing(&self) -> bool {
        let reports = self.reports();
        let is_switch = |it: &Report| matches!(it, Report::Checkpoint(CheckpointMail::Replace(_)));
        let is_durable = |it: &Report| matches!(it, Report::Input(Input::Persisted { .. }));
        reports.iter().any(is_switch) && !reports.iter().any(is_durable)
    }

    pub(super) fn reports(&self) -> MutexGuard<'_, Vec<Report>> {
        self.reports.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
