//! Runs WAL writes, checkpoints and history reads in virtual time.

use std::time::Duration;

use quorate_core::replica::Input;
use quorate_core::store::{HistoryLost, SliceId};
use quorate_core::wal::Files;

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
    pub(crate) fn kick_log(&mut self, seat: usize) -> Verdict {
        if self.nodes[seat]
            .process()
            .is_none_or(|it| it.writing.is_some())
        {
            return Ok(());
        }
        let job = self.nodes[seat].jobs;
        self.arm_sync_error(seat, job, 100);
        let disk = self.nodes[seat].disk.clone();
        let process = self.nodes[seat].process_mut().expect("checked above");
        let space = &mut self.hosts[seat].as_mut().expect("it runs").space;
        let started = process.begin_log_job(&mut space.full_disk, &disk, job);
        if let Ok(Some(mut facts)) = started {
            facts.is_waiting |= space.is_checkpoint_waiting;
            reclaim::full_disk(seat, facts)?;
        }
        let mut started = started.map(|facts| facts.is_some());
        // After an error, the WAL must also reject any further use.
        let is_poisoned = started.is_err() && process.wal.prepare().is_err();
        let fails = self.sync_failed(seat, job, is_poisoned)?;
        let incarnation = self.nodes[seat].incarnation;
        let process = self.nodes[seat].process_mut().expect("checked above");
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
                let burns = std::mem::take(&mut process.log_fuse);
                let latency =
                    self.disk_latency(seat, LatencyModel::sync_latency) + self.dawdles(seat);

                if burns {
                    // Crash in the middle of the write (P2).
                    let mut draw =
                        self.seed
                            .draw(Purpose::Fault, (1 << 34) | seat as u64, incarnation);
                    let at = self.now + Duration::from_nanos(draw.below(nanos(latency)));
                    self.queue.push(at, Event::Burn { seat, incarnation });
                }
                self.queue.push(
                    self.now + latency,
                    Event::LogDone {
                        seat,
                        incarnation,
                        job,
                    },
                );
                Ok(())
            }
            Err(error) => {
                let what = format!("WAL error at n{seat}: {error}");
                Err(Violation::new("wal", &[seat], what))
            }
        }
    }

    /// D11: at full intensity, arms a sync error for one job in `one_in`.
    pub(super) fn arm_sync_error(&self, seat: usize, job: u64, one_in: u64) {
        let intensity = self.fates.dials.of(Fault::D11);
        if intensity == 0 {
            return;
        }
        let mut draw = self
            .seed
            .draw(Purpose::DiskLatency, (1 << 32) | seat as u64, job);
        let chance = draw.below(100 * one_in) < intensity;
        if self.fates.allow(Fault::D11, Place::Node(seat), job, chance) {
            self.nodes[seat].disk.borrow_mut().arm_sync_error(&mut draw);
        }
    }

    /// D11: whether the armed error occurred. If so, core must report it and leave the disk alone.
    pub(super) fn sync_failed(
        &mut self,
        seat: usize,
        job: u64,
        is_reported: bool,
    ) -> Result<bool, Violation> {
        let Some(later) = self.nodes[seat].disk.borrow_mut().disarm_sync_error() else {
            return Ok(false);
        };
        self.fates.note(Fault::D11, Place::Node(seat), job);
        ensure(is_reported && later == 0, "D11", &[seat], || {
            format!("n{seat} hides a failed sync or uses the disk after it")
        })?;
        Ok(true)
    }

    pub(super) fn log_done(&mut self, seat: usize, incarnation: u64, job: u64) -> Verdict {
        if !self.is(seat, incarnation) {
            return Ok(());
        }
        let disk = self.nodes[seat].disk.clone();
        let process = self.nodes[seat]
            .process_mut()
            .expect("it is this incarnation");
        let Some(writing) = process.writing.take_if(|writing| writing.number == job) else {
            return Ok(());
        };
        if writing.fails {
            let mut draw = self
                .seed
                .draw(Purpose::DiskLatency, (1 << 33) | seat as u64, job);
            disk.borrow_mut().fail(writing.job, &mut draw);
            self.gives_up(seat);
            return Ok(());
        }
        disk.borrow_mut().complete(writing.job);
        if writing.replaces {
            disk.borrow_mut().seam();
        }
        let changed = writing.full != process.disk_full;
        process.disk_full = writing.full;
        self.checks.durable(seat, &writing.writes);
        let (trims, has_room) = writing.trims;
        self.checks.trimmed(seat, trims, !has_room);
        if !writing.full {
            let (bytes, segment) = (process.wal.disk_bytes(), self.limits.segment_bytes);
            self.checks.log_holds(seat, bytes, segment)?;
        }
        self.see_durable(seat, &writing.writes);
        self.marking.durable(seat, &writing.writes);
        if writing.replaces {
            // Crash soon (P2), to check that overwritten entries do not come back.
            self.burn_within(seat, self.options.unit() / 4, 50, 1 << 37);
        }
        if changed {
            self.absorb(seat, Input::DiskFull(writing.full));
            self.reclaim_space(seat, None)?;
        }
        if writing.full {
            self.fates.count(Fault::D12);
            self.look_for_room_soon(seat);
        }
        if let Some(last) = writing.writes.last() {
            let through = last.seq;
            self.input(seat, Input::Persisted { through })?;
        } else if changed {
            self.take_turn(seat)?;
        }
        let is_stuck = writing.full && writing.writes.is_empty();
        if is_stuck || !self.is(seat, incarnation) {
            Ok(())
        } else {
            self.kick_log(seat)
        }
    }

    /// Schedules the WAL thread to retry on a full disk (D12).
    pub(super) fn look_for_room_soon(&mut self, seat: usize) {
        let incarnation = self.nodes[seat].incarnation;
        let process = self.nodes[seat].process_mut().expect("its log spoke");
        if process.retry != Retry::Soon {
            process.retry = Retry::Soon;
            let at = self.now + Duration::from_millis(50);
            self.queue.push(at, Event::LogRetry { seat, incarnation });
        }
    }

    /// Runs that retry.
    pub(super) fn look_for_room(&mut self, seat: usize, incarnation: u64) -> Verdict {
        if !self.is(seat, incarnation) {
            return Ok(());
        }
        let process = self.nodes[seat].process_mut().expect("this incarnation");
        process.retry = Retry::Now;
        self.kick_log(seat)
    }

    pub(super) fn checkpoint(
        &mut self,
        seat: usize,
        changes: quorate_core::store::Changes,
    ) -> Verdict {
        self.checks.saves(self.now, seat, &changes)?;
        self.reclaim_space(seat, Some(&changes))?;
        let jobs = self.nodes[seat].jobs;
        let mut draw = self.seed.draw(Purpose::Checkpoint, seat as u64, jobs);
        let node = &mut self.nodes[seat];
        let incarnation = node.incarnation;
        let mut files = SimFiles::new(node.disk.clone());
        let is_stuffed = node.disk.borrow().is_stuffed();
        let full = write_slices(&mut files, &changes).is_err() || is_stuffed;
        let job = node.disk.borrow_mut().take_job();
        let fails = draw.percent(self.fates.dials.scale(Fault::D12, 30)) && !full;
        let (place, count) = (Place::Node(seat), (1 << 36) | jobs);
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
        let at = self.now + self.disk_latency(seat, LatencyModel::sync_latency) * 4;
        self.queue
            .push(at, Event::CheckpointDone { seat, incarnation });
        Ok(())
    }

    pub(super) fn checkpoint_done(&mut self, seat: usize, incarnation: u64) -> Verdict {
        if !self.is(seat, incarnation) {
            return Ok(());
        }
        let node = &mut self.nodes[seat];
        let process = node.process_mut().expect("it is this incarnation");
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
            self.host_mut(seat).space.set_checkpoint_waiting(is_waiting);
            self.kick_log(seat)?;
            return self.input(seat, Input::CheckpointFailed { changes });
        }
        process.abandoned.clear();
        node.disk.borrow_mut().complete(job);
        node.tables.put(&changes);
        self.sweep_slices(seat);
        self.on_checkpoint_written(seat, &changes)?;
        let applied = changes.applied;
        self.input(seat, Input::Checkpointed { applied })
    }

    /// Completes the read of a history slice, which may fail (D10).
    pub(super) fn slice_read(&mut self, seat: usize, slice: SliceId) -> Verdict {
        let node = &mut self.nodes[seat];
        // The heal phase may have completed this job early.
        let is_awaited = |process: &mut Process| process.reading.remove(&slice);
        if !node.process_mut().is_some_and(is_awaited) {
            return Ok(());
        }
        node.jobs += 1;
        let count = SLICES | node.jobs;
        let mut draw = self.seed.draw(Purpose::Damage, seat as u64, count);
        let fails = draw.percent(self.fates.dials.scale(Fault::D10, 30));
        let place = Place::Node(seat);
        let events = if self.fates.strikes(Fault::D10, place, count, fails) {
            self.checks.history_unreadable(seat);
            Err(HistoryLost)
        } else {
            read_slice(&SimFiles::new(self.nodes[seat].disk.clone()), slice)
        };
        self.input(seat, Input::HistoryRead { slice, events })
    }

    /// Checks that the disk holds no stray files (B3).
    pub(crate) fn look_at_files(&self, seat: usize) -> Verdict {
        let node = &self.nodes[seat];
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
            durability::all_synced(seat, node.disk.borrow().volatile())?;
        }
        self.checks.on_disk(seat, &names, log, &node.kept_slices())
    }

    pub(super) fn disk_latency(
        &mut self,
        seat: usize,
        latency: fn(&LatencyModel, &mut FaultSite<'_>, &mut Draw) -> Duration,
    ) -> Duration {
        let node = &mut self.nodes[seat];
        node.jobs += 1;
        let mut draw = self.seed.draw(Purpose::DiskLatency, seat as u64, node.jobs);
        let mut here = self.fates.at(Place::Node(seat), node.jobs);
        latency(&node.pace, &mut here, &mut draw)
    }
}
