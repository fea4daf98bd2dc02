//! Fixed seeds pass, and runs are deterministic.
//!
//! The ignored tests take minutes. The `profiles` gate runs them.

use std::env;
use std::process::Command;

use quorate_sim::check::determinism;
use quorate_sim::check::expiry::ttl;
use quorate_sim::faults::kind::Fault;
use quorate_sim::marks::Reach;
use quorate_sim::options::{Options, Profile, Run};
use quorate_sim::plan::Plan;
use quorate_sim::run::{Instrumentation, Report, run, run_and_record, run_plan, run_with};
use quorate_sim::search::sweep::default_run;
use quorate_sim::trace::coverage::Marks;
use quorate_sim::trace::timeline::Span;

use crate::support::{check_passed, check_run, for_each_run};

/// Checks that a run passes, and has the same hash when repeated (X1) with the checks off (X5).
fn check_deterministic(name: Run) -> Result<(), String> {
    let first = check_run(name)?;
    let unchecked = Instrumentation {
        checks: false,
        ..Instrumentation::default()
    };
    let second = run(name, unchecked);
    determinism::check_hashes_equal(first.hash, second.hash)
        .map_err(|violation| format!("{name}: {violation}"))
}

/// Runs a seed, then replays its plan with the checks off and compares the traces.
fn check_replay(name: Run) -> Result<Report, String> {
    let (report, plan) = run_and_record(Options::new(name), Instrumentation::default());
    check_passed(&report, |instrumentation| run(name, instrumentation))?;
    let unchecked = Instrumentation {
        checks: false,
        ..Instrumentation::default()
    };
    let replayed = run_plan(&Plan::parse(&plan.to_string())?, unchecked);
    determinism::check_hashes_equal(report.hash, replayed.hash)
        .map_err(|error| format!("{name}: {error}"))?;
    Ok(report)
}

fn marks_of(runs: &[Run], check: fn(Run) -> Result<Report, String>) -> Marks {
    let mut all = Marks::default();
    for marks in for_each_run(runs, |name| Ok(check(name)?.marks)) {
        all.merge(&marks);
    }
    all
}

fn swarm(seeds: std::ops::Range<u64>) -> Vec<Run> {
    let profile = Profile::Swarm;
    seeds.map(|seed| Run::new(profile, seed)).collect()
}

/// The default mix of profiles, with and without membership changes and v3 clients.
#[test]
fn three_dozen_seeds_pass_and_replay_from_their_plans() {
    let runs: Vec<Run> = (1000..1036).map(default_run).collect();
    for_each_run(&runs, |name| check_replay(name).map(drop));
}

#[test]
#[ignore = "slow; the `profiles` gate runs it"]
fn three_hundred_swarm_seeds_pass_and_are_deterministic() {
    for_each_run(&swarm(0..300), check_deterministic);
}

#[test]
#[ignore = "slow; the `profiles` gate runs it"]
fn every_profile_passes() {
    let focused_profiles = Profile::FOCUSED.into_iter().chain([Profile::Calm]);
    let runs: Vec<Run> = focused_profiles
        .flat_map(|profile| (0..3).map(move |seed| Run::new(profile, seed)))
        .collect();
    for_each_run(&runs, |name| check_run(name).map(drop));
}

/// With no intact copy left, members may refuse to start, but never return wrong data.
#[test]
#[ignore = "slow; the `profiles` gate runs it"]
fn beyond_the_fault_model_a_cluster_stops_instead_of_returning_wrong_data() {
    let profile = Profile::Beyond;
    let runs: Vec<Run> = (1..=60).map(|seed| Run::new(profile, seed)).collect();
    let marks = marks_of(&runs, check_run);
    assert_eq!(marks.missing(Reach::Beyond), [] as [&str; 0]);
}

#[test]
#[ignore = "slow; the `profiles` gate runs it"]
fn churn_passes_and_replays_from_its_plan_with_checks_off() {
    let runs: Vec<Run> = (0..30).map(Run::churn).collect();
    assert_eq!(runs[7].to_string(), "churn:7");
    assert_eq!("churn:7".parse(), Ok(runs[7]));
    for_each_run(&runs, |name| check_replay(name).map(drop));
}

#[test]
#[ignore = "slow; the `profiles` gate runs it"]
fn mixed_v2_and_v3_runs_pass_and_reach_every_v3_mark() {
    let runs: Vec<Run> = (0..75).map(|seed| default_run(seed).with_v3()).collect();
    assert_eq!(runs[3].to_string(), "v3-churn:3");
    let mut missing = marks_of(&runs, check_replay).missing(Reach::Due);
    missing.retain(|name| name.starts_with("v3-"));
    assert_eq!(missing, [] as [&str; 0]);
}

/// Checks that `program`, a simulator, gives `name` the same trace hash as this process does.
fn check_same_hash(program: &mut Command, name: Run) -> Result<(), String> {
    program.args(["run", &name.to_string(), "--hash"]);
    let output = program.output().expect("the process runs");
    let expected = format!("{:032x}\n", run(name, Instrumentation::default()).hash);
    if output.status.success() && output.stdout.ends_with(expected.as_bytes()) {
        return Ok(());
    }
    Err(format!(
        "{name} must have the hash {expected}, but the program gives {output:?}"
    ))
}

/// X2: debug and optimized builds give the same trace.
#[test]
#[ignore = "needs QUORATE_OPTIMIZED_SIM; the `profiles` gate runs it"]
fn an_optimised_build_runs_alike() {
    let program = env::var_os("QUORATE_OPTIMIZED_SIM").expect("QUORATE_OPTIMIZED_SIM is set");
    for_each_run(&Vec::from_iter((1..65).map(default_run)), |name| {
        check_same_hash(&mut Command::new(&program), name)
    });
}

/// X3: the trace does not depend on the process, its directory or its environment.
#[test]
fn another_process_gives_the_same_trace() {
    for_each_run(&swarm(210..214), |name| {
        let mut program = Command::new(env!("CARGO_BIN_EXE_quorate-sim"));
        program.env_clear().env("LC_ALL", "tr_TR.UTF-8");
        check_same_hash(program.current_dir("/"), name)
    });
}

/// X5: a run is the same with checks off, and with logging and the timeline on.
#[test]
fn checking_and_recording_do_not_change_the_trace() {
    for_each_run(&swarm(200..206), |name| {
        let plain = run(name, Instrumentation::default()).hash;
        let hash_with = |checks, lines, timeline| {
            run(
                name,
                Instrumentation {
                    checks,
                    lines,
                    timeline,
                    ..Instrumentation::default()
                },
            )
            .hash
        };
        let all = Some(Span::default());
        if plain == hash_with(false, 0, None) && plain == hash_with(true, usize::MAX, all) {
            return Ok(());
        }
        Err(format!(
            "X5: checking or recording must not change the trace of {name}"
        ))
    });
}

/// T3: members never read a wall clock.
#[test]
fn wall_clock_jumps_do_not_change_the_log() {
    for_each_run(&swarm(300..306), |name| {
        let ledger = |intensity| {
            let mut options = Options::new(name);
            options.intensities.set(Fault::C1, intensity);
            options.intensities.set(Fault::C2, intensity);
            let report = run_with(options.clone(), Instrumentation::default());
            check_passed(&report, |instrumentation| {
                run_with(options, instrumentation)
            })?;
            let last = report.ledger.last();
            Ok::<_, String>((last, report.ledger.chain(last).unwrap_or_default()))
        };
        ttl::check_wall_clock_independent(ledger(100)?, ledger(0)?)
            .map_err(|violation| format!("{name}: {violation}"))
    });
}
