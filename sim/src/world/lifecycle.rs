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
    pub(super) fn start(&mut self, node_index: usize) -> Verdict {
        if self.nodes[node_index].dead || !matches!(self.nodes[node_index].life, ProcessState::Down)
        {
            return Ok(());
        }
        let incarnation = self.nodes[node_index].incarnation;
        self.arm_sync_error(node_index, RECOVERY | incarnation, 8);
        let node = &mut self.nodes[node_index];
        let mut draw = self
            .seed
            .draw(Purpose::Replica, node_index as u64, incarnation);
        let mut clock_draw = self
            .seed
            .draw(Purpose::Clock, node_index as u64, incarnation + 1);
        let here = self
            .fates
            .at(Place::Node(node_index), BEGINNING + incarnation + 1);
        node.clock = Clock::new(self.now, here, &mut clock_draw);
        let (bootstrap, id, limits) = (&self.bootstrap, node.id, self.limits);
        if node.impaired {
            // Discarding corrupt entries needs a new segment, so assume that the operator freed
            // space.
            node.disk.borrow_mut().set_full(false);
        }
        let (impaired, own) = (node.impaired, draw.next_u64());
        let recovered = recover(
            bootstrap,
            id,
            &node.disk,
            &node.tables,
            limits,
            impaired,
            own,
        );
        if self.sync_failed(node_index, RECOVERY | incarnation, recovered.is_err())? {
            let disk = &self.nodes[node_index].disk;
            let job = disk.borrow_mut().take_job();
            disk.borrow_mut().fail(job, &mut draw);
            self.gives_up(node_index);
            return Ok(());
        }
        let node = &mut self.nodes[node_index];
        match recovered {
            Ok((opening, wal)) => {
                let job = node.disk.borrow_mut().take_job();
                let (opening, wal) = (Box::new(opening), Box::new(wal));
                node.life = ProcessState::Starting { job, opening, wal };
            }
            Err(Refusal::Full) => {
                self.fates.count(Fault::D12);
                self.has_no_space(node_index);
                return Ok(());
            }
            Err(Refusal::Broken(what)) if impaired && self.options.goes_beyond() => {
                self.refuses(node_index, &what);
                return Ok(());
            }
            Err(Refusal::Broken(what)) => {
                let what = format!("n{node_index} cannot start from its own disk: {what}");
                return Err(Violation::new("R11", &[node_index], what));
            }
        }
        let latency = self.disk_latency(node_index, LatencyModel::read_latency)
            + self.disk_latency(node_index, LatencyModel::sync_latency);
        let fails = draw.percent(self.fates.dials.scale(Fault::P3, 60));
        if self
            .fates
            .strikes(Fault::P3, Place::Node(node_index), incarnation, fails)
        {
            let at = self.now + Duration::from_nanos(draw.below(nanos(latency)));
            self.queue.push(
                at,
                Event::FailStart {
                    seat: node_index,
                    incarnation,
                },
            );
        } else {
            self.queue.push(
                self.now + latency,
                Event::Started {
                    seat: node_index,
                    incarnation,
                },
            );
        }
        Ok(())
    }

    pub(super) fn started(&mut self, node_index: usize, incarnation: u64) -> Verdict {
        let node = &mut self.nodes[node_index];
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
        self.watchdog.starts(node_index);
        self.checks
            .restarted(self.now, node_index, held, start, entries, applied, owed)?;
        self.checks.log_found(node_index, wal.disk_bytes());
        let local = node.clock.read(self.now);
        self.started_on_copy(node_index);
        let options = self.launch(node_index, &opening);
        let mut replica =
            Replica::with_cluster(self.options.config.clone(), *opening, options, local);
        replica.handle_input(local, Input::SetPolicy(self.policy(node_index)));
        self.restore_purge_marker(node_index, &mut replica, local);
        self.marking.started(node_index, &replica);
        self.nodes[node_index].life = ProcessState::Up(Box::new(Process::new(replica, *wal)));
        self.roster.machines[node_index].has_led = false;
        self.start_host(node_index)?;
        self.connect(node_index)?;
        if self.log.is_on() {
            self.log
                .line(self.now, self.trace.steps(), &[node_index], || {
                    format!("n{node_index} starts: {held:?}, log after {start}, applied {applied}")
                });
        }
        self.fail_repair(node_index, incarnation);
        if !self.nodes[node_index].disk.borrow_mut().hold_reserve() {
            // The previous process released the reserve, and the disk is still full (D12).
            let process = self.nodes[node_index]
                .process_mut()
                .expect("the process was just created");
            process.disk_full = true;
            self.host_mut(node_index).space.full_disk.on_no_space();
            self.schedule_disk_space_check(node_index);
            self.absorb(node_index, Input::DiskFull(true));
        }
        self.take_turn(node_index)
    }

    /// With a probability of `often` percent, schedules a crash (P2) within `latency`. `what`
    /// selects the random stream.
    pub(super) fn arm_crash_within(
        &mut self,
        node_index: usize,
        latency: Duration,
        often: u64,
        what: u64,
    ) {
        let node = &self.nodes[node_index];
        let (incarnation, count) = (node.incarnation, what | node.jobs);
        let mut draw = self
            .seed
            .draw(Purpose::Fault, what | node_index as u64, node.jobs);
        let crashes_now = draw.percent(self.fates.dials.scale(Fault::P2, often));
        let place = Place::Node(node_index);
        if self.fates.befalls(Fault::P2, place, count, crashes_now) {
            let at = self.now + Duration::from_nanos(draw.below(nanos(latency)));
            self.queue.push(
                at,
                Event::Burn {
                    seat: node_index,
                    incarnation,
                },
            );
        }
    }

    /// May schedule a crash during log repair, which counts as part of recovery (P3).
    fn fail_repair(&mut self, node_index: usize, incarnation: u64) {
        let mut draw = self
            .seed
            .draw(Purpose::Fault, (1 << 42) | node_index as u64, incarnation);
        let fails = draw.percent(self.fates.dials.scale(Fault::P3, 60));
        let place = Place::Node(node_index);
        let count = REPAIR | incarnation;
        if self.nodes[node_index].is_impaired()
            && self.fates.befalls(Fault::P3, place, count, fails)
        {
            let after = draw.skewed(nanos(self.options.unit()) / 10);
            let at = self.now + Duration::from_nanos(after);
            self.queue.push(
                at,
                Event::FailStart {
                    seat: node_index,
                    incarnation,
                },
            );
        }
    }

    /// Crashes the node (P3) if it is still recovering.
    pub(super) fn fail_start(&mut self, node_index: usize, incarnation: u64) {
        if self.nodes[node_index].incarnation != incarnation {
            return;
        }
        if self.nodes[node_index].process().is_some() {
            if self.heal.is_some() || !self.nodes[node_index].is_impaired() {
                return;
            }
            self.fates.count(Fault::P3);
        }
        self.crash(node_index, Some(Duration::from_millis(1)));
    }

    /// Crashes a node, which starts again after `downtime`, if at all.
    pub(crate) fn crash(&mut self, node_index: usize, downtime: Option<Duration>) {
        self.end_process(node_index, true, downtime);
    }

    /// Ends a process, with a power loss if `power` is set.
    fn end_process(&mut self, node_index: usize, power: bool, downtime: Option<Duration>) {
        let incarnation = self.nodes[node_index].incarnation;
        let mut draw = self
            .seed
            .draw(Purpose::DiskCrash, node_index as u64, incarnation);
        self.log
            .line(self.now, self.trace.steps(), &[node_index], || {
                format!("n{node_index} crashes")
            });
        self.checks.stops(self.now, node_index);
        self.drop_tasks(node_index);
        self.operator.pending.retain(|&(at, _), _| at != node_index);
        let marking = self.mark_crash(node_index);
        let node = &mut self.nodes[node_index];
        let here = self.fates.at(Place::Node(node_index), incarnation);
        let Waiting { callers, watchers } = node.crash(power, here, &mut draw);
        self.mark_crashed(node_index, &marking);
        if power {
            self.damage(node_index, incarnation);
        }
        self.maybe_copy_disk(node_index, incarnation);
        self.nodes[node_index].paused_until = Time(0);
        self.resume(node_index);
        let incarnation = self.nodes[node_index].incarnation;
        self.trace
            .event(self.now, trace::ENDS, node_index as u64, incarnation);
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
            self.queue
                .push(self.now + downtime, Event::Start { seat: node_index });
        }
    }

    /// Records that a member refuses to start from a corrupt disk. An operator would replace it.
    fn refuses(&mut self, node_index: usize, what: &str) {
        self.log
            .line(self.now, self.trace.steps(), &[node_index], || {
                format!("n{node_index} refuses to start: {what}")
            });
        self.marking.marks.add(Mark::DamageRefused);
        let node = &mut self.nodes[node_index];
        node.dead = true;
        let job = node.disk.borrow_mut().take_job();
        node.disk.borrow_mut().complete(job);
        self.end_process(node_index, false, None);
    }

    /// May corrupt the disk of a stopped node (D6 to D10). Except in the `beyond` profile, a
    /// majority is spared so that committed entries survive.
    fn damage(&mut self, node_index: usize, incarnation: u64) {
        for fault in [Fault::D6, Fault::D7, Fault::D8, Fault::D9, Fault::D10] {
            let mut draw = self.seed.draw(
                Purpose::Damage,
                node_index as u64,
                (incarnation << 8) | fault as u64,
            );
            let strikes = draw.percent(self.fates.dials.scale(fault, 60));
            let place = Place::Node(node_index);
            let is_spared = !self.can_repair(node_index) && !self.options.goes_beyond();
            if !is_spared && self.fates.allow(fault, place, incarnation, strikes) {
                let node = &mut self.nodes[node_index];
                let seams = self.options.seams;
                if node.disk.borrow_mut().damage(fault, seams, &mut draw) {
                    self.fates.note(fault, place, incarnation);
                    node.impaired = true;
                }
            }
        }
    }

    /// Ends the process after a failed write or fsync (D11), as production does.
    pub(super) fn gives_up(&mut self, node_index: usize) {
        let downtime = self.downtime(node_index, 1 << 39);
        self.marking.failed(node_index);
        self.end_process(node_index, false, Some(downtime));
    }

    /// Ends a start that found the disk full (D12), and retries later.
    fn has_no_space(&mut self, node_index: usize) {
        let disk = &self.nodes[node_index].disk;
        let job = disk.borrow_mut().take_job();
        disk.borrow_mut().complete(job);
        let downtime = self.downtime(node_index, 1 << 40);
        self.end_process(node_index, false, Some(downtime));
    }

    pub(super) fn crash_for_a_while(&mut self, node_index: usize) {
        let downtime = self.downtime(node_index, 1 << 32);
        self.crash(node_index, Some(downtime));
    }

    /// Kills the process without a power loss.
    pub(super) fn kill(&mut self, node_index: usize) {
        let downtime = self.downtime(node_index, 1 << 43);
        self.end_process(node_index, false, Some(downtime));
    }

    /// The downtime of the process that ends now. `why` selects the random stream.
    fn downtime(&self, node_index: usize, why: u64) -> Duration {
        let incarnation = self.nodes[node_index].incarnation;
        let mut draw = self
            .seed
            .draw(Purpose::Fault, why | node_index as u64, incarnation);
        process::downtime(self.options.unit(), &mut draw)
    }
}
