//! Exhaustive searches finish without a violation, and reach the expected states.
//!
//! The number of states follows from core and from the budget. Each test requires somewhat fewer
//! than today's number, so that it fails if a search stops exploring.

use quorate_core::{Index, LogId, Term};
use quorate_sim::search::exhaustive::{Bounds, Budget, Report, search_within};

fn budget(elections: u8, operations: &str) -> Budget {
    Budget {
        elections,
        lapses: 0,
        crashes: 0,
        slow: 0,
        snapshots: 0,
        late: false,
        operations: operations.parse().expect("the operations are valid"),
        batch: 1,
        states: 10_000_000,
    }
}

/// Runs a search, which must finish without a violation and explore at least `states_min` states.
fn search(bounds: impl Into<Bounds>, states_min: usize) -> Report {
    let bounds = bounds.into();
    let description = bounds.to_string();
    let report = search_within(bounds);
    if let Some(failure) = &report.failure {
        panic!("{description}\n{failure}");
    }
    assert!(report.complete, "{description}: {report}");
    assert!(
        report.states >= states_min,
        "{description}: expected at least {states_min} states: {report}"
    );
    report
}

fn id(term: u64, index: u64) -> LogId {
    LogId {
        term: Term(term),
        index: Index(index),
    }
}

#[test]
fn one_election_with_a_crash_and_a_slow_write() {
    let report = search(
        Budget {
            crashes: 1,
            slow: 1,
            ..budget(1, "w")
        },
        20_000,
    );
    assert_eq!(report.answered, 1);
    assert!(report.committed >= id(1, 2), "{report}");
}

/// Two candidates or two leaders, where the second finds entries of the first.
#[test]
fn two_elections_and_a_write() {
    let report = search(budget(2, "w"), 30_000);
    // The log has each leader's first entry, and the write twice, because it was forwarded twice.
    assert_eq!(report.answered, 1);
    assert!(report.committed >= id(2, 4), "{report}");
}

#[test]
fn one_election_with_a_write_and_a_read() {
    let report = search(budget(1, "wr"), 30_000);
    assert_eq!(report.answered, 2);
    assert!(report.committed >= id(1, 2), "{report}");
}

/// A snapshot at any point, also one that ends before the receiver's log does.
#[test]
fn one_election_with_a_snapshot_and_a_slow_write() {
    let report = search(
        Budget {
            slow: 1,
            snapshots: 1,
            batch: 2,
            ..budget(1, "w")
        },
        18_000,
    );
    assert_eq!(report.answered, 1);
}

/// Votes must survive a crash.
#[test]
fn elections_with_a_crash() {
    let report = search(
        Budget {
            crashes: 1,
            ..budget(2, "")
        },
        15_000,
    );
    assert_eq!(report.committed.term, Term(2));
}

#[test]
fn a_running_cluster_completes_overlapping_requests_and_membership_changes() {
    // The operations, the learners, whether to pipeline, the heartbeats, and the fewest states.
    for (operations, learners, pipeline, heartbeats, states_min) in [
        ("rr", 0, true, 0, 200),
        ("wrr", 2, true, 0, 1_000),
        ("r", 2, true, 1, 250),
        ("p", 1, false, 0, 450),
        ("l", 0, false, 0, 300),
        ("d", 0, false, 0, 300),
        ("s", 0, false, 0, 300),
    ] {
        let mut bounds = Bounds::from(budget(0, operations));
        (bounds.learners, bounds.pipeline, bounds.heartbeats) = (learners, pipeline, heartbeats);
        let report = search(bounds, states_min);
        assert_eq!(report.answered as usize, operations.len(), "{operations}");
    }
}
