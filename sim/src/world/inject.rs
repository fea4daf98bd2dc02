//! Injects the faults that occur at scheduled times.

use std::mem;
use std::time::Duration;

use quorate_core::RequestId;
use quorate_core::replica::Input;

use super::World;
use super::agenda::Due;
use crate::check::Verdict;
use crate::env::clock::{RATE_ERROR_PPM, nanos};
use crate::env::process;
use crate::faults::id::{AddedKind, FaultId};
use crate::faults::kind::Fault;
use crate::faults::schedule::Place;
use crate::options::Profile;
use crate::plan::KILLS;
use crate::rng::{Draw, Purpose};
use crate::world::event::Event;
use crate::world::node::ProcessState;

/// The `count`-th injection of a fault.
struct Injection {
    fault: Fault,
    count: u64,
    /// The target that a plan names.
    victim: Option<usize>,
    /// The randomly drawn target.
    drawn: usize,
    draw: Draw,
}

impl Injection {
    fn seat(&self) -> usize {
        self.victim.unwrap_or(self.drawn)
    }
}

impl World {
    pub(super) fn schedule_strike(&mut self, fault: Fault, count: u64) {
        let mut draw = self.seed.draw(Purpose::Fault, fault as u64, 2 * count);
        let intensity = self.fates.dials.of(fault);
        if intensity > 0 {
            let gap = process::gap(fault.kind(), intensity, self.options.unit(), &mut draw);
            self.queue
                .push(self.now + gap, Event::Strike { fault, count });
        }
    }

    pub(super) fn schedule_added(&mut self, kind: &AddedKind, count: u64) {
        let (fault, intensity) = (kind.id, self.fates.dials.level(kind.id));
        if let Some(mean) = (nanos(self.options.unit()) * kind.gap * 100).checked_div(intensity) {
            let mut draw = self.seed.draw(Purpose::Fault, fault.stream(), 2 * count);
            let at = self.now + Duration::from_nanos(draw.below(2 * mean));
            self.queue.push(
                at,
                Due::Inject {
                    fault,
                    count,
                    seat: None,
                },
            );
        }
    }

    /// Injects a scheduled fault of an added kind, at the `planned` seat or a random one.
    #[expect(clippy::wildcard_enum_match_arm, reason = "the others have no gap")]
    pub(super) fn inject_added(
        &mut self,
        fault: FaultId,
        count: u64,
        planned: Option<usize>,
    ) -> Verdict {
        let Some(kind) = fault.added().filter(|_| self.chaos_ended.is_none()) else {
            return Ok(());
        };
        if planned.is_none() {
            self.schedule_added(kind, count + 1);
        }
        let mut draw = self
            .seed
            .draw(Purpose::Fault, fault.stream(), 2 * count + 1);
        let targets = self.in_service();
        let drawn = targets.get(draw.place(targets.len().max(1))).copied();
        let seat = planned.or(drawn).unwrap_or(0);
        self.log.line(self.now, self.trace.steps(), &[seat], || {
            format!("inject {fault} at n{seat}")
        });
        self.fates.note(fault, Place::Node(seat), count);
        match fault {
            FaultId::O1 => self.take_backup(seat, &mut draw),
            _ => unreachable!("{fault} is not scheduled"),
        }
        Ok(())
    }

    /// P11: the time until the next step of a large operation at `seat`.
    pub(super) fn step_delay(&mut self, seat: usize, alarm: u64) -> Duration {
        let intensity = self.fates.dials.level(FaultId::P11);
        let process = self.nodes[seat].process().filter(|_| intensity > 0);
        if !process.is_some_and(|it| it.replica.store().has_backlog()) {
            return Duration::ZERO;
        }
        self.fates.counters.record(FaultId::P11);
        let mut draw = self
            .seed
            .draw(Purpose::Alarm, (1 << 32) | seat as u64, alarm);
        Duration::from_micros(draw.below(intensity * 100))
    }

    /// K10: the client of a request that has just arrived may cancel it within 2 ms.
    pub(super) fn cancel_soon(&mut self, seat: usize, request: RequestId) {
        let intensity = self.fates.dials.level(FaultId::K10);
        if intensity == 0 {
            return;
        }
        let incarnation = self.nodes[seat].incarnation;
        let count = (incarnation << 32) | request.0;
        let mut draw = self
            .seed
            .draw(Purpose::Request, (1 << 63) | seat as u64, count);
        let chance = draw.percent(intensity / 5);
        if self
            .fates
            .strikes(FaultId::K10, Place::Node(seat), count, chance)
        {
            let at = self.now + Duration::from_micros(draw.below(2_000));
            self.queue.push(
                at,
                Event::Cancel {
                    seat,
                    incarnation,
                    request,
                },
            );
        }
    }

    #[expect(
        clippy::wildcard_enum_match_arm,
        reason = "the others strike links; what has occasions of its own has no gap"
    )]
    pub(super) fn strike(&mut self, fault: Fault, count: u64) -> Verdict {
        let script = self.script.as_ref();
        let victim = script.map(|script| script.victim(fault, count));
        if victim.is_none() {
            self.schedule_strike(fault, count + 1);
        }
        let mut draw = self.seed.draw(Purpose::Fault, fault as u64, 2 * count + 1);
        let targets = self.in_service();
        let drawn = targets
            .get(draw.place(targets.len().max(1)))
            .copied()
            .unwrap_or(0);
        let mut stroke = Injection {
            fault,
            count,
            victim,
            drawn,
            draw,
        };
        let seat = stroke.seat();
        self.log.line(self.now, self.trace.steps(), &[seat], || {
            format!("inject {fault} at n{seat}")
        });
        self.see_strike(fault, seat);
        match fault {
            Fault::P1 => self.strike_down(stroke),
            Fault::P2 => self.light_fuse(stroke),
            Fault::P4 => self.cut_power(stroke),
            Fault::P5 => self.suspend_process(stroke),
            Fault::P7 => return self.meet_stranger(stroke),
            Fault::P9 => {
                self.note(&stroke, seat);
                return self.change_version(seat, &mut stroke.draw);
            }
            Fault::P10 => {
                self.note(&stroke, seat);
                return self.shut_down(seat);
            }
            Fault::M1 | Fault::M2 | Fault::M3 | Fault::M4 | Fault::M5 | Fault::M6 | Fault::M7 => {
                if self.options.has_churn() {
                    self.note(&stroke, seat);
                    return self.churn(fault, seat, &mut stroke.draw);
                }
            }
            Fault::M8 => return self.transfer(stroke),
            Fault::C1 | Fault::C2 => self.jump_clock(&stroke),
            Fault::C3 => self.change_rate(stroke),
            Fault::C5 => self.suspend_machine(stroke),
            Fault::D12 => self.fill_disk(stroke),
            Fault::N11 => return self.reset_connection(stroke),
            Fault::K4 | Fault::K6 | Fault::K7 => {
                let mut draw = stroke.draw;
                self.fates.note(fault, Place::Cluster, count);
                return self.strike_clients(fault, &mut draw);
            }
            _ => self.cut_links(stroke),
        }
        Ok(())
    }

    /// The planned target, or else the leader (60%) or a random node.
    fn leader_mostly(&self, stroke: &mut Injection) -> usize {
        let leader = self.leader().filter(|_| stroke.draw.percent(60));
        stroke.victim.or(leader).unwrap_or(stroke.drawn)
    }

    /// Whether the node is not paused.
    pub(super) fn is_awake(&self, seat: usize) -> bool {
        self.nodes[seat].paused_until <= self.now
    }

    fn note(&mut self, stroke: &Injection, seat: usize) {
        self.fates
            .note(stroke.fault, Place::Node(seat), stroke.count);
    }

    /// Crashes a node (P1).
    fn strike_down(&mut self, mut stroke: Injection) {
        let seat = stroke.seat();
        if self.nodes[seat].process().is_none() {
            return;
        }
        self.note(&stroke, seat);
        if stroke.draw.percent(25) {
            self.kill(seat);
        } else {
            self.crash_for_a_while(seat);
        }
    }

    /// Arms a crash between two effects or during a WAL write (P2).
    fn light_fuse(&mut self, mut stroke: Injection) {
        let seat = self.leader_mostly(&mut stroke);
        let (effects, at_log) = (stroke.draw.below(12), stroke.draw.percent(50));
        self.fates
            .remember_one(stroke.fault, Place::Node(seat), stroke.count);
        if let Some(process) = self.nodes[seat].process_mut() {
            if at_log {
                process.log_fuse = true;
            } else {
                process.fuse = Some(effects);
            }
        }
    }

    /// Cuts power to all nodes (P4).
    fn cut_power(&mut self, mut stroke: Injection) {
        let unit = nanos(self.options.unit());
        self.fates.note(stroke.fault, Place::Cluster, stroke.count);
        for seat in 0..self.nodes.len() {
            let downtime = Duration::from_nanos(stroke.draw.below(unit));
            // A machine whose process is down can still have unsynced writes.
            let is_down = matches!(self.nodes[seat].life, ProcessState::Down);
            self.crash(seat, (!is_down).then_some(downtime));
        }
    }

    /// Pauses a process (P5).
    fn suspend_process(&mut self, mut stroke: Injection) {
        let seat = stroke.seat();
        if self.nodes[seat].process().is_none() {
            return;
        }
        self.note(&stroke, seat);
        // Do not shorten a suspension in progress.
        let until = self.now + process::pause(self.options.unit(), &mut stroke.draw);
        let node = &mut self.nodes[seat];
        node.paused_until = node.paused_until.max(until);
    }

    /// Defers `event` until the node's pause (P5) ends.
    pub(super) fn hold_back(&mut self, seat: usize, event: Event) {
        let node = &mut self.nodes[seat];
        if node.held_back.is_empty() {
            self.queue.push(node.paused_until, Event::Resume { seat });
        }
        node.held_back.push(event);
    }

    /// If the pause is over, runs the deferred events in order, before all others.
    pub(crate) fn resume(&mut self, seat: usize) {
        let node = &mut self.nodes[seat];
        if node.paused_until > self.now {
            self.queue.push(node.paused_until, Event::Resume { seat });
            return;
        }
        for event in mem::take(&mut node.held_back) {
            self.queue.push_first(self.now, event);
        }
    }

    /// Suspends a machine together with its clock (C5).
    fn suspend_machine(&mut self, mut stroke: Injection) {
        let seat = self.leader_mostly(&mut stroke);
        if self.nodes[seat].process().is_none() {
            return;
        }
        self.note(&stroke, seat);
        let (unit, draw) = (self.options.unit(), &mut stroke.draw);
        // Usually long enough for another leader to be elected.
        let span = process::pause(unit, draw) + unit;
        let until = (self.now + span).max(self.nodes[seat].paused_until);
        self.nodes[seat].clock.suspend(self.now, until);
        self.checks.suspends(until);
        self.nodes[seat].paused_until = until;
        // It does not know how long it was suspended, and may not hear from its peers at once.
        let told = until + Duration::from_nanos(draw.below(2 * nanos(unit)));
        match draw.below(3) {
            0 => {}
            1 => self.network.cut_off(seat, self.now, told),
            _ => self.network.clog(seat, told),
        }
    }

    /// Injects a message from an unknown peer (P7).
    fn meet_stranger(&mut self, mut stroke: Injection) -> Verdict {
        let seat = stroke.seat();
        if !self.is_awake(seat) {
            return Ok(());
        }
        self.note(&stroke, seat);
        self.stranger(seat, &mut stroke.draw)
    }

    /// P10: begins a graceful shutdown, and kills the process if that takes too long.
    pub(super) fn shut_down(&mut self, seat: usize) -> Verdict {
        let (is_awake, incarnation) = (self.is_awake(seat), self.nodes[seat].incarnation);
        let process = self.nodes[seat].process_mut();
        let Some(process) = process.filter(|process| is_awake && !process.stopping) else {
            return Ok(());
        };
        process.stopping = true;
        let at = self.now + self.options.unit() * 4;
        self.queue.push(at, Event::Stopped { seat, incarnation });
        self.input(seat, Input::Shutdown)
    }

    /// Requests a leadership transfer (M8).
    fn transfer(&mut self, mut stroke: Injection) -> Verdict {
        // Some requests go to any node, or name any node, and must then be refused.
        let (any, kind) = (stroke.draw.place(self.nodes.len()), stroke.draw.below(8));
        let to = self.nodes[if kind == 0 { any } else { stroke.seat() }].id;
        let asked = if kind == 1 { Some(any) } else { self.leader() };
        let Some(leader) = asked.filter(|&seat| self.is_awake(seat)) else {
            return Ok(());
        };
        self.note(&stroke, stroke.seat());
        self.transfer_leadership(leader, to)?;
        if kind == 2 {
            self.transfer_leadership(leader, self.nodes[any].id)?;
        }
        Ok(())
    }

    /// Makes the wall clock jump (C1, C2).
    fn jump_clock(&mut self, stroke: &Injection) {
        // A member has no wall clock: core cannot ask for the time of day.
        self.note(stroke, stroke.seat());
    }

    /// Changes a clock's rate (C3).
    fn change_rate(&mut self, mut stroke: Injection) {
        let seat = stroke.seat();
        self.note(&stroke, seat);
        let bound = self.fates.dials.scale(Fault::C3, RATE_ERROR_PPM);
        let clock = &mut self.nodes[seat].clock;
        clock.change_rate(self.now, bound, &mut stroke.draw);
        self.set_alarm_anew(seat);
    }

    /// Fills a disk for a while (D12).
    fn fill_disk(&mut self, mut stroke: Injection) {
        let (seat, unit) = (stroke.seat(), nanos(self.options.unit()));
        self.fates
            .remember_one(stroke.fault, Place::Node(seat), stroke.count);
        self.nodes[seat].disk.borrow_mut().set_full(true);
        let mut until = self.now + Duration::from_nanos(stroke.draw.skewed(2 * unit));
        // Sometimes keep it full long enough for a leader to find no successor and refuse writes.
        let place = (1 << 36) | seat as u64;
        let mut draw = self.seed.draw(Purpose::Fault, place, stroke.count);
        // A single member cannot transfer leadership, so it refuses writes until then.
        let longest = if self.nodes.len() == 1 { 150 } else { 30 };
        if draw.one_in(2) {
            until = until + Duration::from_nanos(draw.skewed(longest * unit));
        }
        self.queue.push(until, Event::Unfull { seat });
    }

    /// Resets a connection (N11).
    fn reset_connection(&mut self, mut stroke: Injection) -> Verdict {
        if self.nodes.len() < 2 {
            return Ok(());
        }
        let (seat, draw) = (stroke.seat(), &mut stroke.draw);
        let other = (seat + 1 + draw.place(self.nodes.len() - 1)) % self.nodes.len();
        self.fates
            .note(stroke.fault, Place::Node(seat), stroke.count);
        self.network.reset(self.now, seat, other);
        for (seat, peer) in [(seat, other), (other, seat)] {
            let after = Duration::from_nanos(draw.below(2 * nanos(self.options.unit())));
            let told = self.now + after.min(after * u32::from(draw.percent(80)));
            self.queue.push(told, Event::GaveUp { seat, peer });
        }
        self.reset_transfers(seat, other)
    }

    /// Injects a partition or another scheduled link fault.
    fn cut_links(&mut self, mut stroke: Injection) {
        if self.nodes.len() > 1 {
            let (fault, victim) = (stroke.fault, Some(stroke.seat()));
            let node = self
                .network
                .strike(fault, self.now, victim, &mut stroke.draw);
            self.note(&stroke, node);
        }
    }

    /// Kills or partitions the leader, every 2 E.
    pub(super) fn kill_leader(&mut self, count: u64) -> Verdict {
        let unit = self.options.unit();
        let strands = self.options.run.profile == Profile::Rot;
        if !strands {
            // Keys must expire despite the leader changes (T4).
            self.checks.churned(self.now, unit * 20)?;
        }
        let victim = self.script.as_ref();
        let victim = victim.map(|script| script.victim(Fault::P1, KILLS | count));
        let mut draw = self.seed.draw(Purpose::Fault, 1 << 33, count);
        if let Some(seat) = victim.or_else(|| self.leader()) {
            self.fates.note(Fault::P1, Place::Node(seat), KILLS | count);
            if strands {
                self.strand(seat, &mut draw);
            } else {
                let downtime = Duration::from_nanos(draw.between(nanos(unit) / 4, nanos(unit)));
                self.crash(seat, Some(downtime));
            }
        }
        if victim.is_none() {
            let count = count + 1;
            self.queue
                .push(self.now + unit * 2, Event::KillLeader { count });
        }
        Ok(())
    }

    /// Partitions a leader, so that its new entries exist nowhere else. It usually crashes before
    /// it reconnects, leaving a log tail that may conflict with the others'.
    pub(super) fn strand(&mut self, seat: usize, draw: &mut Draw) {
        let unit = nanos(self.options.unit());
        let away = draw.between(unit / 2, 2 * unit);
        let back = self.now + Duration::from_nanos(away);
        self.network.cut_off(seat, self.now, back);
        let incarnation = self.nodes[seat].incarnation;
        if draw.percent(70) {
            let at = self.now + Duration::from_nanos(draw.below(away));
            self.queue.push(at, Event::Burn { seat, incarnation });
        }
    }
}
