//! The event loop: virtual time, the event queue, and the cluster and clients it drives.
//!
//! Each component of a `Simulation` owns its state, and borrows the `Context` and the components it
//! needs, often through a struct of references from `views`. Code that polls a replica is a method
//! of `Simulation` itself, since the replica's outputs can affect any component.
//!
//! | Folder | Job |
//! |---|---|
//! | `event_loop` | Virtual time, the queue of events, and their routing |
//! | `member`, `storage` | One member's process, and its disk |
//! | `cluster` | Bootstrap, handshakes, snapshots and membership changes |
//! | `clients`, `session` | Requests and watches, and the server's state for each client |
//! | `injection` | Crashes, partitions and the other scheduled faults |
//! | `observers` | Coverage marks, diagrams, and the checks that run periodically or on copies |
//! | `heal` | The phase after the faults, in which the cluster must recover |
//! | `drills` | Small separate clusters, for the promises that other faults would excuse |

mod clients;
pub(crate) mod cluster;
mod drills;
pub(crate) mod event_loop;
pub mod heal;
mod injection;
pub(crate) mod member;
mod observers;
mod session;
mod storage;

pub use self::cluster::bootstrap;

use std::time::Duration;

use quorate_core::store::{ClientRequest, Operation};
use quorate_core::wal::WalLimits;

use crate::check::blackbox::v3::Recorder;
use crate::check::consistency::linearizability::Invocation;
use crate::check::{Checks, Verdict, Violation};
use crate::env::clock::{CLOCK_CREATION, Clock, Time, coarsest_resolution};
use crate::env::disk::LatencyModel;
use crate::env::network::Network;
use crate::faults::catalog::INDEPENDENT;
use crate::faults::kind::{Fault, profile_kinds};
use crate::faults::schedule::{FaultSchedule, Place};
use crate::make;
use crate::options::{Options, Profile, calm};
use crate::plan::{End, Plan, PlannedFault, Script, occasions};
use crate::rng::{Purpose, Seed};
use crate::trace::event::Event;
use crate::trace::log::Log;
use crate::trace::timeline::{Span, Timeline};
use crate::trace::{self, Trace};
use crate::world::cluster::bootstrap::BootstrapStats;
use crate::world::heal::{DiskCopies, Heal};
use crate::world::member::node::{Node, bootstrap_record, node_ids};
use clients::{Clients, Observations};
use cluster::operator::Operator;
use cluster::roster::Roster;
use cluster::transfers::Transfers;
use event_loop::agenda::{EventQueue, Scheduled};
use event_loop::context::Context;
use member::driver::Cpus;
use member::host::Hosts;
use member::nodes::Nodes;
use member::upgrade::Versions;
use observers::coverage::CoverageTracker;
use observers::power_cuts;
use observers::watchdog::Watchdog;
use session::Sessions;
use storage::Storages;

const STEPS_MAX: u64 = 20_000_000;

/// The source of faults and operations.
#[derive(Clone, Copy, Debug)]
pub(crate) enum FaultSource<'a> {
    /// Random choice.
    Random,
    /// Random choice, recorded as a plan.
    Recorded,
    /// A plan.
    Planned(&'a Plan),
}

impl<'a> FaultSource<'a> {
    pub(crate) const fn plan(self) -> Option<&'a Plan> {
        match self {
            Self::Planned(plan) => Some(plan),
            Self::Random | Self::Recorded => None,
        }
    }

    const fn is_recorded(self) -> bool {
        !matches!(self, Self::Random)
    }
}

#[derive(Debug)]
pub(crate) struct Simulation {
    pub(crate) ctx: Context,
    script: Option<Script>,
    finished: bool,

    network: Network,
    nodes: Nodes,
    cpus: Cpus,
    hosts: Hosts,
    storages: Storages,
    disk_copies: DiskCopies,
    pub(crate) transfers: Transfers,
    roster: Roster,

    pub(crate) clients: Clients,
    sessions: Sessions,
    operator: Operator,
    /// Set once the fault phase has ended, except while the heal phase itself takes a step.
    heal: Option<Heal>,

    // The observers. A run must be the same whether they are on or off.
    pub(crate) checks: Checks,
    pub(crate) observations: Observations,
    watchdog: Watchdog,
    pub(crate) coverage: CoverageTracker,
    pub(crate) timeline: Timeline,
}

impl Simulation {
    pub(crate) fn new(
        options: Options,
        source: FaultSource<'_>,
        checks_enabled: bool,
        log: Log,
    ) -> Self {
        let seed = Seed::new(options.run.seed);
        let members = options.members;
        let bootstrap = bootstrap_record(members);
        let limits = WalLimits {
            segment_bytes: options.segment_bytes,
            ready_segments: 1,
            spare_segments: 1,
        };
        let intensities = options.intensities.clone();
        let plan = source.plan();
        let mut faults = match plan {
            None => FaultSchedule::random(intensities),
            Some(plan) => FaultSchedule::planned(intensities, occasions(plan)),
        };
        if source.is_recorded() {
            faults.start_recording();
        }
        let slow_disk = seed.draw(Purpose::DiskLatency, u64::MAX, 0).index(members);
        let ids = node_ids(&options);
        let node_count = ids.len();
        let nodes = ids.iter().enumerate().map(|(node_index, &id)| {
            let mut draw = seed.draw(Purpose::Clock, node_index as u64, 0);
            let clock = Clock::new(
                Time(0),
                faults.site(Place::Node(node_index), CLOCK_CREATION),
                &mut draw,
            );
            let is_slow = options.enables(Fault::SLOW_DISK) && node_index == slow_disk;
            let slowdown =
                if faults.try_inject(Fault::SLOW_DISK, Place::Node(node_index), 0, is_slow) {
                    2 + options.intensities.of(Fault::SLOW_DISK) * 38 / 100
                } else {
                    1
                };
            let slowdown = u32::try_from(slowdown).expect("the factor fits u32");
            let mut draw = seed.draw(Purpose::DiskLatency, node_index as u64, 0);
            Node {
                dead: node_index >= members,
                ..Node::new(id, clock, LatencyModel::new(slowdown, &mut draw))
            }
        });
        let nodes = Nodes::new(nodes.collect(), Versions::new(&options, node_count));
        let has_slow_cpu = faults.try_inject(
            Fault::SLOW_CPU,
            Place::Node(members - 1),
            0,
            options.enables(Fault::SLOW_CPU),
        );
        let mut simulation = Self {
            network: Network::new(
                seed,
                node_count,
                &mut faults,
                options.election_timeout_max(),
            ),
            nodes,
            cpus: Cpus::new(node_count, has_slow_cpu.then_some(members - 1)),
            hosts: Hosts::new(seed, &ids),
            storages: Storages::format(&options, seed, limits, &bootstrap, &ids),

            roster: Roster::new(&bootstrap, &ids),
            operator: Operator::default(),
            sessions: Sessions::new(seed),
            disk_copies: DiskCopies::default(),
            clients: Clients::new(seed, &options, source.is_recorded()),
            observations: Observations::new(&options, checks_enabled),
            checks: Checks::new(
                checks_enabled,
                bootstrap.configuration(),
                ids,
                coarsest_resolution(&options.intensities),
                options.config.clone(),
            ),
            transfers: Transfers::default(),
            watchdog: Watchdog::new(node_count),
            coverage: CoverageTracker::new(node_count),
            heal: None,
            finished: false,
            script: plan.map(Script::new),
            timeline: Timeline::Off,
            ctx: Context {
                seed,
                options,
                bootstrap,
                limits,
                now: Time(0),
                queue: EventQueue::default(),
                faults,
                fault_phase_ended: None,
                trace: Trace::new(),
                log,
            },
        };
        if simulation.ctx.options.enables(Fault::EXCESSIVE_DRIFT) {
            simulation.checks.allow_clock_drift();
        }
        if simulation.ctx.options.power_cut_interval().is_none() {
            simulation.checks.audit_every_step();
        }
        if simulation.ctx.options.has_move {
            simulation.checks.on_restored_for_move();
        }
        simulation.schedule_first_events();
        simulation
    }

    pub(crate) fn run(&mut self, until: Option<u64>) -> Verdict {
        if self.ctx.trace.steps() == 0 {
            self.run_preludes()?;
        }
        let continues = |simulation: &Self| {
            !simulation.finished
                && simulation.timeline.continues_at(simulation.ctx.now)
                && until.is_none_or(|until| simulation.ctx.trace.steps() < until)
        };
        while continues(self) {
            self.step()?;
            self.coverage.check_failing_mark(&self.checks)?;
        }
        self.observations.check(&self.ctx, &mut self.checks)
    }

    fn run_preludes(&mut self) -> Verdict {
        let (stats, verdict) = if self.ctx.options.simulates_bootstrap {
            bootstrap::simulate(
                self.ctx.seed,
                &self.ctx.options.intensities,
                &mut self.coverage.marks,
            )
        } else {
            (BootstrapStats::default(), Ok(()))
        };
        (0..stats.returned).for_each(|_| self.ctx.faults.count(Fault::DISK_ROLLBACK));
        self.ctx
            .trace
            .event(self.ctx.now, trace::BOOTSTRAP, 0, stats.events);
        if self.checks.is_enabled() {
            verdict?;
            drills::run(self.ctx.seed)?;
        }
        Ok(())
    }

    fn step(&mut self) -> Verdict {
        let Some((time, due)) = self.ctx.queue.pop() else {
            return Err(Violation::new(
                "V1",
                &[],
                "deadlock: no events are pending".to_owned(),
            ));
        };
        if self.ctx.trace.steps() > STEPS_MAX {
            let description = format!(
                "livelock: still running after {} steps",
                self.ctx.trace.steps()
            );
            return Err(Violation::new("V1", &[], description));
        }
        assert!(time >= self.ctx.now, "time must not decrease");
        if self.heal.is_some()
            && matches!(&due, Scheduled::Event(event) if event.is_fault_phase_only())
        {
            return Ok(());
        }
        self.ctx.now = time;
        self.ctx.faults.now = time;
        let event = match due {
            Scheduled::Event(event) => event,
            Scheduled::Inject {
                fault,
                count,
                node_index,
            } => return self.inject_independent(fault, count, node_index),
            Scheduled::Evaluate(deferred) => return self.evaluate(*deferred),
            Scheduled::CheckpointProgress(report) => return self.report_progress(report),
            Scheduled::Hint(hint) => return self.deliver_hint(hint),
            Scheduled::ScenarioStep => {
                return self.step_heal(Heal::continue_scenario).unwrap_or(Ok(()));
            }
            Scheduled::Session(event) => return self.on_session_event(event),
            Scheduled::Storage(event) => return self.on_storage_event(event),
            Scheduled::Restore(backup) => {
                return backup.restore(&self.nodes, &self.storages, &mut self.checks);
            }
            Scheduled::ValueRead(node_index, key) => {
                return self.finish_value_read(node_index, key);
            }
        };
        if let Some(node_index) = event.node_index()
            && self.nodes[node_index].paused_until > time
        {
            self.nodes
                .defer_until_resumed(&mut self.ctx, node_index, event);
            return Ok(());
        }
        // A plan omits injections that had no effect, so only their effects are hashed.
        if !event.is_injection() {
            let (kind, subject) = event.kind_and_subject();
            self.ctx.trace.event(time, kind, subject, event.payload());
        }
        self.timeline
            .begin_event(time, self.ctx.trace.steps(), &event);
        let node_index = event.node_index();
        let verdict = self.handle(event);
        self.coverage.update(&self.nodes, &self.checks, node_index);
        if let Some(node_index) = node_index {
            self.step_heal(|heal, cluster| heal.write_after_reelection(cluster, node_index));
        }
        self.recorder().record_states();
        verdict
    }

    fn schedule_first_events(&mut self) {
        for node_index in 0..self.nodes.len() {
            self.ctx.queue.push(Time(0), Event::start(node_index));
        }
        match self.script.take() {
            None => self.schedule_random_run(),
            Some(script) => self.schedule_planned_run(script),
        }
        power_cuts::schedule_check(&mut self.ctx, 0);
        self.tasks().begin_sessions();
        self.ctx.queue.push(Time(0), Event::Watchdog);
        if self.ctx.options.is_watched() {
            let client = self.ctx.probe_client();
            let stream = self.clients[client].add_observer(Recorder::BASE);
            (self.ctx.queue).push(Time(0), Event::open_watch(client, stream));
        }
        // The request ID makes the client retry until it succeeds.
        let settings = Operation::Configure(self.ctx.options.settings.clone());
        let configure =
            make::command_with(Some(ClientRequest::Opaque("settings".into())), settings);
        self.send_probe(Invocation::Write(configure.into()), 0);
    }

    fn schedule_random_run(&mut self) {
        let is_calm = self.ctx.options.is_calm();
        let start = Time(0) + calm::WARM_UP * u32::from(is_calm);
        for client in 0..self.ctx.options.clients {
            self.ctx.queue.push(start, Event::next_operation(client));
        }
        for kind in profile_kinds() {
            if kind.gap > 0 && self.ctx.faults.is_enabled(kind.fault) {
                self.injector().schedule_injection(kind.fault, 0);
            }
        }
        for kind in INDEPENDENT.iter().filter(|kind| kind.gap > 0) {
            self.injector().schedule_independent(kind, 0);
        }
        if matches!(
            self.ctx.options.run.profile,
            Profile::LeaderKiller | Profile::Rot
        ) {
            let at = Time(0) + self.ctx.timeout_max() * 2;
            self.ctx.queue.push(at, Event::KillLeader { count: 0 });
        }
    }

    fn schedule_planned_run(&mut self, script: Script) {
        for (&client, operations) in &script.operations {
            if let Some(first) = operations.front() {
                self.ctx.queue.push(first.at, Event::next_operation(client));
            }
        }
        for &(at, fault, count) in &script.injections {
            self.ctx.queue.push(at, Event::inject(fault, count));
        }
        for &(at, occasion) in &script.independent {
            let node_index = if let Place::Node(node_index) = occasion.place {
                node_index
            } else {
                0
            };
            let (fault, count, node_index) = (occasion.fault, occasion.count, Some(node_index));
            self.ctx.queue.push(
                at,
                Scheduled::Inject {
                    fault,
                    count,
                    node_index,
                },
            );
        }
        for &(at, count) in &script.kills {
            self.ctx.queue.push(at, Event::KillLeader { count });
        }
        let (at, end) = match script.end {
            End::Heal(at) => (at, Event::Heal),
            End::Cut(at) => (at, Event::Cut),
        };
        self.ctx.queue.push(at, end);
        self.script = Some(script);
    }

    pub(crate) fn plan(&self) -> Plan {
        // End after the current step, in which any violation occurred.
        let after_step = self.ctx.now + Duration::from_nanos(1);
        let end = self
            .ctx
            .fault_phase_ended
            .map_or(End::Cut(after_step), End::Heal);
        let recorded = (self.ctx.faults)
            .recorded()
            .iter()
            .map(|&(at, fault)| PlannedFault { at, fault });
        let operations = self.clients.recorded.clone().unwrap_or_default();
        Plan::new(&self.ctx.options, end, recorded.collect(), operations)
    }

    pub(crate) fn record_timeline(&mut self, span: Span) {
        self.timeline = Timeline::of(span);
        for client in 0..self.clients.len() {
            self.recorder().record_request(client, Duration::ZERO);
        }
    }

    pub(crate) fn finish_timeline(&mut self) {
        let queue = std::mem::take(&mut self.ctx.queue);
        self.recorder().finish(queue);
    }
}
