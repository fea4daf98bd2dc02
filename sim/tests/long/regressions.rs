//! The plans of past failures pass.

use std::{env, fs};

use quorate_sim::plan::Plan;
use quorate_sim::run::{Instrumentation, run_plan};
use quorate_sim::search::sweep::with_last_events;

#[test]
fn saved_plans_pass() {
    let folder = concat!(env!("CARGO_MANIFEST_DIR"), "/../../testdata/plans");
    let files = fs::read_dir(folder).expect("a folder of plans");
    let mut paths: Vec<_> = files.map(|file| file.expect("a file").path()).collect();
    paths.sort();
    assert!(!paths.is_empty());
    for path in paths {
        let text = fs::read_to_string(&path).expect("a plan");
        let plan = Plan::parse(&text).unwrap_or_else(|error| panic!("{path:?}: {error}"));
        let report = run_plan(&plan, Instrumentation::default());
        if let Some(failure) = &report.failure {
            let failure = with_last_events(failure, |it| run_plan(&plan, it));
            panic!("{path:?}: {failure}");
        }
    }
}
