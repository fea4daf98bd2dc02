//! Injects the faults that occur at scheduled times, at a planned or a random target.
//!
//! Injection n of a kind uses draw 2n for its time, and draw 2n + 1 for everything else.

use std::time::Duration;

use crate::check::Verdict;
use crate::env::clock::{RATE_ERROR_PPM, nanos};
use crate::faults::kind::Fault;
use crate::faults::schedule::Place;
use crate::options::Profile;
use crate::plan::LEADER_KILL;
use crate::rng::Purpose;
use crate::trace::event::Event;
use crate::world::Simulation;
use crate::world::event_loop::streams;
use crate::world::injection::injector::Injection;
use crate::world::member::deferred::Backup;
use crate::world::member::upgrade::UpgradeStep;

/// Three variants of a leadership transfer are unusual, and may have to be refused.
const TRANSFER_VARIANTS: u64 = 8;
/// The target is any node, perhaps one that cannot lead.
const RANDOM_TARGET: u64 = 0;
const RANDOM_RECEIVER: u64 = 1;
const SECOND_REQUEST: u64 = 2;

impl Simulation {
    #[expect(
        clippy::wildcard_enum_match_arm,
        reason = "the others are not scheduled"
    )]
    pub(in crate::world) fn inject_independent(
        &mut self,
        fault: Fault,
        count: u64,
        planned: Option<usize>,
    ) -> Verdict {
        if !self.ctx.is_fault_phase() {
            return Ok(());
        }
        if planned.is_none() {
            self.injector()
                .schedule_independent(fault.kind(), count + 1);
        }
        let mut draw = self.ctx.draw(Purpose::Fault, fault.stream(), 2 * count + 1);
        let random_target = self.nodes.random_target(&mut draw);
        let node_index = planned.unwrap_or(random_target);
        self.ctx
            .log(&[node_index], || format!("inject {fault} at n{node_index}"));
        self.ctx.record(fault, node_index, count);
        match fault {
            Fault::BACKUP => Backup::start(
                &mut self.ctx,
                &self.nodes,
                &self.checks,
                node_index,
                &mut draw,
            ),
            Fault::FALSE_HINTS => self.inject_false_hints(node_index, &mut draw),
            Fault::FAILING_FILES => {
                self.storages
                    .fail_files(&self.ctx, &self.nodes, node_index, &mut draw);
                Ok(())
            }
            Fault::CORRUPT_FILE => self
                .storages
                .corrupt_file(&mut self.ctx, node_index, &mut draw),
            _ => unreachable!("{fault} is not scheduled"),
        }
    }

    #[expect(
        clippy::wildcard_enum_match_arm,
        reason = "the other scheduled faults affect links"
    )]
    pub(in crate::world) fn inject(&mut self, fault: Fault, count: u64) -> Verdict {
        let script = self.script.as_ref();
        let planned_target = script.map(|script| script.target(fault, count));
        if planned_target.is_none() {
            self.injector().schedule_injection(fault, count + 1);
        }
        let mut draw = self.ctx.draw(Purpose::Fault, fault as u64, 2 * count + 1);
        let random_target = self.nodes.random_target(&mut draw);
        let mut injection = Injection {
            fault,
            count,
            planned_target,
            random_target,
            draw,
        };
        let node_index = injection.node_index();
        self.ctx
            .log(&[node_index], || format!("inject {fault} at n{node_index}"));
        self.recorder().record_injection(fault, node_index);
        match fault {
            Fault::CRASH => self.crash_node(injection),
            Fault::CRASH_MID_STEP => self.injector().arm_crash(injection),
            Fault::POWER_LOSS => self.cut_power(injection),
            Fault::PAUSE => self.injector().pause_process(injection),
            Fault::UNKNOWN_PEER => return self.connect_unknown_peer(injection),
            Fault::UPGRADE => {
                injection.record(&mut self.ctx, node_index);
                let (in_service, draw) = (self.nodes.in_service(), &mut injection.draw);
                let versions = &mut self.nodes.versions;
                match versions.change(&self.roster, &in_service, node_index, draw) {
                    Some(UpgradeStep::Restart(changed)) => return self.shut_down(changed),
                    Some(UpgradeStep::ReplaceAll(format)) => self.upgrade_all(format),
                    None => {}
                }
            }
            Fault::SHUTDOWN if self.ctx.options.is_calm() && !self.can_spare_a_member() => {}
            Fault::SHUTDOWN => {
                injection.record(&mut self.ctx, node_index);
                return self.shut_down(node_index);
            }
            Fault::ADD_MEMBER
            | Fault::REMOVE_FOLLOWER
            | Fault::REMOVE_LEADER
            | Fault::REPLACE_MEMBER
            | Fault::CONCURRENT_CHANGES
            | Fault::INTERRUPTED_CHANGE
            | Fault::IGNORED_REMOVAL => {
                if self.ctx.options.has_churn() {
                    injection.record(&mut self.ctx, node_index);
                    return self.inject_membership_change(fault, node_index, &mut injection.draw);
                }
            }
            Fault::TRANSFER_LEADERSHIP => return self.inject_transfer(injection),
            // Core never reads a wall clock, so a jump has no effect and is only recorded.
            Fault::CLOCK_JUMP_FORWARD | Fault::CLOCK_JUMP_BACK => {
                injection.record(&mut self.ctx, node_index)
            }
            Fault::CLOCK_DRIFT => self.change_rate(injection),
            Fault::SUSPEND => self.injector().suspend_machine(injection),
            Fault::FULL_DISK => self.injector().fill_disk(injection),
            Fault::CONNECTION_RESET => return self.reset_connection(injection),
            Fault::CLIENT_DEATH | Fault::WATCH_RESUME | Fault::MASS_RECONNECT => {
                let mut draw = injection.draw;
                self.ctx
                    .faults
                    .record_and_count(fault, Place::Cluster, count);
                return self.inject_client_fault(fault, &mut draw);
            }
            _ => self.injector().cut_links(injection),
        }
        Ok(())
    }

    /// Whether an operator would go on with a rolling restart.
    fn can_spare_a_member(&self) -> bool {
        let is_healthy = |node_index: usize| {
            let process = self.nodes[node_index].process().filter(|it| !it.stopping);
            let staleness = self.nodes.staleness(self.ctx.now, node_index);
            process.is_some_and(|it| it.replica.impairment().is_none())
                && staleness.is_some_and(|it| it < self.ctx.options.config.election_timeout)
                && !self.nodes.replica(node_index).raft().is_installing()
        };
        self.nodes.len() > 2 && (0..self.nodes.len()).all(is_healthy)
    }

    fn crash_node(&mut self, mut injection: Injection) {
        let node_index = injection.node_index();
        if !self.nodes.is_running(node_index) {
            return;
        }
        injection.record(&mut self.ctx, node_index);
        if injection.draw.percent(25) {
            self.exit(node_index, streams::KILL_DOWNTIME);
        } else {
            self.crash_and_restart(node_index);
        }
    }

    fn cut_power(&mut self, mut injection: Injection) {
        let timeout_max = nanos(self.ctx.timeout_max());
        self.ctx
            .faults
            .record_and_count(injection.fault, Place::Cluster, injection.count);
        for node_index in 0..self.nodes.len() {
            let downtime = Duration::from_nanos(injection.draw.below(timeout_max));
            // A stopped process can have left unsynced writes, so its machine loses power too.
            let is_down = self.nodes[node_index].is_down();
            self.crash(node_index, (!is_down).then_some(downtime));
        }
    }

    fn connect_unknown_peer(&mut self, mut injection: Injection) -> Verdict {
        let node_index = injection.node_index();
        if !self.is_unpaused(node_index) {
            return Ok(());
        }
        injection.record(&mut self.ctx, node_index);
        self.nodes.inject_unknown_peer_message(
            &self.ctx,
            &self.checks,
            node_index,
            &mut injection.draw,
        )?;
        self.request_poll(node_index)
    }

    fn inject_transfer(&mut self, mut injection: Injection) -> Verdict {
        let any_node = injection.draw.index(self.nodes.len());
        let variant = injection.draw.below(TRANSFER_VARIANTS);
        let target = if variant == RANDOM_TARGET {
            any_node
        } else {
            injection.node_index()
        };
        let to = self.nodes[target].id;
        let receiver = if variant == RANDOM_RECEIVER {
            Some(any_node)
        } else {
            self.nodes.leader()
        };
        let Some(leader) = receiver.filter(|&node_index| self.is_unpaused(node_index)) else {
            return Ok(());
        };
        injection.record(&mut self.ctx, injection.node_index());
        self.transfer_leadership(leader, to)?;
        if variant == SECOND_REQUEST {
            self.transfer_leadership(leader, self.nodes[any_node].id)?;
        }
        Ok(())
    }

    fn change_rate(&mut self, mut injection: Injection) {
        let node_index = injection.node_index();
        injection.record(&mut self.ctx, node_index);
        let bound = self.ctx.faults.scale(Fault::CLOCK_DRIFT, RATE_ERROR_PPM);
        let clock = &mut self.nodes[node_index].clock;
        clock.change_rate(self.ctx.now, bound, &mut injection.draw);
        self.reset_timer(node_index);
    }

    fn reset_connection(&mut self, mut injection: Injection) -> Verdict {
        if self.nodes.len() < 2 {
            return Ok(());
        }
        injection.record(&mut self.ctx, injection.node_index());
        let (node_index, draw) = (injection.node_index(), &mut injection.draw);
        let other = (node_index + 1 + draw.index(self.nodes.len() - 1)) % self.nodes.len();

        self.network.reset(self.ctx.now, node_index, other);
        for (node_index, peer) in [(node_index, other), (other, node_index)] {
            let after = Duration::from_nanos(draw.below(2 * nanos(self.ctx.timeout_max())));
            // Each end usually notices the reset only after a delay.
            let is_late = draw.percent(80);
            let notified_at = self.ctx.now + if is_late { after } else { Duration::ZERO };
            self.ctx
                .queue
                .push(notified_at, Event::peer_unreachable(node_index, peer));
        }
        self.snapshots().reset_transfers(node_index, other)
    }

    /// Kills the leader every two election timeouts, or partitions it in the `Rot` profile.
    pub(in crate::world) fn kill_leader(&mut self, count: u64) -> Verdict {
        let timeout_max = self.ctx.timeout_max();
        let isolates = self.ctx.options.run.profile == Profile::Rot;
        if !isolates {
            // Keys must expire despite the leader changes (T4).
            self.checks
                .check_expiry_under_churn(self.ctx.now, timeout_max * 20)?;
        }
        let planned_target = self
            .script
            .as_ref()
            .map(|script| script.target(Fault::CRASH, LEADER_KILL | count));
        let mut draw = self.ctx.draw(Purpose::Fault, streams::LEADER_KILL, count);
        if let Some(node_index) = planned_target.or_else(|| self.nodes.leader()) {
            self.ctx
                .record(Fault::CRASH, node_index, LEADER_KILL | count);
            if isolates {
                self.injector().isolate_leader(node_index, &mut draw);
            } else {
                let downtime = draw.duration_between(timeout_max / 4, timeout_max);
                self.crash(node_index, Some(downtime));
            }
        }
        if planned_target.is_none() {
            let count = count + 1;
            self.ctx
                .schedule(timeout_max * 2, Event::KillLeader { count });
        }
        Ok(())
    }
}
