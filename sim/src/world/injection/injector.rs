//! Schedules faults, and injects those that neither end a process nor poll a replica.

use std::time::Duration;

use quorate_core::RequestId;

use crate::check::Checks;
use crate::env::clock::nanos;
use crate::env::file_system::Fullness;
use crate::env::network::Network;
use crate::env::process;
use crate::faults::kind::Fault;
use crate::faults::kind::Kind;
use crate::faults::schedule::Place;
use crate::rng::{Draw, Purpose};
use crate::trace::event::Event;
use crate::world::cluster::churn::pick;
use crate::world::cluster::operator::Topic;
use crate::world::event_loop::agenda::Scheduled;
use crate::world::event_loop::context::Context;
use crate::world::event_loop::streams;
use crate::world::member::nodes::Nodes;
use crate::world::storage::Storages;

pub(in crate::world) struct Injection {
    pub(in crate::world) fault: Fault,
    pub(in crate::world) count: u64,
    pub(in crate::world) planned_target: Option<usize>,
    pub(in crate::world) random_target: usize,
    pub(in crate::world) draw: Draw,
}

impl Injection {
    pub(in crate::world) fn node_index(&self) -> usize {
        self.planned_target.unwrap_or(self.random_target)
    }

    pub(in crate::world) fn record(&self, ctx: &mut Context, node_index: usize) {
        ctx.record(self.fault, node_index, self.count);
    }
}

pub(in crate::world) struct Injector<'a> {
    pub(in crate::world) ctx: &'a mut Context,
    pub(in crate::world) nodes: &'a mut Nodes,
    pub(in crate::world) network: &'a mut Network,
    pub(in crate::world) storages: &'a Storages,
    pub(in crate::world) checks: &'a mut Checks,
}

impl Injector<'_> {
    pub(in crate::world) fn schedule_injection(&mut self, fault: Fault, count: u64) {
        let mut draw = self.ctx.draw(Purpose::Fault, fault as u64, 2 * count);
        let intensity = self.ctx.faults.intensity(fault);
        if intensity > 0 {
            let gap = process::gap(fault.kind(), intensity, self.ctx.timeout_max(), &mut draw);
            self.ctx.schedule(gap, Event::inject(fault, count));
        }
    }

    pub(in crate::world) fn schedule_independent(&mut self, kind: &Kind, count: u64) {
        let (fault, intensity) = (kind.fault, self.ctx.faults.intensity(kind.fault));
        if let Some(mean) = (nanos(self.ctx.timeout_max()) * kind.gap * 100).checked_div(intensity)
        {
            let mut draw = self.ctx.draw(Purpose::Fault, fault.stream(), 2 * count);
            let delay = Duration::from_nanos(draw.below(2 * mean));
            self.ctx.schedule(
                delay,
                Scheduled::Inject {
                    fault,
                    count,
                    node_index: None,
                },
            );
        }
    }

    /// The extra delay before the next batch of a large operation (P11).
    pub(in crate::world) fn step_delay(&mut self, node_index: usize, timer: u64) -> Duration {
        let intensity = self.ctx.faults.intensity(Fault::SLOW_STEPS);
        let process = self.nodes[node_index].process().filter(|_| intensity > 0);
        if !process.is_some_and(|it| it.replica.store().has_backlog()) {
            return Duration::ZERO;
        }
        self.ctx.faults.counters.count(Fault::SLOW_STEPS);
        let stream = streams::SLOW_STEP | node_index as u64;
        let mut draw = self.ctx.draw(Purpose::Timer, stream, timer);
        Duration::from_micros(draw.below(intensity * 100))
    }

    /// May have the client cancel a request.
    pub(in crate::world) fn cancel_soon(&mut self, node_index: usize, request: RequestId) {
        if let Some(delay) = self.early_give_up(node_index, request) {
            let cancel = Event::cancel(node_index, self.nodes[node_index].incarnation, request);
            self.ctx.schedule(delay, cancel);
        }
    }

    /// The time after which the client gives up on a request (K10), if it does. That is mostly
    /// within 2 ms of its arrival.
    pub(in crate::world) fn early_give_up(
        &mut self,
        node_index: usize,
        request: RequestId,
    ) -> Option<Duration> {
        let intensity = self.ctx.faults.intensity(Fault::QUICK_CANCEL);
        if intensity == 0 {
            return None;
        }
        let incarnation = self.nodes[node_index].incarnation;
        let count = (incarnation << 32) | request.0;
        let stream = streams::QUICK_CANCEL | node_index as u64;
        let mut draw = self.ctx.draw(Purpose::Request, stream, count);
        let chance = draw.percent(intensity / 5);
        let (fault, place) = (Fault::QUICK_CANCEL, Place::Node(node_index));
        let gives_up = self.ctx.faults.try_inject(fault, place, count, chance);
        gives_up.then(|| {
            let soon = Duration::from_millis(2);
            let delay_max = *draw.pick(&[soon, soon, 20 * soon, self.ctx.timeout_max()]);
            draw.duration_below(delay_max)
        })
    }

    /// Arms a crash between two outputs of a replica, or during a WAL write (P2).
    pub(in crate::world) fn arm_crash(&mut self, mut injection: Injection) {
        let node_index = self.pick_target_preferring_leader(&mut injection);
        let (effects, in_wal_write) = (injection.draw.below(12), injection.draw.percent(50));
        self.ctx
            .faults
            .record(injection.fault, Place::Node(node_index), injection.count);
        match self.nodes[node_index].process_mut() {
            Some(process) if in_wal_write => process.arm_wal_write_crash(),
            Some(process) => process.arm_crash_after(effects),
            None => {}
        }
    }

    pub(in crate::world) fn pause_process(&mut self, mut injection: Injection) {
        let node_index = injection.node_index();
        if !self.nodes.is_running(node_index) {
            return;
        }
        injection.record(self.ctx, node_index);
        // Do not shorten a suspension in progress.
        let until = self.ctx.now + process::pause(self.ctx.timeout_max(), &mut injection.draw);
        let node = &mut self.nodes[node_index];
        node.paused_until = node.paused_until.max(until);
    }

    /// Suspends a machine together with its clock (C5).
    pub(in crate::world) fn suspend_machine(&mut self, mut injection: Injection) {
        let node_index = self.pick_target_preferring_leader(&mut injection);
        if !self.nodes.is_running(node_index) {
            return;
        }
        injection.record(self.ctx, node_index);
        let (timeout_max, draw) = (self.ctx.timeout_max(), &mut injection.draw);
        // Usually long enough for another leader to be elected.
        let duration = process::pause(timeout_max, draw) + timeout_max;
        let until = (self.ctx.now + duration).max(self.nodes[node_index].paused_until);
        self.nodes[node_index].clock.suspend(self.ctx.now, until);
        self.checks.on_clock_suspended(until);
        self.nodes[node_index].paused_until = until;
        // The member cannot tell how long it was suspended, and may not hear from peers at once.
        let notified_at = until + Duration::from_nanos(draw.below(2 * nanos(timeout_max)));
        match draw.below(3) {
            0 => {}
            1 => self.network.cut_off(node_index, self.ctx.now, notified_at),
            _ => self.network.stall(node_index, notified_at),
        }
    }

    pub(in crate::world) fn fill_disk(&mut self, mut injection: Injection) {
        let (node_index, timeout_max) = (injection.node_index(), nanos(self.ctx.timeout_max()));
        self.ctx
            .faults
            .record(injection.fault, Place::Node(node_index), injection.count);
        let mut until = self.ctx.now + Duration::from_nanos(injection.draw.skewed(2 * timeout_max));
        // Sometimes keep it full long enough for a leader to find no successor and refuse writes.
        let stream = streams::LONG_FULL_DISK | node_index as u64;
        let mut draw = self.ctx.draw(Purpose::Fault, stream, injection.count);
        // Longer for a single member, which cannot transfer leadership.
        let extra_timeouts = if self.nodes.len() == 1 { 150 } else { 30 };
        if draw.one_in(2) {
            until = until + Duration::from_nanos(draw.skewed(extra_timeouts * timeout_max));
        }
        let fullness = *draw.pick(&[Fullness::Full, Fullness::Full, Fullness::Log]);
        self.storages[node_index].files.set_fullness(fullness);
        self.ctx.queue.push(until, Event::disk_freed(node_index));
    }

    pub(in crate::world) fn cut_links(&mut self, mut injection: Injection) {
        if self.nodes.len() > 1 {
            let (fault, planned_target) = (injection.fault, Some(injection.node_index()));
            let node =
                self.network
                    .inject(fault, self.ctx.now, planned_target, &mut injection.draw);
            injection.record(self.ctx, node);
        }
    }

    /// Partitions a leader, so that its new entries exist nowhere else. It usually crashes before
    /// it reconnects, leaving a log tail that may conflict with the others'.
    pub(in crate::world) fn isolate_leader(&mut self, node_index: usize, draw: &mut Draw) {
        let timeout_max = nanos(self.ctx.timeout_max());
        let duration = draw.between(timeout_max / 2, 2 * timeout_max);
        let until = self.ctx.now + Duration::from_nanos(duration);
        self.network.cut_off(node_index, self.ctx.now, until);
        let incarnation = self.nodes[node_index].incarnation;
        if draw.percent(70) {
            let delay = Duration::from_nanos(draw.below(duration));
            self.ctx
                .schedule(delay, Event::crash(node_index, incarnation));
        }
    }

    fn pick_target_preferring_leader(&self, injection: &mut Injection) -> usize {
        let leader = self.nodes.leader().filter(|_| injection.draw.percent(60));
        injection
            .planned_target
            .or(leader)
            .unwrap_or(injection.random_target)
    }

    /// Interrupts a membership change (M6) that `leader` has appended, but not sent yet.
    pub(in crate::world) fn interrupt_change(&mut self, leader: usize) {
        let mut draw = Topic::Interruption.draw(self.ctx);
        let node_index = pick(&self.nodes.in_service(), &mut draw).unwrap_or(leader);
        let timeout_max = self.ctx.timeout_max();
        match draw.below(5) {
            0 | 1 => self.isolate_leader(leader, &mut draw),
            2 => self
                .network
                .cut_off(node_index, self.ctx.now, self.ctx.now + timeout_max * 3),
            _ => {
                let delay = draw.duration_around(timeout_max / 20);
                let incarnation = self.nodes[node_index].incarnation;
                self.ctx
                    .schedule(delay, Event::crash(node_index, incarnation));
            }
        }
    }
}
