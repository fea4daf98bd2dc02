//! Taking checkpoints, trimming the log behind them, and starting from them.

use quorate_core::replica::Input;
use quorate_core::{ClusterTime, Config, HardState, Index, NodeId, Term};

use crate::fixtures::{id, seconds, set};
use crate::harness::{Completion, Member, entry};

/// A single member that takes a checkpoint every `checkpoint_bytes`, and keeps no log behind it.
fn trimming_member(checkpoint_bytes: usize) -> Member {
    Member::single(Config {
        checkpoint_bytes,
        log_bytes_max: 1,
        ..Config::default()
    })
}

#[test]
fn log_size_triggers_a_checkpoint_and_trimming() {
    let mut member = trimming_member(2000);
    for number in 0..100 {
        member.write(set(&format!("/k{number}"))).unwrap();
    }
    let [_, .., last] = member.outputs.checkpoints[..] else {
        panic!(
            "expected at least two checkpoints: {:?}",
            member.outputs.checkpoints
        );
    };
    assert_eq!(member.outputs.trimmed_below, Some(last.index.next()));
    assert_eq!(member.replica.status().checkpointed, last);
}

/// Trimming everything at once would block the member for too long.
#[test]
fn checkpointed_entries_are_dropped_in_steps() {
    let mut member = trimming_member(2_000_000);
    let mut steps = 0;
    while member.outputs.checkpoints.is_empty() {
        member.propose(set("/k"));
        steps += member.settle();
    }
    let entries = member.outputs.checkpoints[0].index;
    assert!(
        entries > Index(5000),
        "the checkpoint covers only {entries} entries"
    );
    assert!(
        steps >= entries.0 / 1000,
        "{entries} entries must take more than {steps} steps"
    );
    assert_eq!(member.outputs.trimmed_below, Some(entries.next()));
}

/// Trimming must outpace any write rate, or the log and memory would grow without bound.
#[test]
fn a_busy_member_trims_faster_than_it_appends() {
    let mut member = trimming_member(2_000_000);
    member.checkpoint_completion = Completion::Manual;
    // A busy driver never gets to pass `Input::Deadline`.
    let write_batch = |member: &mut Member| {
        for _ in 0..2_000 {
            member.propose(set("/k"));
        }
        member.poll();
    };
    while member.outputs.checkpoints.is_empty() {
        write_batch(&mut member);
    }
    member.complete_checkpoint();
    for _ in 0..20 {
        write_batch(&mut member);
    }
    let checkpointed = member.outputs.checkpoints[0].index;
    assert_eq!(member.outputs.trimmed_below, Some(checkpointed.next()));
}

#[test]
fn the_changes_of_a_failed_checkpoint_are_retried_after_a_delay() {
    let mut member = Member::single(Config::default());
    member.checkpoint_completion = Completion::Manual;
    member.write(set("/a")).unwrap();
    member.run_for(Config::default().checkpoint_interval + seconds(1));
    let changes = member
        .checkpoint_in_flight
        .take()
        .expect("a checkpoint is due by age");
    let rows = changes.rows.len();

    member.input(Input::CheckpointFailed { changes });
    member.settle();
    assert!(
        member.checkpoint_in_flight.is_none(),
        "the retry is delayed"
    );
    member.run_for(seconds(2));
    let retry = member
        .checkpoint_in_flight
        .as_ref()
        .expect("the checkpoint is retried");
    assert!(retry.rows.len() >= rows);
}

/// The WAL is trimmed by whole segments, so it usually starts before the checkpoint.
#[test]
fn a_recovered_log_may_start_before_the_checkpoint() {
    let member = Member::first_of_recovered(3, |recovered| {
        recovered.entries = (1..=4).map(|index| entry(index, 1)).collect();
        recovered.hard_state.term = Term(1);
        for entry in &recovered.entries[..3] {
            recovered.store.replay(entry);
        }
    });
    let status = member.replica.status();
    assert_eq!((status.applied, status.last), (id(3, 1), id(4, 1)));
    assert_eq!(status.clock, entry(3, 1).stamp);
}

/// A checkpoint can be durable before the term of its last entry is, because an entry may be
/// applied as soon as a majority holds it.
#[test]
fn a_member_adopts_the_term_of_a_checkpoint_that_is_ahead_of_its_log() {
    let mut member = Member::first_of_recovered(3, |recovered| {
        recovered.store.skip(id(1, 5), ClusterTime(1));
        recovered.log_start = id(1, 5);
        recovered.hard_state = HardState {
            term: Term(4),
            vote: Some(NodeId(9)),
        };
    });
    member.poll();
    let expected = HardState {
        term: Term(5),
        vote: None,
    };
    assert_eq!(
        member.outputs.writes[0].hard_state, expected,
        "the vote of term 4 is cleared"
    );
}
