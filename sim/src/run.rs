//! Runs one seed or plan and reports the result.

use std::any::Any;
use std::fmt;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Duration;

use crate::check::Violation;
use crate::check::blackbox::Tally;
use crate::check::ledger::Ledger;
use crate::env::clock::Time;
use crate::faults::kind::Counters;
use crate::options::{Options, Run};
use crate::plan::Plan;
use crate::trace::coverage::{Mark, Marks};
use crate::trace::log::Log;
use crate::trace::timeline::{Span, Timeline};
use crate::world::{FaultSource, World};

#[doc(hidden)]
pub use Instrumentation as Look;

/// Lines of the concerned nodes in a failure's report.
const LINES: usize = 40;

/// How a run is observed. None of this changes what happens.
#[derive(Clone, Copy, Debug)]
pub struct Instrumentation {
    /// Whether properties are checked.
    pub checks: bool,
    /// How many of the latest log lines are kept.
    pub lines: usize,
    /// Stop after this many steps.
    pub until: Option<u64>,
    /// The span to record for a diagram.
    pub scene: Option<Span>,
    /// A coverage mark to treat as a failure, to find out how it is reached.
    pub mark: Option<Mark>,
}

impl Default for Instrumentation {
    fn default() -> Self {
        Self {
            checks: true,
            lines: 0,
            until: None,
            scene: None,
            mark: None,
        }
    }
}

/// The result of a run.
#[derive(Debug)]
pub struct Report {
    /// Its name.
    pub run: Run,
    /// The hash of its trace.
    pub hash: u128,
    /// How many events.
    pub steps: u64,
    /// How much true time passed in it.
    pub simulated: Duration,
    /// Client operations.
    pub operations: u64,
    /// Snapshots installed.
    pub snapshots: u64,
    /// Faults.
    pub counters: Counters,
    /// The black-box checker's partition counts.
    pub tally: Tally,
    /// The coverage marks reached.
    pub marks: Marks,
    /// What was committed.
    pub ledger: Ledger,
    /// Its event log, if enabled.
    pub log: Log,
    /// Its timeline, if recorded.
    pub scene: Timeline,
    /// The violation, if any.
    pub failure: Option<Failure>,
}

/// A violation and its context.
#[derive(Debug)]
pub struct Failure {
    /// The violated property.
    pub violation: Violation,
    /// At which step.
    pub step: u64,
    /// At which true time.
    pub time: Time,
    /// A description of the run's parameters.
    pub header: String,
    /// The faults until then.
    pub counters: Counters,
    /// The last lines of the nodes concerned, where lines were kept.
    pub lines: Vec<String>,
    /// The run.
    pub run: Run,
    /// The command that runs it again.
    pub replay: String,
}

/// Runs a seed.
#[must_use]
pub fn run(run: Run, look: Instrumentation) -> Report {
    run_with(Options::new(run), look)
}

/// Runs a plan.
#[must_use]
pub fn run_plan(plan: &Plan, look: Instrumentation) -> Report {
    report(plan.options(), FaultSource::Planned(plan), look).0
}

/// Runs a plan, and returns the part of it that took effect before the run ended or failed.
#[must_use]
pub fn replanned(plan: &Plan, look: Instrumentation) -> (Report, Plan) {
    report(plan.options(), FaultSource::Planned(plan), look)
}

/// Runs with `options`, and returns the run as a plan, up to its end or failure.
#[must_use]
pub fn planned(options: Options, look: Instrumentation) -> (Report, Plan) {
    report(options, FaultSource::Noted, look)
}

/// Runs with `options`.
#[must_use]
pub fn run_with(options: Options, look: Instrumentation) -> Report {
    report(options, FaultSource::Chance, look).0
}

fn report(options: Options, course: FaultSource<'_>, look: Instrumentation) -> (Report, Plan) {
    let name = options.run;
    let header = options.to_string();
    let replay = match course {
        FaultSource::Chance | FaultSource::Noted => replay(name),
        FaultSource::Planned(_) => replay_plan("<file>"),
    };
    let mut world = World::new(options, course, look.checks, Log::new(look.lines));
    if let Some(span) = look.scene {
        world.show(span);
    }
    world.unwanted = look.mark;
    // A panic in core is reported as a violation.
    let outcome = catch_unwind(AssertUnwindSafe(|| world.run(look.until)));
    let violation = match outcome {
        Ok(verdict) => verdict.err(),
        Err(panic) => Some(Violation::new("panic", &[], text_of(&*panic))),
    };
    world.see_end();
    world.marking.marks.add_reached(&world.checks.model.marks);
    let failure = violation.map(|violation| Failure {
        step: world.trace.steps(),
        time: world.now,
        header,
        lines: world
            .log
            .last(&violation.nodes, LINES)
            .into_iter()
            .map(str::to_owned)
            .collect(),
        run: name,
        counters: world.fates.counters.clone(),
        replay,
        violation,
    });
    let plan = world.plan();
    let report = Report {
        run: name,
        hash: world.trace.hash(),
        steps: world.trace.steps(),
        simulated: world.now.since(Time(0)),
        operations: world.issued,
        snapshots: world.installed,
        counters: world.fates.counters,
        tally: world.tally,
        marks: world.marking.marks,
        ledger: world.checks.ledger,
        log: world.log,
        scene: world.scene,
        failure,
    };
    (report, plan)
}

/// The command that runs it again.
#[must_use]
pub fn replay(run: Run) -> String {
    format!("cargo run --release -p quorate-sim -- run {run}")
}

/// The command that runs the plan in `file` again.
#[must_use]
pub fn replay_plan(file: impl fmt::Display) -> String {
    format!("cargo run --release -p quorate-sim -- run --plan {file}")
}

pub(crate) fn text_of(panic: &(dyn Any + Send)) -> String {
    let text = panic.downcast_ref::<String>().map(String::as_str);
    let text = text.or_else(|| panic.downcast_ref::<&str>().copied());
    text.unwrap_or("panic without a message").to_owned()
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{} does not hold in {}", self.violation.id, self.run)?;
        writeln!(f, "  at step {}, true time {}", self.step, self.time)?;
        let nodes: Vec<_> = self
            .violation
            .nodes
            .iter()
            .map(|n| format!("n{n}"))
            .collect();
        writeln!(
            f,
            "  nodes: {}",
            if nodes.is_empty() {
                "-".to_owned()
            } else {
                nodes.join(" ")
            }
        )?;
        writeln!(f, "  {}", self.violation.what)?;
        writeln!(f, "with")?;
        for line in self.header.lines() {
            writeln!(f, "  {line}")?;
        }
        writeln!(f, "  faults injected: {}", self.counters)?;
        if !self.lines.is_empty() {
            writeln!(f, "last events")?;
            for line in &self.lines {
                writeln!(f, "  {line}")?;
            }
        }
        write!(f, "replay: {}", self.replay)
    }
}
