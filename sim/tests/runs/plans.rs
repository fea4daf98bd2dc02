//! Recording, parsing, replaying and shrinking plans.

use std::time::Duration;

use quorate_sim::env::clock::Time;
use quorate_sim::faults::kind::{Fault, profile_kinds};
use quorate_sim::marks::Mark;
use quorate_sim::options::{Options, Profile, Run};
use quorate_sim::plan::{End, Plan};
use quorate_sim::run::{Instrumentation, Report, run_and_record, run_plan};
use quorate_sim::search::shrink::Shrink;
use serde_json::{Value, json};

fn record(name: &str) -> (Report, Plan) {
    let options = Options::new(name.parse().expect("a run"));
    run_and_record(options, Instrumentation::default())
}

fn parse_with(plan: &Plan, field: &str, value: Value) -> Result<Plan, String> {
    let mut file: Value = serde_json::from_str(&plan.to_string()).expect("a plan is JSON");
    file[field] = value;
    Plan::parse(&file.to_string())
}

#[test]
fn a_plan_round_trips_and_replays_its_run() {
    for profile in [Profile::Swarm, Profile::Calm]
        .into_iter()
        .chain(Profile::FOCUSED)
    {
        let run = Run::new(profile, 5);
        let (report, plan) = run_and_record(Options::new(run), Instrumentation::default());
        assert_eq!(report.failure.map(|failure| failure.violation), None);
        let parsed = Plan::parse(&plan.to_string()).expect("the plan parses");
        assert!(parsed == plan, "the plan of {run} must round-trip");
        let replayed = run_plan(&parsed, Instrumentation::default());
        assert_eq!(
            replayed.failure.map(|failure| failure.violation),
            None,
            "{run}"
        );
        assert_eq!(
            replayed.hash, report.hash,
            "the plan of {run} must replay the same trace"
        );
    }
}

#[test]
fn items_removed_from_a_plan_do_not_happen() {
    let (report, mut plan) = record("swarm:6");
    assert!(report.counters.total() > 0 && report.operations > 0);
    plan.faults.clear();
    plan.operations.truncate(7);
    plan.end = End::Cut(Time(9_000_000_000));
    let replayed = run_plan(&plan, Instrumentation::default());
    assert_eq!(replayed.failure.map(|failure| failure.violation), None);
    assert_eq!(replayed.operations, 7);
    // Planned operations may be large or read slowly, and bootstrap is simulated separately.
    let (slow_watcher, large_request, disk_rollback) = (Fault::K5, Fault::K8, Fault::P8);
    let exempt = [slow_watcher, large_request, disk_rollback];
    for kind in profile_kinds().filter(|kind| !exempt.contains(&kind.fault)) {
        assert_eq!(replayed.counters.of(kind.fault), 0, "{}", kind.fault);
    }
}

#[test]
fn an_invalid_plan_is_refused() {
    let (_, plan) = record("tiny:1");
    let parse_changed = |change: fn(&mut Plan)| {
        let mut plan = plan.clone();
        change(&mut plan);
        Plan::parse(&plan.to_string()).expect_err("the plan is invalid")
    };
    assert!(parse_with(&plan, "format", json!(0)).is_err());
    parse_changed(|plan| plan.parameters.members = 0);
    parse_changed(|plan| plan.parameters.clients = 0);
    parse_changed(|plan| plan.parameters.segment_bytes = 100);
    parse_changed(|plan| plan.parameters.client_timeout = Duration::ZERO);
    parse_changed(|plan| {
        plan.parameters.config.election_timeout = plan.parameters.config.heartbeat_interval
    });
    let error = parse_changed(|plan| plan.parameters.config.reads_max = 0);
    assert_eq!(error, "reads_max is too low");
    parse_changed(|plan| plan.operations[0].details.node_index = 9);
    assert!(Plan::parse("").is_err() && Plan::parse("{}").is_err());
}

#[test]
fn a_shrunk_plan_is_smaller_and_still_fails() {
    let (_, plan) = record("swarm:3");
    let mark = Some(Mark::RepeatedInLog);
    // It must end because nothing more can be removed, also on a busy machine.
    let limit = Duration::from_secs(3_600);
    let mut shrink = Shrink::new(&plan, mark, limit).expect("the run reaches the mark");
    shrink.run(|_| {});
    let plan = shrink.plan;
    let instrumentation = Instrumentation {
        mark,
        ..Instrumentation::default()
    };
    let failure = run_plan(&plan, instrumentation)
        .failure
        .expect("the shrunk plan fails");
    assert_eq!(failure.violation.id, "mark");
    assert!(plan.operations.len() <= 3, "{plan}");
    assert!(plan.faults.len() <= 3, "{plan}");
}

#[test]
fn a_passing_plan_is_not_shrunk() {
    let (_, plan) = record("tiny:1");
    assert!(Shrink::new(&plan, None, Duration::from_secs(1)).is_none());
}
