//! The released [`World`], as a wrapper around the simulation.

use std::mem::swap;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};

use super::{FaultSource, Simulation};
use crate::check::blackbox::PartitionCounts;
use crate::check::{Checks, Verdict};
use crate::env::clock::Time;
use crate::faults::schedule::FaultSchedule;
use crate::options::Options;
use crate::plan::Plan;
use crate::trace::Trace;
use crate::trace::log::Log;
use crate::trace::timeline::Timeline;

/// A run that can be stepped and inspected. Most programs need only [`run`](crate::run::run).
#[derive(Debug)]
pub struct World {
    /// The run's parameters.
    pub options: Options,
    /// The fault schedule.
    pub fates: FaultSchedule,
    /// True time.
    pub now: Time,
    /// The trace hash.
    pub trace: Trace,
    /// The checkers.
    pub checks: Checks,
    /// The black-box checker's partition counts.
    pub tally: PartitionCounts,
    /// The number of client operations begun.
    pub issued: u64,
    /// The number of snapshots installed.
    pub installed: u64,
    /// The event log.
    pub log: Log,
    /// The timeline for the diagram.
    pub scene: Timeline,
    /// Holds the public fields' state during [`World::run`], and placeholders otherwise.
    simulation: Simulation,
}

impl World {
    /// Prepares a run.
    #[must_use]
    pub fn new(options: Options, source: FaultSource<'_>, checks: bool, log: Log) -> Self {
        let simulation = Simulation::new(options.clone(), source, checks, log);
        let mut world = Self {
            options,
            fates: simulation.ctx.faults.clone(),
            now: Time(0),
            trace: Trace::new(),
            checks: simulation.checks.clone(),
            tally: PartitionCounts::default(),
            issued: 0,
            installed: 0,
            log: Log::Off,
            scene: Timeline::Off,
            simulation,
        };
        world.swap_public_fields();
        world
    }

    /// Runs to the end, or for `until` steps.
    pub fn run(&mut self, until: Option<u64>) -> Verdict {
        self.swap_public_fields();
        // The caller may catch a panic in core, and then read the fields.
        let outcome = catch_unwind(AssertUnwindSafe(|| self.simulation.run(until)));
        self.swap_public_fields();
        outcome.unwrap_or_else(|panic| resume_unwind(panic))
    }

    /// A plan of what has happened so far.
    #[must_use]
    pub fn plan(&self) -> Plan {
        self.simulation
            .plan_with(&self.options, &self.fates, self.now)
    }

    fn swap_public_fields(&mut self) {
        let simulation = &mut self.simulation;
        swap(&mut self.options, &mut simulation.ctx.options);
        swap(&mut self.fates, &mut simulation.ctx.faults);
        swap(&mut self.now, &mut simulation.ctx.now);
        swap(&mut self.trace, &mut simulation.ctx.trace);
        swap(&mut self.checks, &mut simulation.checks);
        swap(&mut self.tally, &mut simulation.observations.tally);
        swap(&mut self.issued, &mut simulation.clients.operations_started);
        swap(&mut self.installed, &mut simulation.transfers.installed);
        swap(&mut self.log, &mut simulation.ctx.log);
        swap(&mut self.scene, &mut simulation.timeline);
    }
}
