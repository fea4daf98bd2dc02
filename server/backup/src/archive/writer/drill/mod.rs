//! A simulation test of the writer. It runs the production state machine, format and restore
//! against model clusters, with seeded faults. Whenever the writer reports health or success, a
//! restore must equal the model.
//!
//! `QUORATE_DRILL_SEEDS=0..1000` selects the seeds, and `QUORATE_DRILL_TRACE=1` prints each step.

mod checker;
mod cluster;
mod faults;
mod store;
mod world;

use std::collections::BTreeMap;

use world::World;

type Counts = BTreeMap<&'static str, u64>;

/// Each of these must occur at least once across the seeds, or the coverage is too low.
const EXPECTED: &[&str] = &[
    "health checked",
    "success checked",
    "failed exit",
    "plain text refused",
    "restore by revision",
    "restore by time",
    "ambiguous time",
    "cluster change",
    "new timeline",
    "gap",
    "deletion",
    "wrong date ignored",
    "object lost",
    "loss recorded",
];

/// Seeds with two processes that once failed: one with a rollback, and one with a forgotten key.
const REGRESSIONS: [u64; 2] = [87, 397];

fn seeds() -> Vec<u64> {
    let Ok(text) = std::env::var("QUORATE_DRILL_SEEDS") else {
        return (0..40).chain(REGRESSIONS).collect();
    };
    let (start, end) = text.split_once("..").expect("a range such as 0..1000");
    (start.parse().expect("a number")..end.parse().expect("a number")).collect()
}

#[test]
fn whenever_the_backup_reports_health_the_restore_equals_the_model() {
    let mut builder = tokio::runtime::Builder::new_multi_thread();
    let runtime = builder.worker_threads(1).build().expect("a runtime");
    let (mut counts, mut failures) = (Counts::new(), Vec::new());
    for seed in seeds() {
        let mut world = World::new(seed, runtime.handle());
        if let Err(violation) = world.run() {
            failures.push(format!("seed {seed} at {:?}: {violation}", world.now));
        }
        for (name, count) in world.counts {
            *counts.entry(name).or_default() += count;
        }
    }
    let (failed, total) = (failures.len(), seeds().len());
    assert!(
        failed == 0,
        "{failed} of {total} seeds failed:\n{}",
        failures.join("\n")
    );
    // A few chosen seeds cannot reach every event.
    for name in EXPECTED.iter().filter(|_| total >= 40) {
        assert!(counts.contains_key(name), "no {name} in {counts:?}");
    }
    trace(format_args!("{total} seeds passed: {counts:?}"), true);
}

#[expect(clippy::print_stderr, reason = "the test harness captures it")]
fn trace(line: std::fmt::Arguments<'_>, is_wanted: bool) {
    if is_wanted {
        eprintln!("{line}");
    }
}
