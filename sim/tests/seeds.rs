//! Fixed seeds and saved plans pass, and runs are deterministic.
//!
//! The ignored tests take minutes. The `sweep` gate runs them.

use std::process::Command;
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::{env, fs, thread};

use quorate_sim::check::{determinism, ttl};
use quorate_sim::faults::kind::Fault;
use quorate_sim::options::{Options, Profile, Run};
use quorate_sim::plan::Plan;
use quorate_sim::run::{Instrumentation, Report, planned, run, run_plan, run_with};
use quorate_sim::search::sweep::{default_run, explained};
use quorate_sim::trace::coverage::{Marks, Reach};
use quorate_sim::trace::timeline::Span;

/// Does `check` for all of `runs`, on all processors, and fails with all that it says.
fn each(runs: &[Run], check: impl Fn(Run) -> Result<(), String> + Sync) {
    let next = AtomicUsize::new(0);
    let failures = Mutex::new(Vec::new());
    let threads = thread::available_parallelism().map_or(1, usize::from);
    thread::scope(|scope| {
        for _ in 0..threads {
            scope.spawn(|| {
                while let Some(&run) = runs.get(next.fetch_add(1, Ordering::Relaxed)) {
                    if let Err(failure) = check(run) {
                        failures.lock().expect("no panic").push(failure);
                    }
                }
            });
        }
    });
    let failures = failures.into_inner().expect("no panic");
    assert!(
        failures.is_empty(),
        "{} failed:\n{}",
        failures.len(),
        failures.join("\n\n")
    );
}

/// Whether nothing failed; `again` is the same run once more.
fn held(report: &Report, again: impl FnOnce(Instrumentation) -> Report) -> Result<(), String> {
    match &report.failure {
        None => Ok(()),
        Some(failure) => Err(explained(failure, again).to_string()),
    }
}

/// X1, and X5 with it: the second time nothing is checked, which is sooner done.
fn twice(run_of: Run) -> Result<(), String> {
    let first = run(run_of, Instrumentation::default());
    held(&first, |look| run(run_of, look))?;
    let blind = Instrumentation {
        checks: false,
        ..Instrumentation::default()
    };
    let second = run(run_of, blind);
    determinism::equal(first.hash, second.hash)
        .map_err(|violation| format!("{run_of}: {violation}"))
}

/// Runs a seed, then replays its plan with the checks off and compares the traces.
fn replayed(name: Run) -> Result<Report, String> {
    let (report, plan) = planned(Options::new(name), Instrumentation::default());
    held(&report, |look| run(name, look))?;
    let unchecked = Instrumentation {
        checks: false,
        ..Instrumentation::default()
    };
    let again = run_plan(&Plan::parse(&plan.to_string())?, unchecked);
    determinism::equal(report.hash, again.hash).map_err(|error| format!("{name}: {error}"))?;
    Ok(report)
}

fn swarm(seeds: std::ops::Range<u64>) -> Vec<Run> {
    let profile = Profile::Swarm;
    seeds.map(|seed| Run { profile, seed }).collect()
}

/// The default mix of profiles, with and without membership changes and v3 clients.
#[test]
fn three_dozen_seeds_pass_and_replay_from_their_plans() {
    let runs: Vec<Run> = (1000..1036).map(default_run).collect();
    each(&runs, |name| replayed(name).map(drop));
}

#[test]
#[ignore = "slow; the sweep gate runs it"]
fn three_hundred_seeds_of_the_swarm_hold_and_run_alike_twice() {
    each(&swarm(0..300), twice);
}

#[test]
#[ignore = "slow; the sweep gate runs it"]
fn every_profile_holds() {
    let directed = Profile::ALL
        .into_iter()
        .filter(|&profile| profile != Profile::Swarm);
    let runs: Vec<Run> = directed
        .flat_map(|profile| (0..3).map(move |seed| Run { profile, seed }))
        .collect();
    each(&runs, |name| {
        held(&run(name, Instrumentation::default()), |look| {
            run(name, look)
        })
    });
}

/// With no intact copy left, members may refuse to start, but never return wrong data.
#[test]
#[ignore = "slow; the sweep gate runs it"]
fn beyond_the_fault_model_a_cluster_stops_instead_of_returning_wrong_data() {
    let profile = Profile::Beyond;
    let runs: Vec<Run> = (1..=60).map(|seed| Run { profile, seed }).collect();
    let marks = Mutex::new(Marks::default());
    each(&runs, |name| {
        let report = run(name, Instrumentation::default());
        marks.lock().expect("no panic").merge(&report.marks);
        held(&report, |look| run(name, look))
    });
    let marks = marks.into_inner().expect("no panic");
    assert_eq!(marks.missing(Reach::Beyond), [] as [&str; 0]);
}

#[test]
#[ignore = "slow; the sweep gate runs it"]
fn churn_passes_and_replays_from_its_plan_with_checks_off() {
    let runs: Vec<Run> = (0..30).map(Run::churn).collect();
    assert_eq!(runs[7].to_string(), "churn:7");
    assert_eq!("churn:7".parse(), Ok(runs[7]));
    each(&runs, |name| replayed(name).map(drop));
}

#[test]
#[ignore = "slow; the sweep gate runs it"]
fn mixed_v2_and_v3_runs_pass_and_reach_every_v3_mark() {
    let runs: Vec<Run> = (0..75).map(|seed| default_run(seed).with_v3()).collect();
    assert_eq!(runs[3].to_string(), "v3-churn:3");
    let marks = Mutex::new(Marks::default());
    each(&runs, |name| {
        let report = replayed(name)?;
        marks.lock().expect("no panic").merge(&report.marks);
        Ok(())
    });
    assert_eq!(
        marks.into_inner().expect("no panic").missing_v3(),
        [] as [&str; 0]
    );
}

#[test]
fn seeds_that_once_failed_hold() {
    let kept = include_str!("../testdata/seeds.txt");
    let runs: Vec<Run> = kept
        .lines()
        .filter(|line| !line.starts_with('#'))
        .filter_map(|line| line.split_whitespace().next())
        .map(|name| name.parse().expect("a name of a run"))
        .collect();
    each(&runs, twice);
}

/// What once failed, made small.
#[test]
fn kept_plans_hold() {
    let folder = concat!(env!("CARGO_MANIFEST_DIR"), "/testdata/plans");
    let files = fs::read_dir(folder).expect("a folder of plans");
    let mut paths: Vec<_> = files.map(|file| file.expect("a file").path()).collect();
    paths.sort();
    assert!(!paths.is_empty());
    for path in paths {
        let text = fs::read_to_string(&path).expect("a plan");
        let plan = Plan::parse(&text).unwrap_or_else(|error| panic!("{path:?}: {error}"));
        let report = run_plan(&plan, Instrumentation::default());
        held(&report, |look| run_plan(&plan, look))
            .unwrap_or_else(|failure| panic!("{path:?}: {failure}"));
    }
}

/// Whether `program`, a simulator, runs `name` as this process does.
fn alike(program: &mut Command, name: Run) -> Result<(), String> {
    program.args(["run", &name.to_string(), "--hash"]);
    let printed = program.output().expect("the process runs");
    let here = format!("{:032x}\n", run(name, Instrumentation::default()).hash);
    if printed.status.success() && printed.stdout.ends_with(here.as_bytes()) {
        return Ok(());
    }
    Err(format!(
        "{name} has the hash {here} here, and there: {printed:?}"
    ))
}

/// X2.
#[test]
#[ignore = "needs QUORATE_OPTIMIZED_SIM; the sweep gate runs it"]
fn an_optimised_build_runs_alike() {
    let program = env::var_os("QUORATE_OPTIMIZED_SIM").expect("QUORATE_OPTIMIZED_SIM is set");
    each(&Vec::from_iter((1..65).map(default_run)), |name| {
        alike(&mut Command::new(&program), name)
    });
}

/// X3: neither the process nor the directory nor the environment make a difference.
#[test]
fn another_process_runs_alike() {
    each(&swarm(210..214), |name| {
        let mut program = Command::new(env!("CARGO_BIN_EXE_quorate-sim"));
        program.env_clear().env("LC_ALL", "tr_TR.UTF-8");
        alike(program.current_dir("/"), name)
    });
}

/// X5.
#[test]
fn looking_changes_nothing() {
    each(&swarm(200..206), |name| {
        let seen = run(name, Instrumentation::default()).hash;
        let look = |checks, lines, scene| {
            run(
                name,
                Instrumentation {
                    checks,
                    lines,
                    scene,
                    ..Instrumentation::default()
                },
            )
            .hash
        };
        let all = Some(Span::default());
        if seen == look(false, 0, None) && seen == look(true, usize::MAX, all) {
            return Ok(());
        }
        Err(format!(
            "X5: {name} runs otherwise when it is not looked at"
        ))
    });
}

/// T3.
#[test]
fn wall_clocks_may_jump() {
    each(&swarm(300..306), |name| {
        let ledger = |intensity| {
            let mut options = Options::new(name);
            options.dials.set(Fault::C1, intensity);
            options.dials.set(Fault::C2, intensity);
            let report = run_with(options.clone(), Instrumentation::default());
            held(&report, |look| run_with(options, look))?;
            let last = report.ledger.last();
            Ok::<_, String>((last, report.ledger.chain(last).unwrap_or_default()))
        };
        ttl::immune(ledger(100)?, ledger(0)?).map_err(|violation| format!("{name}: {violation}"))
    });
}
