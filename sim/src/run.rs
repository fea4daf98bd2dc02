//! Runs one simulation and reports the result.

use std::any::Any;
use std::fmt;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Duration;

use crate::check::Violation;
use crate::check::blackbox::PartitionCounts;
use crate::check::ledger::Ledger;
use crate::env::clock::Time;
use crate::faults::kind::Counters;
use crate::marks::Mark;
use crate::options::{Options, Run};
use crate::plan::Plan;
use crate::trace::coverage::Marks;
use crate::trace::log::Log;
use crate::trace::readable::{clip, simplify, wrap};
use crate::trace::timeline::{Span, Timeline};
use crate::world::{FaultSource, Simulation};

const REPORTED_LINES: usize = 30;

/// The characters in a line of a report, without its indentation.
const REPORT_WIDTH: usize = 116;

/// A longer description of a violation is shortened in the middle.
const DESCRIPTION_LINES_MAX: usize = 16;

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
    pub timeline: Option<Span>,
    /// A coverage mark to treat as a failure, to find out how it is reached.
    pub mark: Option<Mark>,
}

impl Default for Instrumentation {
    fn default() -> Self {
        Self {
            checks: true,
            lines: 0,
            until: None,
            timeline: None,
            mark: None,
        }
    }
}

/// The result of a run.
#[derive(Debug)]
pub struct Report {
    /// Its name.
    pub run: Run,
    /// A hash of all its events, which is equal for identical runs.
    pub hash: u128,
    /// The number of events.
    pub steps: u64,
    /// How much true time passed in it.
    pub simulated: Duration,
    /// The number of client operations.
    pub operations: u64,
    /// The number of snapshots installed.
    pub snapshots: u64,
    /// The number of faults of each kind.
    pub counters: Counters,
    /// Statistics of the black-box checker.
    pub tally: PartitionCounts,
    /// The coverage marks reached.
    pub marks: Marks,
    /// The committed entries.
    pub ledger: Ledger,
    /// Its event log, if enabled.
    pub log: Log,
    /// Its timeline, if recorded.
    pub timeline: Timeline,
    /// The violation, if any.
    pub failure: Option<Failure>,
}

/// A violation and its context.
#[derive(Debug)]
pub struct Failure {
    /// The violated property.
    pub violation: Violation,
    /// The step at which it was found.
    pub step: u64,
    /// The true time at which it was found.
    pub time: Time,
    /// A description of the run's parameters.
    pub header: String,
    /// The faults until then.
    pub counters: Counters,
    /// If logging was enabled: the state of each member, and the last log lines of those involved.
    pub lines: Vec<String>,
    /// The run.
    pub run: Run,
    /// The command that runs it again.
    pub replay: String,
}

/// Runs a seed.
#[must_use]
pub fn run(run: Run, instrumentation: Instrumentation) -> Report {
    run_with(Options::new(run), instrumentation)
}

/// Runs a plan.
#[must_use]
pub fn run_plan(plan: &Plan, instrumentation: Instrumentation) -> Report {
    execute(plan.options(), FaultSource::Planned(plan), instrumentation).0
}

/// Runs a plan, and returns the part of it that took effect before the run ended or failed.
#[must_use]
pub(crate) fn run_plan_and_record(plan: &Plan, instrumentation: Instrumentation) -> (Report, Plan) {
    execute(plan.options(), FaultSource::Planned(plan), instrumentation)
}

/// Runs with `options`, and returns the run as a plan, up to its end or failure.
#[must_use]
pub fn run_and_record(options: Options, instrumentation: Instrumentation) -> (Report, Plan) {
    execute(options, FaultSource::Recorded, instrumentation)
}

/// Runs with `options`.
#[must_use]
pub fn run_with(options: Options, instrumentation: Instrumentation) -> Report {
    execute(options, FaultSource::Random, instrumentation).0
}

fn execute(
    options: Options,
    source: FaultSource<'_>,
    instrumentation: Instrumentation,
) -> (Report, Plan) {
    let name = options.run;
    let header = options.to_string();
    let replay = match source.plan() {
        None => replay_command(name),
        Some(_) => plan_replay_command("<file>"),
    };
    let mut simulation = Simulation::new(
        options,
        source,
        instrumentation.checks,
        Log::new(instrumentation.lines),
    );
    if let Some(span) = instrumentation.timeline {
        simulation.record_timeline(span);
    }
    simulation.coverage.failing_mark = instrumentation.mark;
    // A panic in core is reported as a violation.
    let outcome = catch_unwind(AssertUnwindSafe(|| simulation.run(instrumentation.until)));
    let violation = match outcome {
        Ok(verdict) => verdict.err(),
        Err(panic) => Some(Violation::new("panic", &[], panic_message(&*panic))),
    };
    simulation.finish_timeline();
    simulation
        .coverage
        .marks
        .add_reached(&simulation.checks.model.marks);
    let ids = simulation.node_ids();
    simulation.ctx.log.rewrite(|line| simplify(line, &ids));
    let failure = violation.map(|violation| Failure {
        step: simulation.ctx.trace.steps(),
        time: simulation.ctx.now,
        header,
        lines: context_lines(&simulation, &violation.nodes),
        run: name,
        counters: simulation.ctx.faults.counters.clone(),
        replay,
        violation: Violation {
            what: simplify(&violation.what, &ids),
            ..violation
        },
    });
    let plan = simulation.plan();
    let report = Report {
        run: name,
        hash: simulation.ctx.trace.hash(),
        steps: simulation.ctx.trace.steps(),
        simulated: simulation.ctx.now.since(Time(0)),
        operations: simulation.clients.operations_started,
        snapshots: simulation.transfers.installed,
        counters: simulation.ctx.faults.counters,
        tally: simulation.observations.tally,
        marks: simulation.coverage.marks,
        ledger: simulation.checks.ledger,
        log: simulation.ctx.log,
        timeline: simulation.timeline,
        failure,
    };
    (report, plan)
}

fn context_lines(simulation: &Simulation, nodes: &[usize]) -> Vec<String> {
    let events = simulation.ctx.log.last(nodes, REPORTED_LINES);
    // Logging is off, or a drill has failed before the members started.
    if events.is_empty() {
        return Vec::new();
    }
    let mut lines = simulation.describe_members();
    lines.push(String::new());
    lines.push("last events, by step and time (< is an input, > an output)".to_owned());
    lines.extend(events.into_iter().map(str::to_owned));
    lines
}

/// The command that replays `run`.
#[must_use]
pub fn replay_command(run: Run) -> String {
    format!("cargo run --release -p quorate-sim -- run {run}")
}

/// The command that runs the plan in `file` again.
#[must_use]
pub fn plan_replay_command(file: impl fmt::Display) -> String {
    format!("cargo run --release -p quorate-sim -- run --plan {file}")
}

pub(crate) fn panic_message(panic: &(dyn Any + Send)) -> String {
    let text = panic.downcast_ref::<String>().map(String::as_str);
    let text = text.or_else(|| panic.downcast_ref::<&str>().copied());
    text.unwrap_or("panic without a message").to_owned()
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{} does not hold in {}", self.violation.id, self.run)?;
        if let Some(promise) = self.violation.promise() {
            writeln!(f, "  {promise}")?;
        }
        writeln!(f, "\nat step {}, true time {}", self.step, self.time)?;
        let mut description = wrap(&self.violation.what, REPORT_WIDTH);
        if description.len() > DESCRIPTION_LINES_MAX {
            let half = DESCRIPTION_LINES_MAX / 2;
            let omission = "… (`show` prints all of this)".to_owned();
            description.splice(half..description.len() - half, [omission]);
        }
        // The header begins with the version and the cluster. A replay prints its other parameters.
        let mut setup = Vec::from_iter(self.header.lines().take(2).map(str::to_owned));
        setup.extend(wrap(
            &format!("faults injected: {}", self.counters),
            REPORT_WIDTH,
        ));
        for section in [&description, &self.lines, &setup] {
            for line in section {
                writeln!(
                    f,
                    "{}",
                    format!("  {}", clip(line, REPORT_WIDTH)).trim_end()
                )?;
            }
            if !section.is_empty() {
                writeln!(f)?;
            }
        }
        write!(f, "replay: {}", self.replay)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::trace::log::FAILURE_LOG_LINES;

    #[test]
    fn a_failure_fits_a_terminal_and_gives_each_member_one_name() {
        let instrumentation = Instrumentation {
            lines: FAILURE_LOG_LINES,
            mark: Some(Mark::OlderTermCommitted),
            ..Instrumentation::default()
        };
        let mut reports = (1..20).map(|seed| {
            run(
                format!("figure8:{seed}").parse().expect("a run"),
                instrumentation,
            )
        });
        let mut failure = reports
            .find_map(|it| it.failure)
            .expect("a seed reaches the mark");
        failure.violation = Violation::new("R1", &[], "a long description ".repeat(500));
        let text = failure.to_string();
        let lines = Vec::from_iter(text.lines());
        assert_eq!(lines[1], "  No term has two leaders.");
        assert!(
            lines.len() < 80 && lines.iter().all(|it| it.chars().count() < 120),
            "{text}"
        );
        let is_id = |word: &str| word.len() >= 15 && word.chars().all(|it| it.is_ascii_hexdigit());
        assert!(
            !text.contains("NodeId") && !text.split([' ', 'n']).any(is_id),
            "{text}"
        );
        let column = lines
            .iter()
            .find_map(|it| it.find("  role  "))
            .expect("a table");
        let leaders = lines
            .iter()
            .filter(|it| it.find("  leader  ") == Some(column));
        assert!(leaders.count() >= 1, "{text}");
        assert!(text.ends_with(&replay_command(failure.run)), "{text}");
    }
}
