//! Runs WAL writes, checkpoints and history reads in virtual time.

use std::time::Duration;

use quorate_core::replica::Input;
use quorate_core::store::{HistoryLost, SliceId};
use quorate_core::wal::{Files, LogPurge};

use super::World;
use crate::check::{Verdict, Violation, durability, ensure, reclaim};
use crate::env::clock::nanos;
use crate::env::disk::{LatencyModel, SimFiles};
use crate::env::tables::{read_slice, write_slices};
use crate::faults::kind::Fault;
use crate::faults::schedule::{FaultSite, Place};
use crate::rng::{Draw, Purpose};
use crate::world::event::Event;
use crate::world::node::{Checkpointing, LogTask, Process, Retry, Writing};

/// Separates the occasions of history reads from those of WAL recovery.
const SLICES: u64 = 1 << 42;

impl World {
    /// Starts the WAL thread's next job, if it is idle.
    pub(crate) fn kick_log(&mut self, node_index: usize) -> Verdict {
        if self.nodes[node_index]
            .process()
            .is_none_or(|it| it.writing.is_some())
        {
            return Ok(());
        }
        let job = self.nodes[node_index].jobs;
        self.arm_sync_error(node_index, job, 100);
        let disk = self.nodes[node_index].disk.clone();
        let process = self.nodes[node_index].process_mut().expect("checked above");
        let host = self.hosts[node_index].as_mut().expect("the process runs");
        let (space, purge) = (&mut host.space, &mut host.log_purge);
        let started = process.begin_log_job(&mut space.full_disk, purge, &disk, job);
        if let Ok(Some(mut facts)) = started {
            facts.is_waiting |= space.is_checkpoint_waiting;
            reclaim::full_disk(node_index, facts)?;
        }
        let mut started = started.map(|facts| facts.is_some());
        // After an error, the WAL must also reject any further use.
        let is_poisoned = started.is_err() && process.wal.prepare().is_err();
        let fails = self.sync_failed(node_index, job, is_poisoned)?;
        let incarnation = self.nodes[node_index].incarnation;
        let process = self.nodes[node_index].process_mut().expect("checked above");
        if fails {
            process.writing = Some(Writing {
                number: job,
                job: disk.borrow_mut().take_job(),
                writes: Vec::new(),
                trims: (0, true),
                full: false,
                replaces: false,
                fails,
            });
            started = Ok(true);
        }
        match started {
            Ok(false) => Ok(()),
            Ok(true) => {
                let crashes_now = std::mem::take(&mut process.log_fuse);
                let latency = self.disk_latency(node_index, LatencyModel::sync_latency)
                    + self.extra_write_latency(node_index);

                if crashes_now {
                    // Crash in the middle of the write (P2).
                    let mut draw =
                        self.seed
                            .draw(Purpose::Fault, (1 << 34) | node_index as u64, incarnation);
                    let at = self.now + Duration::from_nanos(draw.below(nanos(latency)));
                    self.queue.push(
                        at,
                        Event::Burn {
                            seat: node_index,
                            incarnation,
                        },
                    );
                }
                self.queue.push(
                    self.now + latency,
                    Event::LogDone {
                        seat: node_index,
                        incarnation,
                        job,
                    },
                );
                Ok(())
            }
            Err(error) => {
                let description = format!("WAL error at n{node_index}: {error}");
                Err(Violation::new("wal", &[node_index], description))
            }
        }
    }

    /// D11: at full intensity, arms a sync error for one job in `one_in`.
    pub(super) fn arm_sync_error(&self, node_index: usize, job: u64, one_in: u64) {
        let intensity = self.fates.dials.of(Fault::D11);
        if intensity == 0 {
            return;
        }
        let mut draw = self
            .seed
            .draw(Purpose::DiskLatency, (1 << 32) | node_index as u64, job);
        let chance = draw.below(100 * one_in) < intensity;
        if self
            .fates
            .allow(Fault::D11, Place::Node(node_index), job, chance)
        {
            self.nodes[node_index]
                .disk
                .borrow_mut()
                .arm_sync_error(&mut draw);
        }
    }

    /// D11: whether the armed error occurred. If so, core must report it and leave the disk alone.
    pub(super) fn sync_failed(
        &mut self,
        node_index: usize,
        job: u64,
        is_reported: bool,
    ) -> Result<bool, Violation> {
        let Some(later) = self.nodes[node_index].disk.borrow_mut().disarm_sync_error() else {
            return Ok(false);
        };
        self.fates.note(Fault::D11, Place::Node(node_index), job);
        ensure(is_reported && later == 0, "D11", &[node_index], || {
            format!("n{node_index} hides a failed sync or uses the disk after it")
        })?;
        Ok(true)
    }

    pub(super) fn log_done(&mut self, node_index: usize, incarnation: u64, job: u64) -> Verdict {
        if !self.is(node_index, incarnation) {
            return Ok(());
        }
        let disk = self.nodes[node_index].disk.clone();
        let process = self.nodes[node_index]
            .process_mut()
            .expect("this incarnation is running");
        let Some(writing) = process.writing.take_if(|writing| writing.number == job) else {
            return Ok(());
        };
        if writing.fails {
            let mut draw = self
                .seed
                .draw(Purpose::DiskLatency, (1 << 33) | node_index as u64, job);
            disk.borrow_mut().fail(writing.job, &mut draw);
            self.gives_up(node_index);
            return Ok(());
        }
        disk.borrow_mut().complete(writing.job);
        if writing.replaces {
            disk.borrow_mut().seam();
        }
        let changed = writing.full != process.disk_full;
        process.disk_full = writing.full;
        self.checks.durable(node_index, &writing.writes);
        let (trims, has_space) = writing.trims;
        self.checks.trimmed(node_index, trims, !has_space);
        let host = self.hosts[node_index].as_mut().expect("the process runs");
        let purged = host.log_purge.result.take();
        if let Some((_, LogPurge::Awaits(last))) = purged {
            self.checks
                .log_rotated(node_index, last, self.limits.segment_bytes);
        }
        if !writing.full {
            let (bytes, segment) = (process.wal.disk_bytes(), self.limits.segment_bytes);
            self.checks.log_holds(node_index, bytes, segment)?;
        }
        self.see_durable(node_index, &writing.writes);
        self.marking.durable(node_index, &writing.writes);
        if writing.replaces {
            // Crash soon (P2), to check that overwritten entries do not come back.
            self.arm_crash_within(node_index, self.options.unit() / 4, 50, 1 << 37);
        }
        if changed {
            self.absorb(node_index, Input::DiskFull(writing.full));
            self.reclaim_space(node_index, None)?;
        }
        if writing.full {
            self.fates.count(Fault::D12);
            self.schedule_disk_space_check(node_index);
        }
        if let Some((index, result)) = purged {
            self.input(node_index, Input::LogPurged { index, result })?;
            if !self.is(node_index, incarnation) {
                return Ok(());
            }
        }
        if let Some(last) = writing.writes.last() {
            let through = last.seq;
            self.input(node_index, Input::Persisted { through })?;
        } else if changed {
            self.take_turn(node_index)?;
        }
        let is_stuck = writing.full && writing.writes.is_empty();
        if is_stuck || !self.is(node_index, incarnation) {
            Ok(())
        } else {
            self.kick_log(node_index)
        }
    }

    /// Schedules the WAL thread to retry on a full disk (D12).
    pub(super) fn schedule_disk_space_check(&mut self, node_index: usize) {
        let incarnation = self.nodes[node_index].incarnation;
        let process = self.nodes[node_index]
            .process_mut()
            .expect("the node's WAL is running");
        if process.retry != Retry::Soon {
            process.retry = Retry::Soon;
            let at = self.now + Duration::from_millis(50);
            self.queue.push(
                at,
                Event::LogRetry {
                    seat: node_index,
                    incarnation,
                },
            );
        }
    }

    /// Runs that retry.
    pub(super) fn check_disk_space(&mut self, node_index: usize, incarnation: u64) -> Verdict {
        if !self.is(node_index, incarnation) {
            return Ok(());
        }
        let process = self.nodes[node_index]
            .process_mut()
            .expect("this incarnation");
        process.retry = Retry::Now;
        self.kick_log(node_index)
    }

    pub(super) fn checkpoint(
        &mut self,
        node_index: usize,
        changes: quorate_core::store::Changes,
    ) -> Verdict {
        if let Some(process) = self.nodes[node_index].process() {
            self.checks.before_checkpoint(node_index, &process.replica);
        }
        self.checks.saves(self.now, node_index, &changes)?;
        self.reclaim_space(node_index, Some(&changes))?;
        let jobs = self.nodes[node_index].jobs;
        let mut draw = self.seed.draw(Purpose::Checkpoint, node_index as u64, jobs);
        let node = &mut self.nodes[node_index];
        let incarnation = node.incarnation;
        let mut files = SimFiles::new(node.disk.clone());
        let is_stuffed = node.disk.borrow().is_stuffed();
        let full = write_slices(&mut files, &changes).is_err() || is_stuffed;
        let job = node.disk.borrow_mut().take_job();
        let fails = draw.percent(self.fates.dials.scale(Fault::D12, 30)) && !full;
        let (place, count) = (Place::Node(node_index), (1 << 36) | jobs);
        let fails = self.fates.strikes(Fault::D12, place, count, fails) || full;
        let process = node
            .process_mut()
            .expect("only a running member checkpoints");
        assert!(
            process.checkpoint.is_none(),
            "one checkpoint in flight at most"
        );
        process.checkpoint = Some(Checkpointing {
            job,
            changes,
            fails,
        });
        let at = self.now + self.disk_latency(node_index, LatencyModel::sync_latency) * 4;
        self.queue.push(
            at,
            Event::CheckpointDone {
                seat: node_index,
                incarnation,
            },
        );
        Ok(())
    }

    pub(super) fn checkpoint_done(&mut self, node_index: usize, incarnation: u64) -> Verdict {
        if !self.is(node_index, incarnation) {
            return Ok(());
        }
        let node = &mut self.nodes[node_index];
        let process = node.process_mut().expect("this incarnation is running");
        // The heal phase may have completed this job early.
        let Some(Checkpointing {
            job,
            changes,
            fails,
        }) = process.checkpoint.take()
        else {
            return Ok(());
        };
        if fails {
            let written = changes.slices.iter().map(|info| info.id);
            process.abandoned.extend(written);
            process.backlog.push_back(LogTask::NoRoom);
            node.disk.borrow_mut().complete(job);
            // The retry can take 32 s, which is more than the heal phase allows for.
            let is_waiting = self.chaos_ended.is_none();
            self.host_mut(node_index)
                .space
                .set_checkpoint_waiting(is_waiting);
            self.kick_log(node_index)?;
            return self.input(node_index, Input::CheckpointFailed { changes });
        }
        process.abandoned.clear();
        node.disk.borrow_mut().complete(job);
        node.tables.put(&changes);
        self.sweep_slices(node_index);
        self.on_checkpoint_written(node_index, &changes)?;
        let applied = changes.applied;
        self.input(node_index, Input::Checkpointed { applied })
    }

    /// Completes the read of a history slice, which may fail (D10).
    pub(super) fn slice_read(&mut self, node_index: usize, slice: SliceId) -> Verdict {
        let node = &mut self.nodes[node_index];
        // The heal phase may have completed this job early.
        let is_awaited = |process: &mut Process| process.reading.remove(&slice);
        if !node.process_mut().is_some_and(is_awaited) {
            return Ok(());
        }
        node.jobs += 1;
        let count = SLICES | node.jobs;
        let mut draw = self.seed.draw(Purpose::Damage, node_index as u64, count);
        let fails = draw.percent(self.fates.dials.scale(Fault::D10, 30));
        let place = Place::Node(node_index);
        let events = if self.fates.strikes(Fault::D10, place, count, fails) {
            self.checks.history_unreadable(node_index);
            Err(HistoryLost)
        } else {
            read_slice(&SimFiles::new(self.nodes[node_index].disk.clone()), slice)
        };
        self.input(node_index, Input::HistoryRead { slice, events })
    }

    /// Checks that the disk holds no stray files (B3).
    pub(crate) fn look_at_files(&self, node_index: usize) -> Verdict {
        let node = &self.nodes[node_index];
        let Some(process) = node.process().filter(|_| self.checks.are_on()) else {
            return Ok(());
        };
        let files = SimFiles::new(node.disk.clone());
        let names = files.list().unwrap_or_default().into_iter();
        let names = names.map(|name| (files.len(&name).unwrap_or_default(), name));
        let names: Vec<_> = names.collect();
        let spare = self.limits.spare_segments as u64 * self.limits.segment_bytes;
        let log = (process.wal.disk_bytes(), spare);
        if process.writing.is_none() && process.backlog.is_empty() {
            durability::all_synced(node_index, node.disk.borrow().volatile())?;
        }
        self.checks
            .on_disk(node_index, &names, log, &node.kept_slices())
    }

    pub(super) fn disk_latency(
        &mut self,
        node_index: usize,
        latency: fn(&LatencyModel, &mut FaultSite<'_>, &mut Draw) -> Duration,
    ) -> Duration {
        let node = &mut self.nodes[node_index];
        node.jobs += 1;
        let mut draw = self
            .seed
            .draw(Purpose::DiskLatency, node_index as u64, node.jobs);
        let mut here = self.fates.at(Place::Node(node_index), node.jobs);
        latency(&node.pace, &mut here, &mut draw)
    }
}
