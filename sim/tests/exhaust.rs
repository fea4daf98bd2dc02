//! Searches of all orders as tests: each comes to an end, nothing fails, and it gets somewhere.
//!
//! How many states there are follows from core and from the budget. The least that is asked for
//! here is somewhat below that: far fewer mean that a search no longer sees what it should.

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
        operations: operations.parse().expect("letters of operations"),
        batch: 1,
        states: 10_000_000,
    }
}

/// Searches everything within a budget.
fn searched(bounds: impl Into<Bounds>, least: usize) -> Report {
    let bounds = bounds.into();
    let named = bounds.to_string();
    let report = search_within(bounds);
    if let Some(failure) = &report.failure {
        panic!("{named}\n{failure}");
    }
    assert!(report.complete, "{named}: {report}");
    assert!(
        report.states >= least,
        "{named}: fewer than {least}: {report}"
    );
    report
}

fn id(term: u64, index: u64) -> LogId {
    LogId {
        term: Term(term),
        index: Index(index),
    }
}

/// A write, a crash and a disk that takes its time, each at any point.
#[test]
fn one_election_with_a_crash_and_a_slow_write() {
    let report = searched(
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

/// Two candidates, or two leaders, and what the first of them left.
#[test]
fn two_elections_and_a_write() {
    let report = searched(budget(2, "w"), 30_000);
    // The first entry of each leader, the write, and the write once more: it was passed on twice.
    assert_eq!(report.answered, 1);
    assert!(report.committed >= id(2, 4), "{report}");
}

/// Linearizable reads, at any member.
#[test]
fn one_election_with_a_write_and_a_read() {
    let report = searched(budget(1, "wr"), 30_000);
    assert_eq!(report.answered, 2);
    assert!(report.committed >= id(1, 2), "{report}");
}

/// A snapshot at any point, also where the log holds all of it and more.
#[test]
fn one_election_with_a_snapshot_and_a_slow_write() {
    let report = searched(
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

/// Votes, which a crash must not take back.
#[test]
fn elections_with_a_crash() {
    let report = searched(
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
    for (operations, learners, pipeline, heartbeats, least) in [
        ("rr", 0, true, 0, 200),
        ("wr", 2, true, 0, 1_000),
        ("r", 2, true, 1, 250),
        ("p", 1, false, 0, 450),
        ("l", 0, false, 0, 300),
    ] {
        let mut bounds = Bounds::from(budget(0, operations));
        (bounds.learners, bounds.pipeline, bounds.heartbeats) = (learners, pipeline, heartbeats);
        let report = searched(bounds, least);
        assert_eq!(report.answered as usize, operations.len(), "{operations}");
    }
}
