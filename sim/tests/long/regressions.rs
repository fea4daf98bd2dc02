//! The seeds and plans of past failures pass.

use std::{env, fs};

use quorate_sim::options::Run;
use quorate_sim::plan::Plan;
use quorate_sim::run::{Instrumentation, run_plan};

use crate::support::{check_deterministic, check_passed, for_each_run};

#[test]
fn seeds_that_once_failed_pass() {
    let saved = include_str!("../../testdata/seeds.txt");
    let runs: Vec<Run> = saved
        .lines()
        .filter(|line| !line.starts_with('#'))
        .filter_map(|line| line.split_whitespace().next())
        .map(|name| name.parse().expect("a name of a run"))
        .collect();
    for_each_run(&runs, check_deterministic);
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
