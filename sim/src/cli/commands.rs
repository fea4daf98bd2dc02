//! Runs each subcommand and prints its result.

use std::fs;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use quorate_sim::check::determinism;

use quorate_sim::options::{Options, Run};
use quorate_sim::plan::Plan;
use quorate_sim::report::diagram;
use quorate_sim::run::{
    Failure, Instrumentation, Report, plan_replay_command, replay_command, run_and_record,
    run_plan, run_with,
};
use quorate_sim::search::exhaustive::{Bounds, Budget, search_within};
use quorate_sim::search::progress::Progress;
use quorate_sim::search::shrink::Shrink;
use quorate_sim::search::sweep::{Selection, Totals, sweep};
use quorate_sim::trace::log::FAILURE_LOG_LINES;
use quorate_sim::trace::timeline::Span;

use super::args::{Command, ExhaustArgs, RunArgs, ShowArgs, ShrinkArgs, SweepArgs, Target};

/// Runs a subcommand and returns whether it found no violation.
pub(crate) fn execute(out: &mut impl Write, command: Command) -> io::Result<bool> {
    match command {
        Command::Run(args) => run_one(out, &args),
        Command::Plan { run, output } => {
            let (report, plan) = run_and_record(Options::new(run), Instrumentation::default());
            write_plan(out, &plan, output.as_deref())?;
            Ok(report.failure.is_none())
        }
        Command::Shrink(args) => shrink(out, &args),
        Command::Show(args) => show(out, args),
        Command::Sweep(args) => run_sweep(out, args),
        Command::Exhaust(args) => exhaust(out, args),
    }
}

#[derive(Debug)]
enum Subject {
    Seed(Run),
    Plan(PathBuf, Box<Plan>),
}

impl Target {
    fn read(&self) -> io::Result<Subject> {
        match (&self.plan, self.run) {
            (Some(path), _) => Ok(Subject::Plan(path.clone(), Box::new(read_plan(path)?))),
            (None, Some(run)) => Ok(Subject::Seed(run)),
            (None, None) => Err(io::Error::other("specify a seed or --plan")),
        }
    }
}

impl Subject {
    fn options(&self) -> Options {
        match self {
            Self::Seed(run) => Options::new(*run),
            Self::Plan(_, plan) => plan.options(),
        }
    }

    fn run(&self, instrumentation: Instrumentation) -> Report {
        let mut report = match self {
            Self::Seed(run) => run_with(Options::new(*run), instrumentation),
            Self::Plan(_, plan) => run_plan(plan, instrumentation),
        };
        if let Some(failure) = &mut report.failure {
            failure.replay = self.replay();
        }
        report
    }

    fn plan(&self) -> Plan {
        match self {
            Self::Seed(run) => run_and_record(Options::new(*run), Instrumentation::default()).1,
            Self::Plan(_, plan) => (**plan).clone(),
        }
    }

    fn replay(&self) -> String {
        match self {
            Self::Seed(run) => replay_command(*run),
            Self::Plan(path, _) => plan_replay_command(path.display()),
        }
    }

    fn page(&self) -> PathBuf {
        match self {
            Self::Seed(run) => PathBuf::from(format!("{run}.html").replace(':', "-")),
            Self::Plan(path, _) => path.with_extension("html"),
        }
    }
}

fn write_plan(out: &mut impl Write, plan: &Plan, output: Option<&Path>) -> io::Result<()> {
    match output {
        None => write!(out, "{plan}"),
        Some(path) => write_file(path, &plan.to_string()),
    }
}

fn write_file(path: &Path, text: &str) -> io::Result<()> {
    fs::write(path, text).map_err(|error| io::Error::other(format!("{}: {error}", path.display())))
}

fn read_plan(path: &Path) -> io::Result<Plan> {
    let with_path = |error: String| io::Error::other(format!("{}: {error}", path.display()));
    let text = fs::read_to_string(path).map_err(|error| with_path(error.to_string()))?;
    Plan::parse(&text).map_err(with_path)
}

/// Minimizes a failing run. Returns true if the run passes and there was nothing to do.
fn shrink(out: &mut impl Write, args: &ShrinkArgs) -> io::Result<bool> {
    let (output, name) = (args.output.as_deref(), args.mark.as_deref());
    let limit = Duration::from_secs(args.seconds.into());
    let plan = args.target.read()?.plan();
    let mark = name.map(str::parse).transpose().map_err(io::Error::other)?;
    let Some(mut shrink) = Shrink::new(&plan, mark, limit) else {
        writeln!(
            io::stderr(),
            "the run passes, so there is nothing to shrink"
        )?;
        return Ok(true);
    };
    let on_progress = |shrink: &Shrink| {
        let plan = &shrink.plan;
        let (run, nodes) = (plan.run, plan.parameters.members);
        let (operations, faults) = (plan.operations.len(), plan.faults.len());
        let _ = writeln!(
            io::stderr(),
            "{run}: {nodes} nodes, {operations} operations, {faults} faults after {} tries",
            shrink.tries()
        );
    };
    on_progress(&shrink);
    shrink.run(on_progress);
    write_plan(out, &shrink.plan, output)?;
    let lines = Instrumentation {
        lines: FAILURE_LOG_LINES,
        mark,
        ..Instrumentation::default()
    };
    if let Some(mut failure) = run_plan(&shrink.plan, lines).failure {
        if let Some(path) = output {
            failure.replay = plan_replay_command(path.display());
        }
        writeln!(io::stderr(), "{failure}")?;
    }
    Ok(false)
}

fn run_one(out: &mut impl Write, args: &RunArgs) -> io::Result<bool> {
    let instrumentation = Instrumentation {
        checks: true,
        lines: if args.trace { usize::MAX } else { 0 },
        until: args.until,
        ..Instrumentation::default()
    };
    let subject = args.target.read()?;
    let options = subject.options();
    if let Some(node) = args.node.filter(|&node| node >= options.nodes()) {
        let description = format!(
            "invalid --node {node}: the last node is {}",
            options.nodes() - 1
        );
        return Err(io::Error::other(description));
    }
    writeln!(out, "{options}")?;
    let start = Instant::now();
    let report = subject.run(instrumentation);
    let elapsed = start.elapsed();
    if instrumentation.lines > 0 {
        let nodes: Vec<usize> = args.node.into_iter().collect();
        for line in report.log.last(&nodes, usize::MAX) {
            writeln!(out, "{line}")?;
        }
    }
    print_statistics(out, &report, elapsed)?;
    // Run it again to check determinism, and to log the last events of a failure.
    let second = subject.run(Instrumentation {
        lines: if report.failure.is_some() {
            FAILURE_LOG_LINES
        } else {
            0
        },
        ..instrumentation
    });
    let same = determinism::check_hashes_equal(report.hash, second.hash);
    if let Some(failure) = &second.failure {
        writeln!(out, "{failure}")?;
    }
    if let Err(violation) = &same {
        writeln!(out, "{violation}")?;
    }
    let passed = report.failure.is_none() && same.is_ok();
    if passed {
        writeln!(out, "no violation found")?;
    }
    if args.hash {
        writeln!(out, "{:032x}", report.hash)?;
    }
    Ok(passed)
}

fn show(out: &mut impl Write, args: ShowArgs) -> io::Result<bool> {
    let all = Span::default();
    let span = Span {
        from: args.from.unwrap_or(all.from),
        to: args.to.unwrap_or(all.to),
    };
    if span.to < span.from {
        return Err(io::Error::other("--to is before --from"));
    }
    let subject = args.target.read()?;
    let report = subject.run(Instrumentation {
        until: args.until,
        timeline: Some(span),
        ..Instrumentation::default()
    });
    let path = args.output.unwrap_or_else(|| subject.page());
    let page = diagram::page(&subject.options(), &report, &subject.replay());
    write_file(&path, &page)?;
    match &report.failure {
        None => writeln!(out, "{} passes", report.run)?,
        Some(failure) => writeln!(
            out,
            "{} at step {}, true time {}",
            failure.violation, failure.step, failure.time
        )?,
    }
    writeln!(out, "{}", path.display())?;
    Ok(true)
}

fn print_statistics(out: &mut impl Write, report: &Report, elapsed: Duration) -> io::Result<()> {
    let mut totals = Totals::default();
    totals.add(report, elapsed);
    writeln!(out, "faults injected: {}", report.counters)?;
    writeln!(out, "{}", totals.tally)?;
    print_speed(out, &totals)
}

fn print_speed(out: &mut impl Write, totals: &Totals) -> io::Result<()> {
    writeln!(
        out,
        "{} steps, {} entries, {} operations, {} snapshots, {} faults in {:.1?} simulated, {:.2?} \
         real: {} times real time, {} operations/s per core",
        totals.steps,
        totals.entries,
        totals.operations,
        totals.snapshots,
        totals.counters.total(),
        totals.simulated,
        totals.real,
        totals.speed(),
        totals.rate(),
    )
}

fn run_sweep(out: &mut impl Write, args: SweepArgs) -> io::Result<bool> {
    let (from, seeds) = (args.from, args.seeds);
    let selection = match args.profile.as_deref() {
        None => Selection::Mix,
        Some("v3") => Selection::V3Mix,
        Some(name) => Selection::Like(format!("{name}:{from}").parse().map_err(io::Error::other)?),
    };
    if from.checked_add(seeds).is_none() {
        let description = format!("--from {from} plus --seeds {seeds} overflows 64 bits");
        return Err(io::Error::other(description));
    }
    let progress = Progress::new(seeds);
    let failed = |failure: &Failure| progress.print(&format!("{failure}\n\n"));
    let totals = progress.report_during(|running| {
        let update = |totals: &Totals| progress.update(totals);
        sweep(
            selection,
            from,
            seeds,
            args.fail_fast,
            running,
            failed,
            update,
        )
    });
    writeln!(out, "faults injected: {}", totals.counters)?;
    writeln!(out, "{}", totals.tally)?;
    print_speed(out, &totals)?;
    let (passed, failed, elapsed) = (totals.passed, totals.failed, progress.start.elapsed());
    let rate = (passed + failed) as f64 / elapsed.as_secs_f64();
    writeln!(
        out,
        "{passed} seeds passed, {failed} failed in {elapsed:.1?}: {rate:.1} seeds/s"
    )?;
    writeln!(out, "{}", totals.marks)?;

    let missing = match selection {
        Selection::Mix | Selection::V3Mix => totals.missing_coverage(),
        Selection::Like(_) => Vec::new(),
    };
    if !missing.is_empty() {
        writeln!(out, "missing required coverage: {}", missing.join(" "))?;
    }
    if !totals.tally.is_decided() {
        writeln!(
            out,
            "the black-box checker left too many partitions undecided"
        )?;
    }
    Ok(totals.failed == 0 && totals.tally.is_decided() && missing.is_empty())
}

fn exhaust(out: &mut impl Write, args: ExhaustArgs) -> io::Result<bool> {
    let mut bounds = Bounds::from(Budget {
        elections: args.elections,
        lapses: args.lapses,
        crashes: args.crashes,
        slow: args.slow,
        snapshots: args.snapshots,
        late: args.late,
        operations: args.operations,
        batch: args.batch.get(),
        states: args.states,
    });
    (bounds.heartbeats, bounds.learners) = (args.heartbeats, args.learners.into());
    bounds.pipeline = args.pipeline;
    writeln!(out, "{bounds}")?;
    let start = Instant::now();
    let report = search_within(bounds.clone());
    writeln!(out, "{report}; {:.1?}", start.elapsed())?;
    if let Some(failure) = &report.failure {
        writeln!(out, "{failure}")?;
    } else if !report.complete {
        writeln!(
            out,
            "search incomplete: more than {} states; raise --states",
            bounds.budget.states
        )?;
    }
    Ok(report.failure.is_none() && report.complete)
}
