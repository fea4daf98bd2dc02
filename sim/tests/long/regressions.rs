//! The seeds and plans of past failures pass.

use std::{env, fs};

use quorate_sim::plan::Plan;
use quorate_sim::run::{Instrumentation, run_plan};

use crate::support::{check_passed, check_run, for_each_run, saved_runs};

#[test]
fn seeds_that_once_failed_pass() {
    for_each_run(&saved_runs(), |name| check_run(name).map(drop));
}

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
        check_passed(&report, |instrumentation| run_plan(&plan, instrumentation))
            .unwrap_or_else(|failure| panic!("{path:?}: {failure}"));
    }
}
