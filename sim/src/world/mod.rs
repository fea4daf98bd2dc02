//! The event loop: virtual time, the event queue, and the cluster and clients it drives.
//!
//! A run has a fault phase ("chaos") followed by a [`heal`] phase. Nodes are identified by their
//! index in the node list. The submodules hold the event handlers.

mod agenda;
pub mod bootstrap;
mod churn;
mod connections;
mod coverage;
mod deferred;
mod disk_jobs;
mod drills;
mod driver;
pub mod event;
pub mod heal;
mod host;
mod inject;
mod lifecycle;
pub mod node;
mod operator;
mod policy;
mod power_cuts;
mod purge;
pub mod queue;
mod requests;
mod roster;
mod session;
mod snapshots;
mod space;
mod timeline;
mod transfers;
mod unknown_peers;
mod upgrade;
mod v3;
mod watchdog;
mod watches;

#[doc(hidden)]
pub use FaultSource as Course;

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use quorate_core::replica::Input;
use quorate_core::store::{ClientRequest, Command, Operation, Path, SliceId};
use quorate_core::wal::WalLimits;
use quorate_core::{BootstrapRecord, LogId, NodeId};

use crate::check::blackbox::{Clocks, History, Tally, judge};
use crate::check::hashes::HashChecks;
use crate::check::linearizability::Invocation;
use crate::check::{Checks, Verdict, Violation};
use crate::env::clock::{BEGINNING, Clock, Time, grain};
use crate::env::disk::LatencyModel;
use crate::env::network::Network;
use crate::env::snapshot::SnapshotData;
use crate::faults::id::ADDED;
use crate::faults::kind::{Fault, kinds};
use crate::faults::schedule::{FaultSchedule, Place};
use crate::marks::CoverageMark;
use crate::options::{Options, Profile};
use crate::plan::{End, Plan, PlannedFault, PlannedOperation, Script, occasions};
use crate::rng::{Purpose, Seed};
use crate::trace::coverage::Mark;
use crate::trace::log::Log;
use crate::trace::timeline::Timeline;
use crate::trace::{self, Trace};
use crate::workload::client::Client;
use crate::world::bootstrap::BootstrapStats;
use crate::world::event::Event;
use crate::world::heal::{DiskCopy, Heal};
use crate::world::node::{Node, bootstrap_record, node_ids};
use agenda::{Agenda, Due};
use coverage::CoverageTracker;
use host::Host;
use operator::Operator;
use roster::Roster;
use transfers::Transfer;
use upgrade::Version;
use watchdog::Watchdog;

/// A run with more steps than this is reported as a livelock.
const STEPS_MAX: u64 = 20_000_000;

/// The source of faults and operations.
#[derive(Clone, Copy, Debug)]
pub enum FaultSource<'a> {
    /// Random choice.
    Chance,
    /// Random choice, recorded as a plan.
    Noted,
    /// A plan.
    Planned(&'a Plan),
}

/// A cluster, its clients, and everything between them.
#[derive(Debug)]
pub struct World {
    pub(crate) seed: Seed,
    /// The run's parameters.
    pub options: Options,
    /// The fault schedule.
    pub fates: FaultSchedule,
    pub(crate) bootstrap: BootstrapRecord,
    pub(crate) limits: WalLimits,
    /// True time.
    pub now: Time,
    pub(crate) queue: Agenda,
    /// The trace hash.
    pub trace: Trace,
    pub(crate) network: Network,
    pub(crate) nodes: Vec<Node>,
    /// By node index, once it has started.
    hosts: Vec<Option<Host>>,
    /// By node index: the slices that are durably marked as evicted.
    evicted: Vec<BTreeSet<SliceId>>,
    /// By node index: the last purge that is durably marked as finished.
    purged: Vec<Option<quorate_core::Index>>,
    /// The hash of each checkpoint that was sent as a snapshot.
    state_hashes: BTreeMap<LogId, u128>,
    hash_checks: HashChecks,
    roster: Roster,
    operator: Operator,
    sessions: session::Sessions,
    versions: Vec<Version>,
    /// P8: copies of disks, by node index.
    disk_copies: BTreeMap<usize, DiskCopy>,
    /// P6: the last initial member is slow.
    is_last_slow: bool,
    /// Each node's counted work at the end of its last turn.
    work_done: BTreeMap<usize, u64>,
    /// The clients; the last one only configures and probes.
    pub(crate) clients: Vec<Client>,
    paths: Vec<Path>,
    /// The checkers.
    pub checks: Checks,
    /// The clients' requests and responses, for the black-box checker.
    pub(crate) history: History,
    /// The black-box checker's partition counts.
    pub tally: Tally,
    /// Operations begun.
    pub issued: u64,
    watches: u64,
    /// The number of snapshots sent or replayed.
    snapshots: u64,
    /// The number of snapshots installed.
    pub installed: u64,
    transfers: BTreeMap<u64, Transfer>,
    /// Snapshots kept for replay.
    parcels: Vec<Rc<SnapshotData>>,
    watchdog: Watchdog,
    /// Coverage marks.
    pub(crate) marking: CoverageTracker,
    pub(crate) heal: Option<Heal>,
    pub(crate) finished: bool,
    /// A mark that fails the run when it is reached.
    pub(crate) unwanted: Option<Mark>,
    fails_at: Option<CoverageMark>,
    /// The plan being followed, if any.
    script: Option<Script>,
    /// The operations begun, if a plan is being recorded.
    begun: Option<Vec<PlannedOperation>>,
    /// When chaos ended.
    pub(crate) chaos_ended: Option<Time>,
    /// The event log.
    pub log: Log,
    /// The timeline for the diagram.
    pub scene: Timeline,
}

impl World {
    /// The world of a run, about to begin.
    #[must_use]
    pub fn new(options: Options, course: FaultSource<'_>, checks: bool, log: Log) -> Self {
        let seed = Seed::new(options.run.number());
        let members = options.members;
        let bootstrap = bootstrap_record(members);
        let limits = WalLimits {
            segment_bytes: options.segment_bytes,
            ready_segments: 1,
            spare_segments: 1,
        };
        let intensities = options.dials.clone();
        let mut fates = match course {
            FaultSource::Chance | FaultSource::Noted => FaultSchedule::of_chance(intensities),
            FaultSource::Planned(plan) => FaultSchedule::planned(intensities, occasions(plan)),
        };
        let mut fails_at = None;
        if let FaultSource::Planned(plan) = course {
            fates.plan_more(plan.added_faults.iter().map(|it| it.1));
            fails_at = plan.fails_at;
        }
        let begun = (!matches!(course, FaultSource::Chance)).then(Vec::new);
        if begun.is_some() {
            fates.remember();
        }
        let slow = seed.draw(Purpose::DiskLatency, u64::MAX, 0).place(members);
        let ids = node_ids(&options);
        let node_count = ids.len();
        let nodes = ids.iter().enumerate().map(|(node_index, &id)| {
            let mut draw = seed.draw(Purpose::Clock, node_index as u64, 0);
            let clock = Clock::new(
                Time(0),
                fates.at(Place::Node(node_index), BEGINNING),
                &mut draw,
            );
            let slow = options.dials.on(Fault::D15) && node_index == slow;
            let slow = fates.strikes(Fault::D15, Place::Node(node_index), 0, slow);
            let times = match slow {
                // Up to 40 times as long as others.
                true => 2 + options.dials.of(Fault::D15) * 38 / 100,
                false => 1,
            };
            let times = u32::try_from(times).expect("a small factor");
            let mut draw = seed.draw(Purpose::DiskLatency, node_index as u64, 0);
            Node {
                dead: node_index >= members,
                ..Node::formatted(id, clock, LatencyModel::new(times, &mut draw), limits)
            }
        });
        let nodes: Vec<Node> = nodes.collect();
        // With a slow CPU (P6), one node handles many inputs per turn.
        let is_last_slow = Place::Node(members - 1);
        let is_last_slow = fates.strikes(Fault::P6, is_last_slow, 0, options.dials.on(Fault::P6));
        let mut world = Self {
            seed,
            limits,
            now: Time(0),
            queue: Agenda::default(),
            trace: Trace::new(),
            network: Network::new(seed, node_count, &mut fates, options.unit()),
            nodes,
            hosts: (0..node_count).map(|_| None).collect(),
            evicted: vec![BTreeSet::new(); node_count],
            purged: vec![None; node_count],
            state_hashes: BTreeMap::new(),
            hash_checks: host::hash_checks(seed, &ids),
            roster: Roster::new(&bootstrap, node_count),
            operator: Operator::default(),
            sessions: session::Sessions::default(),
            versions: (0..node_count)
                .map(|node_index| Version::initial(&options, node_index))
                .collect(),
            disk_copies: BTreeMap::new(),
            is_last_slow,
            work_done: BTreeMap::new(),
            clients: (0..=options.clients)
                .map(|n| Client::new(n, &options))
                .collect(),
            paths: options.mix.paths(seed),
            checks: Checks::with_nodes(
                checks,
                bootstrap.configuration(),
                ids,
                grain(&options.dials),
                options.config.clone(),
            ),
            fates,
            // The black-box checker knows only v2.
            history: History::new(checks && !options.run.has_v3(), &options.settings),
            tally: Tally::default(),
            issued: 0,
            watches: 0,
            snapshots: 0,
            installed: 0,
            transfers: BTreeMap::new(),
            parcels: Vec::new(),
            watchdog: Watchdog::new(node_count),
            marking: CoverageTracker::new(node_count),
            heal: None,
            finished: false,
            unwanted: None,
            fails_at,
            script: match course {
                FaultSource::Planned(plan) => Some(Script::new(plan)),
                FaultSource::Chance | FaultSource::Noted => None,
            },
            begun,
            chaos_ended: None,
            log,
            scene: Timeline::Off,
            bootstrap,
            options,
        };
        if world.options.dials.on(Fault::C4) {
            world.checks.distrust_clocks();
        }
        if world.options.fork_every == 0 {
            world.checks.look_closely();
        }
        world.begin();
        world
    }

    /// Runs to the end, or for `until` steps.
    ///
    /// # Errors
    /// Fails with the first violation found.
    pub fn run(&mut self, until: Option<u64>) -> Verdict {
        if self.trace.steps() == 0 {
            let bootstraps = self.options.births;
            let (bootstrapped, verdict) = match bootstraps {
                true => {
                    let intensities = &self.options.dials;
                    bootstrap::found(self.seed, intensities, &mut self.marking.marks)
                }
                false => (BootstrapStats::default(), Ok(())),
            };
            let events = bootstrapped.events;
            (0..bootstrapped.returned).for_each(|_| self.fates.count(Fault::P8));
            self.trace.event(self.now, trace::FOUNDED, 0, events);
            if self.checks.are_on() {
                verdict?;
                drills::run(self.seed)?;
            }
        }
        let goes_on = |world: &Self| {
            !world.finished
                && world.scene.goes_on(world.now)
                && until.is_none_or(|until| world.trace.steps() < until)
        };
        while goes_on(self) {
            self.step()?;
            self.look_for_unwanted()?;
        }
        self.judge()
    }

    fn look_for_unwanted(&self) -> Verdict {
        if let Some(mark) = self
            .fails_at
            .filter(|&it| self.checks.model.marks.contains(it))
        {
            return Err(Violation::new("mark", &[], format!("{mark:?} is reached")));
        }
        match self.unwanted {
            Some(mark) if self.marking.marks.contains(mark) => {
                Err(Violation::new("mark", &[], format!("{mark:?} is reached")))
            }
            _ => Ok(()),
        }
    }

    /// Runs the black-box checker on the clients' history.
    fn judge(&mut self) -> Verdict {
        if self.options.dials.on(Fault::C4) {
            // Expiry times are unbounded under this drift.
            return Ok(());
        }
        let clocks = Clocks::new(grain(&self.options.dials), &self.checks.ledger);
        let whole = self.options.run.profile == Profile::Whole;
        let changes = self.checks.model.changes();
        judge(&self.history, &clocks, changes, whole, &mut self.tally)
    }

    /// Handles the next event.
    fn step(&mut self) -> Verdict {
        let Some((time, due)) = self.queue.pop() else {
            return Err(Violation::new(
                "V1",
                &[],
                "deadlock: no events are pending".to_owned(),
            ));
        };
        if self.trace.steps() > STEPS_MAX {
            let description = format!("livelock: still running after {} steps", self.trace.steps());
            return Err(Violation::new("V1", &[], description));
        }
        assert!(time >= self.now, "time must not decrease");
        if self.heal.is_some() && matches!(&due, Due::Event(event) if event.is_of_chaos()) {
            return Ok(());
        }
        self.now = time;
        self.fates.now = time;
        let event = match due {
            Due::Event(event) => event,
            Due::Inject {
                fault,
                count,
                node_index,
            } => return self.inject_added(fault, count, node_index),
            Due::Evaluate(deferred) => return self.evaluate(*deferred),
            Due::Session(event) => return self.on_session_event(event),
            Due::Restore(backup) => return self.restore(*backup),
        };
        if let Some(node_index) = event.seat()
            && self.nodes[node_index].paused_until > time
        {
            self.hold_back(node_index, event);
            return Ok(());
        }
        // A plan omits injections that had no effect, so only their effects are hashed.
        if !event.is_strike() {
            let (kind, place) = event.place();
            self.trace.event(time, kind, place, event.payload());
        }
        self.scene.begins(time, self.trace.steps(), &event);
        let node_index = event.seat();
        let verdict = self.handle(event);
        self.mark_standing(node_index);
        if let Some(node_index) = node_index {
            self.leads_again(node_index);
        }
        self.see();
        verdict
    }

    fn begin(&mut self) {
        for node_index in 0..self.nodes.len() {
            self.queue.push(Time(0), Event::Start { seat: node_index });
        }
        match self.script.take() {
            None => self.begin_by_chance(),
            Some(script) => self.begin_by_plan(script),
        }
        self.schedule_fork(0);
        self.begin_sessions();
        self.queue.push(Time(0), Event::Watchdog);
        // The request ID makes the client retry until it succeeds.
        let configure = Command {
            client: Some(ClientRequest::Opaque("settings".into())),
            admitted: None,
            operation: Operation::Configure(self.options.settings.clone()),
        };
        self.send_probe(Invocation::Write(configure.into()), 0);
    }

    fn begin_by_chance(&mut self) {
        for client in 0..self.options.clients {
            self.queue.push(Time(0), Event::Begin { client });
        }
        for kind in kinds() {
            if kind.gap > 0 && self.fates.dials.on(kind.fault) {
                self.schedule_injection(kind.fault, 0);
            }
        }
        for kind in ADDED.iter().filter(|kind| kind.gap > 0) {
            self.schedule_added(kind, 0);
        }
        if matches!(
            self.options.run.profile,
            Profile::LeaderKiller | Profile::Rot
        ) {
            let at = Time(0) + self.options.unit() * 2;
            self.queue.push(at, Event::KillLeader { count: 0 });
        }
    }

    fn begin_by_plan(&mut self, script: Script) {
        for (&client, operations) in &script.operations {
            if let Some(first) = operations.front() {
                self.queue.push(first.at, Event::Begin { client });
            }
        }
        for &(at, fault, count) in &script.strikes {
            self.queue.push(at, Event::Strike { fault, count });
        }
        for &(at, occasion) in &script.added {
            let node_index = if let Place::Node(node_index) = occasion.place {
                node_index
            } else {
                0
            };
            let (fault, count, node_index) = (occasion.fault, occasion.count, Some(node_index));
            self.queue.push(
                at,
                Due::Inject {
                    fault,
                    count,
                    node_index,
                },
            );
        }
        for &(at, count) in &script.kills {
            self.queue.push(at, Event::KillLeader { count });
        }
        let (at, end) = match script.end {
            End::Heal(at) => (at, Event::Heal),
            End::Cut(at) => (at, Event::Cut),
        };
        self.queue.push(at, end);
        self.script = Some(script);
    }

    /// A plan of what happened so far.
    #[must_use]
    pub fn plan(&self) -> Plan {
        // End after the current step, in which any violation occurred.
        let now = self.now + Duration::from_nanos(1);
        let end = self.chaos_ended.map_or(End::Cut(now), End::Heal);
        let faults = self.fates.happened().iter();
        let faults = faults.map(|&(at, fault)| PlannedFault { at, fault });
        let operations = self.begun.clone().unwrap_or_default();
        let mut plan = Plan::new(&self.options, end, faults.collect(), operations);
        plan.added_faults.clone_from(&self.fates.happened_added);
        plan.fails_at = self.fails_at;
        plan
    }

    fn handle(&mut self, event: Event) -> Verdict {
        match event {
            Event::Deliver {
                to,
                from,
                kind,
                packet,
                sent,
            } => self.deliver(to, from, kind, &packet, sent),
            Event::Alarm {
                seat: node_index,
                number,
            } => self.alarm(node_index, number),
            Event::Turn {
                seat: node_index,
                incarnation,
            } => self.turn_of(node_index, incarnation),
            Event::LogDone {
                seat: node_index,
                incarnation,
                job,
            } => self.log_done(node_index, incarnation, job),
            Event::LogRetry {
                seat: node_index,
                incarnation,
            } => self.check_disk_space(node_index, incarnation),
            Event::CheckpointDone {
                seat: node_index,
                incarnation,
            } => self.checkpoint_done(node_index, incarnation),
            Event::SliceRead {
                seat: node_index,
                incarnation,
                slice,
            } => {
                if !self.is(node_index, incarnation) {
                    return Ok(());
                }
                self.slice_read(node_index, slice)
            }
            Event::Piece { transfer } => self.piece(transfer),
            Event::SnapshotStored {
                seat: node_index,
                incarnation,
                number,
            } => self.snapshot_stored(node_index, incarnation, number),
            Event::SnapshotTold {
                seat: node_index,
                incarnation,
                peer,
                last,
                delivered,
            } => self.snapshot_reported(node_index, incarnation, peer, last, delivered),
            Event::SnapshotAgain {
                seat: node_index,
                parcel,
            } => self.snapshot_again(node_index, parcel),
            Event::Switched {
                seat: node_index,
                incarnation,
            } => self.switched(node_index, incarnation),
            Event::Resume { seat: node_index } => {
                self.resume(node_index);
                Ok(())
            }
            Event::Watchdog => {
                if self.options.has_churn() && self.heal.is_none() {
                    self.operate()?;
                }
                self.request_purge_format()?;
                for node_index in 0..self.nodes.len() {
                    self.expire_snapshot(node_index)?;
                }
                self.watch_over()
            }
            Event::Cancel {
                seat: node_index,
                incarnation,
                request,
            } => self.cancel(node_index, incarnation, request),
            Event::Start { seat: node_index } => self.start(node_index),
            Event::Started {
                seat: node_index,
                incarnation,
            } => self.started(node_index, incarnation),
            Event::FailStart {
                seat: node_index,
                incarnation,
            } => {
                self.fail_start(node_index, incarnation);
                Ok(())
            }
            Event::Burn {
                seat: node_index,
                incarnation,
            } => {
                if self.is(node_index, incarnation) && self.heal.is_none() {
                    self.fates.count(Fault::P2);
                    self.crash_for_a_while(node_index);
                }
                Ok(())
            }
            Event::Stopped {
                seat: node_index,
                incarnation,
            } => {
                if self.is(node_index, incarnation) && self.heal.is_none() {
                    self.crash_for_a_while(node_index);
                }
                Ok(())
            }
            Event::GaveUp {
                seat: node_index,
                peer,
            } => {
                let peer = self.nodes[peer].id;
                self.input(node_index, Input::Unreachable { peer })
            }
            Event::Strike { fault, count } => self.inject(fault, count),
            Event::KillLeader { count } => self.kill_leader(count),
            Event::Unfull { seat: node_index } => {
                if self.heal.is_none() {
                    self.nodes[node_index].disk.borrow_mut().set_full(false);
                }
                Ok(())
            }
            Event::Begin { client } => self.client_begins(client),
            Event::Arrive { letter } => self.arrive(&letter),
            Event::Answer { letter, result } => self.answer(&letter, &result),
            Event::Lose {
                client,
                operation,
                attempt,
            } => self.lose(client, operation, attempt, false),
            Event::Timeout {
                client,
                operation,
                attempt,
            } => self.lose(client, operation, attempt, true),
            Event::Open { client, stream } => self.open_stream(client, stream, None),
            Event::Credit {
                client,
                stream,
                watch,
            } => self.grant(client, stream, watch),
            Event::Mark {
                client,
                stream,
                watch,
            } => self.request_progress_mark(client, stream, watch),
            Event::Fork { count } => self.fork(count),
            Event::Heal => {
                self.chaos_ended = Some(self.now);
                self.begin_heal();
                self.end_sessions()?;
                self.restore_policies()
            }
            Event::Cut => {
                self.finished = true;
                Ok(())
            }
            Event::Tick => self.heal_tick(),
        }
    }

    pub(crate) fn is(&self, node_index: usize, incarnation: u64) -> bool {
        self.nodes[node_index].incarnation == incarnation
            && self.nodes[node_index].process().is_some()
    }

    pub(crate) fn node_index_of(&self, id: NodeId) -> Option<usize> {
        self.nodes.iter().position(|node| node.id == id)
    }

    /// The running leader with the highest term.
    pub(crate) fn leader(&self) -> Option<usize> {
        let leaders = self
            .nodes
            .iter()
            .enumerate()
            .filter_map(|(node_index, node)| {
                let raft = node.process()?.replica.raft();
                raft.is_leader()
                    .then(|| (raft.hard_state().term, node_index))
            });
        leaders.max().map(|(_, node_index)| node_index)
    }
}
