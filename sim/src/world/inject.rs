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
    fn node_index(&self) -> usize {
        self.victim.unwrap_or(self.drawn)
    }
}

impl World {
    pub(super) fn schedule_injection(&mut self, fault: Fault, count: u64) {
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
                    node_index: None,
                },
            );
        }
    }

    /// Injects a scheduled fault of an added kind, at the `planned` node or a random one.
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
        let node_index = planned.or(drawn).unwrap_or(0);
        self.log
            .line(self.now, self.trace.steps(), &[node_index], || {
                format!("inject {fault} at n{node_index}")
            });
        self.fates.note(fault, Place::Node(node_index), count);
        match fault {
            FaultId::O1 => self.take_backup(node_index, &mut draw),
            _ => unreachable!("{fault} is not scheduled"),
        }
    }

    /// P11: the time until the next step of a large operation at `node_index`.
    pub(super) fn step_delay(&mut self, node_index: usize, alarm: u64) -> Duration {
        let intensity = self.fates.dials.level(FaultId::P11);
        let process = self.nodes[node_index].process().filter(|_| intensity > 0);
        if !process.is_some_and(|it| it.replica.store().has_backlog()) {
            return Duration::ZERO;
        }
        self.fates.counters.record(FaultId::P11);
        let mut draw = self
            .seed
            .draw(Purpose::Alarm, (1 << 32) | node_index as u64, alarm);
        Duration::from_micros(draw.below(intensity * 100))
    }

    /// K10: the client of a request that has just arrived may cancel it within 2 ms.
    pub(super) fn cancel_soon(&mut self, node_index: usize, request: RequestId) {
        let intensity = self.fates.dials.level(FaultId::K10);
        if intensity == 0 {
            return;
        }
        let incarnation = self.nodes[node_index].incarnation;
        let count = (incarnation << 32) | request.0;
        let mut draw = self
            .seed
            .draw(Purpose::Request, (1 << 63) | node_index as u64, count);
        let chance = draw.percent(intensity / 5);
        if self
            .fates
            .strikes(FaultId::K10, Place::Node(node_index), count, chance)
        {
            let at = self.now + Duration::from_micros(draw.below(2_000));
            self.queue.push(
                at,
                Event::Cancel {
                    seat: node_index,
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
    pub(super) fn inject(&mut self, fault: Fault, count: u64) -> Verdict {
        let script = self.script.as_ref();
        let victim = script.map(|script| script.victim(fault, count));
        if victim.is_none() {
            self.schedule_injection(fault, count + 1);
        }
        let mut draw = self.seed.draw(Purpose::Fault, fault as u64, 2 * count + 1);
        let targets = self.in_service();
        let drawn = targets
            .get(draw.place(targets.len().max(1)))
            .copied()
            .unwrap_or(0);
        let mut injection = Injection {
            fault,
            count,
            victim,
            drawn,
            draw,
        };
        let node_index = injection.node_index();
        self.log
            .line(self.now, self.trace.steps(), &[node_index], || {
                format!("inject {fault} at n{node_index}")
            });
        self.record_injection(fault, node_index);
        match fault {
            Fault::P1 => self.crash_node(injection),
            Fault::P2 => self.light_fuse(injection),
            Fault::P4 => self.cut_power(injection),
            Fault::P5 => self.suspend_process(injection),
            Fault::P7 => return self.connect_unknown_peer(injection),
            Fault::P9 => {
                self.note(&injection, node_index);
                return self.change_version(node_index, &mut injection.draw);
            }
            Fault::P10 => {
                self.note(&injection, node_index);
                return self.shut_down(node_index);
            }
            Fault::M1 | Fault::M2 | Fault::M3 | Fault::M4 | Fault::M5 | Fault::M6 | Fault::M7 => {
                if self.options.has_churn() {
                    self.note(&injection, node_index);
                    return self.churn(fault, node_index, &mut injection.draw);
                }
            }
            Fault::M8 => return self.transfer(injection),
            Fault::C1 | Fault::C2 => self.jump_clock(&injection),
            Fault::C3 => self.change_rate(injection),
            Fault::C5 => self.suspend_machine(injection),
            Fault::D12 => self.fill_disk(injection),
            Fault::N11 => return self.reset_connection(injection),
            Fault::K4 | Fault::K6 | Fault::K7 => {
                let mut draw = injection.draw;
                self.fates.note(fault, Place::Cluster, count);
                return self.inject_client_fault(fault, &mut draw);
            }
            _ => self.cut_links(injection),
        }
        Ok(())
    }

    /// The planned target, or else the leader (60%) or a random node.
    fn leader_mostly(&self, injection: &mut Injection) -> usize {
        let leader = self.leader().filter(|_| injection.draw.percent(60));
        injection.victim.or(leader).unwrap_or(injection.drawn)
    }

    /// Whether the node is not paused.
    pub(super) fn is_awake(&self, node_index: usize) -> bool {
        self.nodes[node_index].paused_until <= self.now
    }

    fn note(&mut self, injection: &Injection, node_index: usize) {
        self.fates
            .note(injection.fault, Place::Node(node_index), injection.count);
    }

    /// Crashes a node (P1).
    fn crash_node(&mut self, mut injection: Injection) {
        let node_index = injection.node_index();
        if self.nodes[node_index].process().is_none() {
            return;
        }
        self.note(&injection, node_index);
        if injection.draw.percent(25) {
            self.kill(node_index);
        } else {
            self.crash_for_a_while(node_index);
        }
    }

    /// Arms a crash between two effects or during a WAL write (P2).
    fn light_fuse(&mut self, mut injection: Injection) {
        let node_index = self.leader_mostly(&mut injection);
        let (effects, at_log) = (injection.draw.below(12), injection.draw.percent(50));
        self.fates
            .remember_one(injection.fault, Place::Node(node_index), injection.count);
        if let Some(process) = self.nodes[node_index].process_mut() {
            if at_log {
                process.log_fuse = true;
            } else {
                process.fuse = Some(effects);
            }
        }
    }

    /// Cuts power to all nodes (P4).
    fn cut_power(&mut self, mut injection: Injection) {
        let unit = nanos(self.options.unit());
        self.fates
            .note(injection.fault, Place::Cluster, injection.count);
        for node_index in 0..self.nodes.len() {
            let downtime = Duration::from_nanos(injection.draw.below(unit));
            // A machine whose process is down can still have unsynced writes.
            let is_down = matches!(self.nodes[node_index].life, ProcessState::Down);
            self.crash(node_index, (!is_down).then_some(downtime));
        }
    }

    /// Pauses a process (P5).
    fn suspend_process(&mut self, mut injection: Injection) {
        let node_index = injection.node_index();
        if self.nodes[node_index].process().is_none() {
            return;
        }
        self.note(&injection, node_index);
        // Do not shorten a suspension in progress.
        let until = self.now + process::pause(self.options.unit(), &mut injection.draw);
        let node = &mut self.nodes[node_index];
        node.paused_until = node.paused_until.max(until);
    }

    /// Defers `event` until the node's pause (P5) ends.
    pub(super) fn hold_back(&mut self, node_index: usize, event: Event) {
        let node = &mut self.nodes[node_index];
        if node.held_back.is_empty() {
            self.queue
                .push(node.paused_until, Event::Resume { seat: node_index });
        }
        node.held_back.push(event);
    }

    /// If the pause is over, runs the deferred events in order, before all others.
    pub(crate) fn resume(&mut self, node_index: usize) {
        let node = &mut self.nodes[node_index];
        if node.paused_until > self.now {
            self.queue
                .push(node.paused_until, Event::Resume { seat: node_index });
            return;
        }
        for event in mem::take(&mut node.held_back) {
            self.queue.push_first(self.now, event);
        }
    }

    /// Suspends a machine together with its clock (C5).
    fn suspend_machine(&mut self, mut injection: Injection) {
        let node_index = self.leader_mostly(&mut injection);
        if self.nodes[node_index].process().is_none() {
            return;
        }
        self.note(&injection, node_index);
        let (unit, draw) = (self.options.unit(), &mut injection.draw);
        // Usually long enough for another leader to be elected.
        let span = process::pause(unit, draw) + unit;
        let until = (self.now + span).max(self.nodes[node_index].paused_until);
        self.nodes[node_index].clock.suspend(self.now, until);
        self.checks.suspends(until);
        self.nodes[node_index].paused_until = until;
        // It does not know how long it was suspended, and may not hear from its peers at once.
        let notified_at = until + Duration::from_nanos(draw.below(2 * nanos(unit)));
        match draw.below(3) {
            0 => {}
            1 => self.network.cut_off(node_index, self.now, notified_at),
            _ => self.network.clog(node_index, notified_at),
        }
    }

    /// Injects a message from an unknown peer (P7).
    fn connect_unknown_peer(&mut self, mut injection: Injection) -> Verdict {
        let node_index = injection.node_index();
        if !self.is_awake(node_index) {
            return Ok(());
        }
        self.note(&injection, node_index);
        self.stranger(node_index, &mut injection.draw)
    }

    /// P10: begins a graceful shutdown, and kills the process if that takes too long.
    pub(super) fn shut_down(&mut self, node_index: usize) -> Verdict {
        let (is_awake, incarnation) = (
            self.is_awake(node_index),
            self.nodes[node_index].incarnation,
        );
        let process = self.nodes[node_index].process_mut();
        let Some(process) = process.filter(|process| is_awake && !process.stopping) else {
            return Ok(());
        };
        process.stopping = true;
        let at = self.now + self.options.unit() * 4;
        self.queue.push(
            at,
            Event::Stopped {
                seat: node_index,
                incarnation,
            },
        );
        self.input(node_index, Input::Shutdown)
    }

    /// Requests a leadership transfer (M8).
    fn transfer(&mut self, mut injection: Injection) -> Verdict {
        // Some requests go to any node, or name any node, and must then be refused.
        let (any, kind) = (
            injection.draw.place(self.nodes.len()),
            injection.draw.below(8),
        );
        let to = self.nodes[if kind == 0 {
            any
        } else {
            injection.node_index()
        }]
        .id;
        let asked = if kind == 1 { Some(any) } else { self.leader() };
        let Some(leader) = asked.filter(|&node_index| self.is_awake(node_index)) else {
            return Ok(());
        };
        self.note(&injection, injection.node_index());
        self.transfer_leadership(leader, to)?;
        if kind == 2 {
            self.transfer_leadership(leader, self.nodes[any].id)?;
        }
        Ok(())
    }

    /// Makes the wall clock jump (C1, C2).
    fn jump_clock(&mut self, injection: &Injection) {
        // A member has no wall clock: core cannot ask for the time of day.
        self.note(injection, injection.node_index());
    }

    /// Changes a clock's rate (C3).
    fn change_rate(&mut self, mut injection: Injection) {
        let node_index = injection.node_index();
        self.note(&injection, node_index);
        let bound = self.fates.dials.scale(Fault::C3, RATE_ERROR_PPM);
        let clock = &mut self.nodes[node_index].clock;
        clock.change_rate(self.now, bound, &mut injection.draw);
        self.reset_alarm(node_index);
    }

    /// Fills a disk for a while (D12).
    fn fill_disk(&mut self, mut injection: Injection) {
        let (node_index, unit) = (injection.node_index(), nanos(self.options.unit()));
        self.fates
            .remember_one(injection.fault, Place::Node(node_index), injection.count);
        self.nodes[node_index].disk.borrow_mut().set_full(true);
        let mut until = self.now + Duration::from_nanos(injection.draw.skewed(2 * unit));
        // Sometimes keep it full long enough for a leader to find no successor and refuse writes.
        let place = (1 << 36) | node_index as u64;
        let mut draw = self.seed.draw(Purpose::Fault, place, injection.count);
        // A single member cannot transfer leadership, so it refuses writes until then.
        let longest = if self.nodes.len() == 1 { 150 } else { 30 };
        if draw.one_in(2) {
            until = until + Duration::from_nanos(draw.skewed(longest * unit));
        }
        self.queue.push(until, Event::Unfull { seat: node_index });
    }

    /// Resets a connection (N11).
    fn reset_connection(&mut self, mut injection: Injection) -> Verdict {
        if self.nodes.len() < 2 {
            return Ok(());
        }
        let (node_index, draw) = (injection.node_index(), &mut injection.draw);
        let other = (node_index + 1 + draw.place(self.nodes.len() - 1)) % self.nodes.len();
        self.fates
            .note(injection.fault, Place::Node(node_index), injection.count);
        self.network.reset(self.now, node_index, other);
        for (node_index, peer) in [(node_index, other), (other, node_index)] {
            let after = Duration::from_nanos(draw.below(2 * nanos(self.options.unit())));
            let notified_at = self.now + after.min(after * u32::from(draw.percent(80)));
            self.queue.push(
                notified_at,
                Event::GaveUp {
                    seat: node_index,
                    peer,
                },
            );
        }
        self.reset_transfers(node_index, other)
    }

    /// Injects a partition or another scheduled link fault.
    fn cut_links(&mut self, mut injection: Injection) {
        if self.nodes.len() > 1 {
            let (fault, victim) = (injection.fault, Some(injection.node_index()));
            let node = self
                .network
                .strike(fault, self.now, victim, &mut injection.draw);
            self.note(&injection, node);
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
        if let Some(node_index) = victim.or_else(|| self.leader()) {
            self.fates
                .note(Fault::P1, Place::Node(node_index), KILLS | count);
            if strands {
                self.strand(node_index, &mut draw);
            } else {
                let downtime = Duration::from_nanos(draw.between(nanos(unit) / 4, nanos(unit)));
                self.crash(node_index, Some(downtime));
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
    pub(super) fn strand(&mut self, node_index: usize, draw: &mut Draw) {
        let unit = nanos(self.options.unit());
        let away = draw.between(unit / 2, 2 * unit);
        let back = self.now + Duration::from_nanos(away);
        self.network.cut_off(node_index, self.now, back);
        let incarnation = self.nodes[node_index].incarnation;
        if draw.percent(70) {
            let at = self.now + Duration::from_nanos(draw.below(away));
            self.queue.push(
                at,
                Event::Burn {
                    seat: node_index,
                    incarnation,
                },
            );
        }
    }
}
