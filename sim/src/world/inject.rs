//! Injects the faults that occur at scheduled times.
//!
//! A fault's `count` is its sequence number among the injections of its kind. The *added* kinds are
//! those that the published [`Fault`] enum does not have.

use std::mem;
use std::time::Duration;

use quorate_core::RequestId;
use quorate_core::replica::Input;

use super::agenda::Scheduled;
use super::{Simulation, streams};
use crate::check::Verdict;
use crate::env::clock::{RATE_ERROR_PPM, nanos};
use crate::env::process;
use crate::faults::id::{AddedKind, FaultId};
use crate::faults::kind::Fault;
use crate::faults::schedule::Place;
use crate::options::Profile;
use crate::plan::LEADER_KILL;
use crate::rng::{Draw, Purpose};
use crate::trace::event::Event;

/// The `count`-th injection of a fault.
struct Injection {
    fault: Fault,
    count: u64,
    /// The target that a plan names.
    planned_target: Option<usize>,
    /// The randomly drawn target.
    random_target: usize,
    draw: Draw,
}

impl Injection {
    fn node_index(&self) -> usize {
        self.planned_target.unwrap_or(self.random_target)
    }
}

impl Simulation {
    /// Schedules the `count`-th fault of a kind, if it is enabled.
    pub(super) fn schedule_injection(&mut self, fault: Fault, count: u64) {
        let mut draw = self.seed.draw(Purpose::Fault, fault as u64, 2 * count);
        let intensity = self.faults.intensity(fault);
        if intensity > 0 {
            let gap = process::gap(
                fault.kind(),
                intensity,
                self.options.election_timeout_max(),
                &mut draw,
            );
            self.queue.push(self.now + gap, Event::inject(fault, count));
        }
    }

    /// The same for a kind that [`Fault`] does not have.
    pub(super) fn schedule_added(&mut self, kind: &AddedKind, count: u64) {
        let (fault, intensity) = (kind.id, self.faults.intensity(kind.id));
        if let Some(mean) =
            (nanos(self.options.election_timeout_max()) * kind.gap * 100).checked_div(intensity)
        {
            let mut draw = self.seed.draw(Purpose::Fault, fault.stream(), 2 * count);
            let at = self.now + Duration::from_nanos(draw.below(2 * mean));
            self.queue.push(
                at,
                Scheduled::Inject {
                    fault,
                    count,
                    node_index: None,
                },
            );
        }
    }

    /// Injects a scheduled fault of an added kind, at the `planned` node or a random one.
    #[expect(
        clippy::wildcard_enum_match_arm,
        reason = "the others are not scheduled"
    )]
    pub(super) fn inject_added(
        &mut self,
        fault: FaultId,
        count: u64,
        planned: Option<usize>,
    ) -> Verdict {
        let Some(kind) = fault.added().filter(|_| self.is_fault_phase()) else {
            return Ok(());
        };
        if planned.is_none() {
            self.schedule_added(kind, count + 1);
        }
        let mut draw = self
            .seed
            .draw(Purpose::Fault, fault.stream(), 2 * count + 1);
        let targets = self.nodes.in_service();
        let random_target = targets.get(draw.index(targets.len().max(1))).copied();
        let node_index = planned.or(random_target).unwrap_or(0);
        self.log
            .line(self.now, self.trace.steps(), &[node_index], || {
                format!("inject {fault} at n{node_index}")
            });
        self.faults
            .record_and_count(fault, Place::Node(node_index), count);
        match fault {
            FaultId::BACKUP => self.take_backup(node_index, &mut draw),
            FaultId::FAILING_FILES => {
                self.fail_files(node_index, &mut draw);
                Ok(())
            }
            FaultId::CORRUPT_FILE => self.corrupt_file(node_index, &mut draw),
            _ => unreachable!("{fault} is not scheduled"),
        }
    }

    /// P11: the time until the next step of a large operation at `node_index`.
    pub(super) fn step_delay(&mut self, node_index: usize, timer: u64) -> Duration {
        let intensity = self.faults.intensity(FaultId::SLOW_STEPS);
        let process = self.nodes[node_index].process().filter(|_| intensity > 0);
        if !process.is_some_and(|it| it.replica.store().has_backlog()) {
            return Duration::ZERO;
        }
        self.faults.counters.record(FaultId::SLOW_STEPS);
        let mut draw = self.seed.draw(
            Purpose::TIMER,
            streams::SLOW_STEP | node_index as u64,
            timer,
        );
        Duration::from_micros(draw.below(intensity * 100))
    }

    /// K10: the client of a request that has just arrived may cancel it within 2 ms.
    pub(super) fn cancel_soon(&mut self, node_index: usize, request: RequestId) {
        let intensity = self.faults.intensity(FaultId::QUICK_CANCEL);
        if intensity == 0 {
            return;
        }
        let incarnation = self.nodes[node_index].incarnation;
        let count = (incarnation << 32) | request.0;
        let mut draw = self.seed.draw(
            Purpose::Request,
            streams::QUICK_CANCEL | node_index as u64,
            count,
        );
        let chance = draw.percent(intensity / 5);
        if self.faults.try_inject(
            FaultId::QUICK_CANCEL,
            Place::Node(node_index),
            count,
            chance,
        ) {
            let at = self.now + Duration::from_micros(draw.below(2_000));
            self.queue
                .push(at, Event::cancel(node_index, incarnation, request));
        }
    }

    /// Injects the `count`-th fault of a scheduled kind, and schedules the next one.
    #[expect(
        clippy::wildcard_enum_match_arm,
        reason = "the other scheduled faults affect links"
    )]
    pub(super) fn inject(&mut self, fault: Fault, count: u64) -> Verdict {
        let script = self.script.as_ref();
        let planned_target = script.map(|script| script.target(fault, count));
        if planned_target.is_none() {
            self.schedule_injection(fault, count + 1);
        }
        let mut draw = self.seed.draw(Purpose::Fault, fault as u64, 2 * count + 1);
        let targets = self.nodes.in_service();
        let random_target = targets
            .get(draw.index(targets.len().max(1)))
            .copied()
            .unwrap_or(0);
        let mut injection = Injection {
            fault,
            count,
            planned_target,
            random_target,
            draw,
        };
        let node_index = injection.node_index();
        self.log
            .line(self.now, self.trace.steps(), &[node_index], || {
                format!("inject {fault} at n{node_index}")
            });
        self.recorder().record_injection(fault, node_index);
        match fault {
            Fault::CRASH => self.crash_node(injection),
            Fault::CRASH_MID_STEP => self.arm_crash(injection),
            Fault::POWER_LOSS => self.cut_power(injection),
            Fault::PAUSE => self.pause_process(injection),
            Fault::UNKNOWN_PEER => return self.connect_unknown_peer(injection),
            Fault::UPGRADE => {
                self.count_injection(&injection, node_index);
                return self.change_version(node_index, &mut injection.draw);
            }
            Fault::SHUTDOWN => {
                self.count_injection(&injection, node_index);
                return self.shut_down(node_index);
            }
            Fault::ADD_MEMBER
            | Fault::REMOVE_FOLLOWER
            | Fault::REMOVE_LEADER
            | Fault::REPLACE_MEMBER
            | Fault::CONCURRENT_CHANGES
            | Fault::INTERRUPTED_CHANGE
            | Fault::IGNORED_REMOVAL => {
                if self.options.has_churn() {
                    self.count_injection(&injection, node_index);
                    return self.inject_membership_change(fault, node_index, &mut injection.draw);
                }
            }
            Fault::TRANSFER_LEADERSHIP => return self.inject_transfer(injection),
            Fault::CLOCK_JUMP_FORWARD | Fault::CLOCK_JUMP_BACK => self.jump_clock(&injection),
            Fault::CLOCK_DRIFT => self.change_rate(injection),
            Fault::SUSPEND => self.suspend_machine(injection),
            Fault::FULL_DISK => self.fill_disk(injection),
            Fault::CONNECTION_RESET => return self.reset_connection(injection),
            Fault::CLIENT_DEATH | Fault::WATCH_RESUME | Fault::MASS_RECONNECT => {
                let mut draw = injection.draw;
                self.faults.record_and_count(fault, Place::Cluster, count);
                return self.inject_client_fault(fault, &mut draw);
            }
            _ => self.cut_links(injection),
        }
        Ok(())
    }

    /// The planned target, or else the leader (60%) or a random node.
    fn pick_target_preferring_leader(&self, injection: &mut Injection) -> usize {
        let leader = self.nodes.leader().filter(|_| injection.draw.percent(60));
        injection
            .planned_target
            .or(leader)
            .unwrap_or(injection.random_target)
    }

    /// Whether the node is not paused.
    pub(super) fn is_unpaused(&self, node_index: usize) -> bool {
        self.nodes[node_index].paused_until <= self.now
    }

    /// Records and counts an injection at `node_index`.
    fn count_injection(&mut self, injection: &Injection, node_index: usize) {
        self.faults
            .record_and_count(injection.fault, Place::Node(node_index), injection.count);
    }

    /// Crashes a node (P1).
    fn crash_node(&mut self, mut injection: Injection) {
        let node_index = injection.node_index();
        if self.nodes[node_index].process().is_none() {
            return;
        }
        self.count_injection(&injection, node_index);
        if injection.draw.percent(25) {
            self.kill(node_index);
        } else {
            self.crash_and_restart(node_index);
        }
    }

    /// Arms a crash between two effects or during a WAL write (P2).
    fn arm_crash(&mut self, mut injection: Injection) {
        let node_index = self.pick_target_preferring_leader(&mut injection);
        let (effects, in_wal_write) = (injection.draw.below(12), injection.draw.percent(50));
        self.faults
            .record(injection.fault, Place::Node(node_index), injection.count);
        match self.nodes[node_index].process_mut() {
            Some(process) if in_wal_write => process.arm_wal_write_crash(),
            Some(process) => process.arm_crash_after(effects),
            None => {}
        }
    }

    /// Cuts power to all nodes (P4).
    fn cut_power(&mut self, mut injection: Injection) {
        let timeout_max = nanos(self.options.election_timeout_max());
        self.faults
            .record_and_count(injection.fault, Place::Cluster, injection.count);
        for node_index in 0..self.nodes.len() {
            let downtime = Duration::from_nanos(injection.draw.below(timeout_max));
            // A machine whose process is down can still have unsynced writes.
            let is_down = self.nodes[node_index].is_down();
            self.crash(node_index, (!is_down).then_some(downtime));
        }
    }

    /// Pauses a process (P5).
    fn pause_process(&mut self, mut injection: Injection) {
        let node_index = injection.node_index();
        if self.nodes[node_index].process().is_none() {
            return;
        }
        self.count_injection(&injection, node_index);
        // Do not shorten a suspension in progress.
        let until =
            self.now + process::pause(self.options.election_timeout_max(), &mut injection.draw);
        let node = &mut self.nodes[node_index];
        node.paused_until = node.paused_until.max(until);
    }

    /// Defers `event` until the node's pause (P5) ends.
    pub(super) fn defer_until_resumed(&mut self, node_index: usize, event: Event) {
        let node = &mut self.nodes[node_index];
        if node.held_back.is_empty() {
            self.queue
                .push(node.paused_until, Event::resume(node_index));
        }
        node.held_back.push(event);
    }

    /// If the pause is over, runs the deferred events in order, before all others.
    pub(crate) fn resume(&mut self, node_index: usize) {
        let node = &mut self.nodes[node_index];
        if node.paused_until > self.now {
            self.queue
                .push(node.paused_until, Event::resume(node_index));
            return;
        }
        for event in mem::take(&mut node.held_back) {
            self.queue.push_first(self.now, event);
        }
    }

    /// Suspends a machine together with its clock (C5).
    fn suspend_machine(&mut self, mut injection: Injection) {
        let node_index = self.pick_target_preferring_leader(&mut injection);
        if self.nodes[node_index].process().is_none() {
            return;
        }
        self.count_injection(&injection, node_index);
        let (timeout_max, draw) = (self.options.election_timeout_max(), &mut injection.draw);
        // Usually long enough for another leader to be elected.
        let duration = process::pause(timeout_max, draw) + timeout_max;
        let until = (self.now + duration).max(self.nodes[node_index].paused_until);
        self.nodes[node_index].clock.suspend(self.now, until);
        self.checks.on_clock_suspended(until);
        self.nodes[node_index].paused_until = until;
        // It does not know how long it was suspended, and may not hear from its peers at once.
        let notified_at = until + Duration::from_nanos(draw.below(2 * nanos(timeout_max)));
        match draw.below(3) {
            0 => {}
            1 => self.network.cut_off(node_index, self.now, notified_at),
            _ => self.network.stall(node_index, notified_at),
        }
    }

    /// Injects a message from an unknown peer (P7).
    fn connect_unknown_peer(&mut self, mut injection: Injection) -> Verdict {
        let node_index = injection.node_index();
        if !self.is_unpaused(node_index) {
            return Ok(());
        }
        self.count_injection(&injection, node_index);
        self.inject_unknown_peer_message(node_index, &mut injection.draw)
    }

    /// P10: begins a graceful shutdown, and kills the process if that takes too long.
    pub(super) fn shut_down(&mut self, node_index: usize) -> Verdict {
        let (is_unpaused, incarnation) = (
            self.is_unpaused(node_index),
            self.nodes[node_index].incarnation,
        );
        let process = self.nodes[node_index].process_mut();
        let Some(process) = process.filter(|process| is_unpaused && !process.stopping) else {
            return Ok(());
        };
        process.stopping = true;
        let at = self.now + self.options.election_timeout_max() * 4;
        self.queue
            .push(at, Event::shutdown_timeout(node_index, incarnation));
        self.step_replica(node_index, Input::Shutdown)
    }

    /// Requests a leadership transfer (M8).
    fn inject_transfer(&mut self, mut injection: Injection) -> Verdict {
        // Some requests go to any node, or name any node, and must then be refused.
        let any_node = injection.draw.index(self.nodes.len());
        let variant = injection.draw.below(8);
        let target = if variant == 0 {
            any_node
        } else {
            injection.node_index()
        };
        let to = self.nodes[target].id;
        let receiver = if variant == 1 {
            Some(any_node)
        } else {
            self.nodes.leader()
        };
        let Some(leader) = receiver.filter(|&node_index| self.is_unpaused(node_index)) else {
            return Ok(());
        };
        self.count_injection(&injection, injection.node_index());
        self.transfer_leadership(leader, to)?;
        if variant == 2 {
            self.transfer_leadership(leader, self.nodes[any_node].id)?;
        }
        Ok(())
    }

    /// Makes the wall clock jump (C1, C2).
    fn jump_clock(&mut self, injection: &Injection) {
        // A member has no wall clock: core cannot ask for the time of day.
        self.count_injection(injection, injection.node_index());
    }

    /// Changes a clock's rate (C3).
    fn change_rate(&mut self, mut injection: Injection) {
        let node_index = injection.node_index();
        self.count_injection(&injection, node_index);
        let bound = self.faults.scale(Fault::CLOCK_DRIFT, RATE_ERROR_PPM);
        let clock = &mut self.nodes[node_index].clock;
        clock.change_rate(self.now, bound, &mut injection.draw);
        self.reset_timer(node_index);
    }

    /// Fills a disk for a while (D12).
    fn fill_disk(&mut self, mut injection: Injection) {
        let (node_index, timeout_max) = (
            injection.node_index(),
            nanos(self.options.election_timeout_max()),
        );
        self.faults
            .record(injection.fault, Place::Node(node_index), injection.count);
        self.nodes[node_index].disk.borrow_mut().set_full(true);
        let mut until = self.now + Duration::from_nanos(injection.draw.skewed(2 * timeout_max));
        // Sometimes keep it full long enough for a leader to find no successor and refuse writes.
        let stream = streams::LONG_FULL_DISK | node_index as u64;
        let mut draw = self.seed.draw(Purpose::Fault, stream, injection.count);
        // A single member cannot transfer leadership, so it refuses writes until then.
        let longest = if self.nodes.len() == 1 { 150 } else { 30 };
        if draw.one_in(2) {
            until = until + Duration::from_nanos(draw.skewed(longest * timeout_max));
        }
        self.queue.push(until, Event::disk_freed(node_index));
    }

    /// Resets a connection (N11).
    fn reset_connection(&mut self, mut injection: Injection) -> Verdict {
        if self.nodes.len() < 2 {
            return Ok(());
        }
        let (node_index, draw) = (injection.node_index(), &mut injection.draw);
        let other = (node_index + 1 + draw.index(self.nodes.len() - 1)) % self.nodes.len();
        self.faults
            .record_and_count(injection.fault, Place::Node(node_index), injection.count);
        self.network.reset(self.now, node_index, other);
        for (node_index, peer) in [(node_index, other), (other, node_index)] {
            let after =
                Duration::from_nanos(draw.below(2 * nanos(self.options.election_timeout_max())));
            let notified_at = self.now + after.min(after * u32::from(draw.percent(80)));
            self.queue
                .push(notified_at, Event::peer_unreachable(node_index, peer));
        }
        self.reset_transfers(node_index, other)
    }

    /// Injects a partition or another scheduled link fault.
    fn cut_links(&mut self, mut injection: Injection) {
        if self.nodes.len() > 1 {
            let (fault, planned_target) = (injection.fault, Some(injection.node_index()));
            let node = self
                .network
                .inject(fault, self.now, planned_target, &mut injection.draw);
            self.count_injection(&injection, node);
        }
    }

    /// Kills or partitions the leader, every two election timeouts.
    pub(super) fn kill_leader(&mut self, count: u64) -> Verdict {
        let timeout_max = self.options.election_timeout_max();
        let isolates = self.options.run.profile == Profile::Rot;
        if !isolates {
            // Keys must expire despite the leader changes (T4).
            self.checks
                .check_expiry_under_churn(self.now, timeout_max * 20)?;
        }
        let planned_target = self
            .script
            .as_ref()
            .map(|script| script.target(Fault::CRASH, LEADER_KILL | count));
        let mut draw = self.seed.draw(Purpose::Fault, streams::LEADER_KILL, count);
        if let Some(node_index) = planned_target.or_else(|| self.nodes.leader()) {
            self.faults.record_and_count(
                Fault::CRASH,
                Place::Node(node_index),
                LEADER_KILL | count,
            );
            if isolates {
                self.isolate_leader(node_index, &mut draw);
            } else {
                let downtime =
                    Duration::from_nanos(draw.between(nanos(timeout_max) / 4, nanos(timeout_max)));
                self.crash(node_index, Some(downtime));
            }
        }
        if planned_target.is_none() {
            let count = count + 1;
            self.queue
                .push(self.now + timeout_max * 2, Event::KillLeader { count });
        }
        Ok(())
    }

    /// Partitions a leader, so that its new entries exist nowhere else. It usually crashes before
    /// it reconnects, leaving a log tail that may conflict with the others'.
    pub(super) fn isolate_leader(&mut self, node_index: usize, draw: &mut Draw) {
        let timeout_max = nanos(self.options.election_timeout_max());
        let duration = draw.between(timeout_max / 2, 2 * timeout_max);
        let until = self.now + Duration::from_nanos(duration);
        self.network.cut_off(node_index, self.now, until);
        let incarnation = self.nodes[node_index].incarnation;
        if draw.percent(70) {
            let at = self.now + Duration::from_nanos(draw.below(duration));
            self.queue.push(at, Event::crash(node_index, incarnation));
        }
    }
}
