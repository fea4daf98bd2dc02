//! Starts and crashes processes, and corrupts their disks while they are down.

use std::time::Duration;

use quorate_core::Replica;
use quorate_core::replica::Input;

use super::World;
use crate::check::{Verdict, Violation};
use crate::env::clock::{BEGINNING, Clock, Time, nanos};
use crate::env::disk::LatencyModel;
use crate::env::process;
use crate::env::recovery::{Refusal, recover};
use crate::faults::kind::Fault;
use crate::faults::schedule::Place;
use crate::rng::Purpose;
use crate::trace;
use crate::trace::coverage::Mark;
use crate::workload::client::Attempt;
use crate::world::event::Event;
use crate::world::node::{Caller, Process, ProcessState, Waiting};

/// Separates the occasions of crashes during log repair from the others.
const REPAIR: u64 = 1 << 32;
/// Separates sync errors during recovery from those of WAL jobs.
const RECOVERY: u64 = 1 << 45;

impl World {
    pub(super) fn start(&mut self, seat: usize) -> Verdict {
        if self.nodes[seat].dead || !matches!(self.nodes[seat].life, ProcessState::Down) {
            return Ok(());
        }
        let incarnation = self.nodes[seat].incarnation;
        self.arm_sync_error(seat, RECOVERY | incarnation, 8);
        let node = &mut self.nodes[seat];
        let mut draw = self.seed.draw(Purpose::Replica, seat as u64, incarnation);
        let mut clock_draw = self.seed.draw(Purpose::Clock, seat as u64, incarnation + 1);
        let here = self
            .fates
            .at(Place::Node(seat), BEGINNING + incarnation + 1);
        node.clock = Clock::new(self.now, here, &mut clock_draw);
        let (birth, id, limits) = (&self.birth, node.id, self.limits);
        if node.impaired {
            // Discarding corrupt entries needs a new segment, so assume that the operator freed
            // space.
            node.disk.borrow_mut().set_full(false);
        }
        let (impaired, own) = (node.impaired, draw.next_u64());
        let recovered = recover(birth, id, &node.disk, &node.tables, limits, impaired, own);
        if self.sync_failed(seat, RECOVERY | incarnation, recovered.is_err())? {
            let disk = &self.nodes[seat].disk;
            let job = disk.borrow_mut().take_job();
            disk.borrow_mut().fail(job, &mut draw);
            self.gives_up(seat);
            return Ok(());
        }
        let node = &mut self.nodes[seat];
        match recovered {
            Ok((opening, wal)) => {
                let job = node.disk.borrow_mut().take_job();
                let (opening, wal) = (Box::new(opening), Box::new(wal));
                node.life = ProcessState::Starting { job, opening, wal };
            }
            Err(Refusal::Full) => {
                self.fates.count(Fault::D12);
                self.has_no_room(seat);
                return Ok(());
            }
            Err(Refusal::Broken(what)) if impaired && self.options.goes_beyond() => {
                self.refuses(seat, &what);
                return Ok(());
            }
            Err(Refusal::Broken(what)) => {
                let what = format!("n{seat} cannot start from its own disk: {what}");
                return Err(Violation::new("R11", &[seat], what));
            }
        }
        let latency = self.disk_latency(seat, LatencyModel::read_latency)
            + self.disk_latency(seat, LatencyModel::sync_latency);
        let fails = draw.percent(self.fates.dials.scale(Fault::P3, 60));
        if self
            .fates
            .strikes(Fault::P3, Place::Node(seat), incarnation, fails)
        {
            let at = self.now + Duration::from_nanos(draw.below(nanos(latency)));
            self.queue.push(at, Event::FailStart { seat, incarnation });
        } else {
            self.queue
                .push(self.now + latency, Event::Started { seat, incarnation });
        }
        Ok(())
    }

    pub(super) fn started(&mut self, seat: usize, incarnation: u64) -> Verdict {
        let node = &mut self.nodes[seat];
        // The heal phase may have completed this job early.
        if node.incarnation != incarnation || !matches!(node.life, ProcessState::Starting { .. }) {
            return Ok(());
        }
        let ProcessState::Starting { job, opening, wal } =
            std::mem::replace(&mut node.life, ProcessState::Down)
        else {
            return Ok(());
        };
        node.disk.borrow_mut().complete(job);
        let applied = opening.store.applied();
        let (held, start) = (opening.hard_state, opening.log_start);
        let (entries, owed) = (&opening.entries, opening.held);
        self.watchdog.starts(seat);
        self.checks
            .restarted(self.now, seat, held, start, entries, applied, owed)?;
        self.checks.log_found(seat, wal.disk_bytes());
        let local = node.clock.read(self.now);
        self.started_on_copy(seat);
        let options = self.launch(seat, &opening);
        let mut replica =
            Replica::with_cluster(self.options.config.clone(), *opening, options, local);
        replica.handle_input(local, Input::SetPolicy(self.policy(seat)));
        self.marking.started(seat, &replica);
        self.nodes[seat].life = ProcessState::Up(Box::new(Process::new(replica, *wal)));
        self.roster.machines[seat].has_led = false;
        self.start_host(seat)?;
        self.connect(seat)?;
        if self.log.is_on() {
            self.log.line(self.now, self.trace.steps(), &[seat], || {
                format!("n{seat} starts: {held:?}, log after {start}, applied {applied}")
            });
        }
        self.fail_repair(seat, incarnation);
        if !self.nodes[seat].disk.borrow_mut().hold_reserve() {
            // The previous process released the reserve, and the disk is still full (D12).
            let process = self.nodes[seat].process_mut().expect("it was just made");
            process.disk_full = true;
            self.host_mut(seat).space.full_disk.on_no_space();
            self.look_for_room_soon(seat);
            self.absorb(seat, Input::DiskFull(true));
        }
        self.take_turn(seat)
    }

    /// With a probability of `often` percent, schedules a crash (P2) within `latency`. `what`
    /// selects the random stream.
    pub(super) fn burn_within(&mut self, seat: usize, latency: Duration, often: u64, what: u64) {
        let node = &self.nodes[seat];
        let (incarnation, count) = (node.incarnation, what | node.jobs);
        let mut draw = self
            .seed
            .draw(Purpose::Fault, what | seat as u64, node.jobs);
        let burns = draw.percent(self.fates.dials.scale(Fault::P2, often));
        let place = Place::Node(seat);
        if self.fates.befalls(Fault::P2, place, count, burns) {
            let at = self.now + Duration::from_nanos(draw.below(nanos(latency)));
            self.queue.push(at, Event::Burn { seat, incarnation });
        }
    }

    /// May schedule a crash during log repair, which counts as part of recovery (P3).
    fn fail_repair(&mut self, seat: usize, incarnation: u64) {
        let mut draw = self
            .seed
            .draw(Purpose::Fault, (1 << 42) | seat as u64, incarnation);
        let fails = draw.percent(self.fates.dials.scale(Fault::P3, 60));
        let place = Place::Node(seat);
        let count = REPAIR | incarnation;
        if self.nodes[seat].is_impaired() && self.fates.befalls(Fault::P3, place, count, fails) {
            let after = draw.skewed(nanos(self.options.unit()) / 10);
            let at = self.now + Duration::from_nanos(after);
            self.queue.push(at, Event::FailStart { seat, incarnation });
        }
    }

    /// Crashes the node (P3) if it is still recovering.
    pub(super) fn fail_start(&mut self, seat: usize, incarnation: u64) {
        if self.nodes[seat].incarnation != incarnation {
            return;
        }
        if self.nodes[seat].process().is_some() {
            if self.heal.is_some() || !self.nodes[seat].is_impaired() {
                return;
            }
            self.fates.count(Fault::P3);
        }
        self.crash(seat, Some(Duration::from_millis(1)));
    }

    /// Crashes a node, which starts again after `downtime`, if at all.
    pub(crate) fn crash(&mut self, seat: usize, downtime: Option<Duration>) {
        self.end_process(seat, true, downtime);
    }

    /// Ends a process, with a power loss if `power` is set.
    fn end_process(&mut self, seat: usize, power: bool, downtime: Option<Duration>) {
        let incarnation = self.nodes[seat].incarnation;
        let mut draw = self.seed.draw(Purpose::DiskCrash, seat as u64, incarnation);
        self.log.line(self.now, self.trace.steps(), &[seat], || {
            format!("n{seat} crashes")
        });
        self.checks.stops(self.now, seat);
        self.drop_tasks(seat);
        self.operator.pending.retain(|&(at, _), _| at != seat);
        let marking = self.mark_crash(seat);
        let node = &mut self.nodes[seat];
        let here = self.fates.at(Place::Node(seat), incarnation);
        let Waiting { callers, watchers } = node.crash(power, here, &mut draw);
        self.mark_crashed(seat, &marking);
        if power {
            self.damage(seat, incarnation);
        }
        self.maybe_copy_disk(seat, incarnation);
        self.nodes[seat].paused_until = Time(0);
        self.resume(seat);
        let incarnation = self.nodes[seat].incarnation;
        self.trace
            .event(self.now, trace::ENDS, seat as u64, incarnation);
        for Caller { letter, .. } in callers {
            let Attempt {
                client,
                operation,
                attempt,
                ..
            } = *letter;
            // Some clients notice the broken connection, and the others time out.
            if draw.percent(50) {
                let at = self.now + Duration::from_millis(draw.below(20));
                self.queue.push(
                    at,
                    Event::Lose {
                        client,
                        operation,
                        attempt,
                    },
                );
            }
        }
        for (watch, (client, stream)) in watchers {
            self.checks.streams.drops(watch);
            if let Some(state) = self.clients[client].streams.get_mut(&stream) {
                state.open = None;
                let at = self.now + Duration::from_millis(draw.between(1, 500));
                self.queue.push(at, Event::Open { client, stream });
            }
        }
        if let Some(downtime) = downtime {
            self.queue.push(self.now + downtime, Event::Start { seat });
        }
    }

    /// Records that a member refuses to start from a corrupt disk. An operator would replace it.
    fn refuses(&mut self, seat: usize, what: &str) {
        self.log.line(self.now, self.trace.steps(), &[seat], || {
            format!("n{seat} refuses to start: {what}")
        });
        self.marking.marks.add(Mark::DamageRefused);
        let node = &mut self.nodes[seat];
        node.dead = true;
        let job = node.disk.borrow_mut().take_job();
        node.disk.borrow_mut().complete(job);
        self.end_process(seat, false, None);
    }

    /// May corrupt the disk of a stopped node (D6 to D10). Except in the `beyond` profile, a
    /// majority is spared so that committed entries survive.
    fn damage(&mut self, seat: usize, incarnation: u64) {
        for fault in [Fault::D6, Fault::D7, Fault::D8, Fault::D9, Fault::D10] {
            let mut draw = self.seed.draw(
                Purpose::Damage,
                seat as u64,
                (incarnation << 8) | fault as u64,
            );
            let strikes = draw.percent(self.fates.dials.scale(fault, 60));
            let place = Place::Node(seat);
            let is_spared = !self.can_repair(seat) && !self.options.goes_beyond();
            if !is_spared && self.fates.allow(fault, place, incarnation, strikes) {
                let node = &mut self.nodes[seat];
                let seams = self.options.seams;
                if node.disk.borrow_mut().damage(fault, seams, &mut draw) {
                    self.fates.note(fault, place, incarnation);
                    node.impaired = true;
                }
            }
        }
    }

    /// Ends the process after a failed write or fsync (D11), as production does.
    pub(super) fn gives_up(&mut self, seat: usize) {
        let downtime = self.downtime(seat, 1 << 39);
        self.marking.failed(seat);
        self.end_process(seat, false, Some(downtime));
    }

    /// Ends a start that found the disk full (D12), and retries later.
    fn has_no_room(&mut self, seat: usize) {
        let disk = &self.nodes[seat].disk;
        let job = disk.borrow_mut().take_job();
        disk.borrow_mut().complete(job);
        let downtime = self.downtime(seat, 1 << 40);
        self.end_process(seat, false, Some(downtime));
    }

    pub(super) fn crash_for_a_while(&mut self, seat: usize) {
        let downtime = self.downtime(seat, 1 << 32);
        self.crash(seat, Some(downtime));
    }

    /// Kills the process without a power loss.
    pub(super) fn kill(&mut self, seat: usize) {
        let downtime = self.downtime(seat, 1 << 43);
        self.end_process(seat, false, Some(downtime));
    }

    /// The downtime of the process that ends now. `why` selects the random stream.
    fn downtime(&self, seat: usize, why: u64) -> Duration {
        let incarnation = self.nodes[seat].incarnation;
        let mut draw = self
            .seed
            .draw(Purpose::Fault, why | seat as u64, incarnation);
        process::downtime(self.options.unit(), &mut draw)
    }
}
