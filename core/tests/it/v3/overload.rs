//! Tests one member under the production policy, whose clients write faster than it can apply.

use quorate_core::membership::ClusterFormat;
use quorate_core::replica::Input;
use quorate_core::store::v3::Request;
use quorate_core::{Config, Policy, RequestError};

use super::requests::{delete, put, txn, v3_command};
use crate::fixtures::delete_tree;
use crate::harness::{Member, Setup};

fn production_member() -> Member {
    let config = Config {
        checkpoint_bytes: 1 << 20,
        ..Config::default()
    };
    let policy = Policy::production(&config, 0);
    let mut member = Member::single_with(Setup {
        config,
        ..Setup::with_format(ClusterFormat::MAX)
    });
    member.input(Input::SetPolicy(policy));
    member.settle();
    member
}

fn propose_puts(member: &mut Member, directory: &str, count: usize) {
    let puts = (0..count).map(|number| put(&format!("{directory}/{number}"), "v"));
    member.propose(v3_command(Request::Kv(txn(puts))));
}

/// Runs a step in which each of `clients` has a transaction of `puts` keys in flight.
fn step_under_load(member: &mut Member, clients: usize, puts: usize) {
    for _ in member.pending_requests()..clients {
        propose_puts(member, "/load", puts);
    }
    member.step();
}

fn busy_refusals(member: &Member) -> usize {
    let replies = member.outputs.replies.iter();
    replies
        .filter(|(_, result)| matches!(result, Err(RequestError::Busy)))
        .count()
}

#[test]
fn history_catches_up_with_writers_after_a_directory_is_removed() {
    let (clients, puts) = (400, 128);
    let mut member = production_member();
    for number in 0..200 {
        propose_puts(&mut member, &format!("/large/{number}"), 100);
    }
    member.settle();
    member.propose(delete_tree("/large"));
    step_under_load(&mut member, clients, puts);
    assert!(member.store().has_backlog());

    let (start, checkpoints) = (member.store().revision(), member.outputs.checkpoints.len());
    let mut changes = 0;
    while member.store().has_backlog() {
        step_under_load(&mut member, clients, puts);
        changes = member.store().revision().0 - start.0;
        assert!(
            changes <= 20_000,
            "history must catch up in fewer than {changes} changes"
        );
    }
    assert!(
        changes >= 5_000,
        "writers must continue meanwhile, but made only {changes} changes"
    );
    for _ in 0..10 {
        step_under_load(&mut member, clients, puts);
    }
    assert!(member.outputs.checkpoints.len() > checkpoints);
    assert_eq!(
        busy_refusals(&member),
        0,
        "clients that wait are only slowed down"
    );
}

#[test]
fn checkpoints_continue_while_every_write_takes_several_steps() {
    let mut member = production_member();
    // 30 steps apply 30,000 puts, which is enough log for three checkpoints.
    for _ in 0..30 {
        step_under_load(&mut member, 4, 1_500);
    }
    let checkpoints = member.outputs.checkpoints.len();
    assert!(
        checkpoints >= 2,
        "expected at least two checkpoints, got {checkpoints}"
    );
}

#[test]
fn a_leader_delays_new_data_and_then_refuses_deletes_while_too_much_is_unapplied() {
    let mut member = production_member();
    member.update_policy(|policy| policy.apply_backlog_max = Some(1 << 20));
    let refusals_of_put_and_delete = |member: &mut Member| {
        let before = busy_refusals(member);
        member.propose(v3_command(Request::Kv(put("/key", "v"))));
        member.propose(v3_command(Request::Kv(delete("/key", ""))));
        member.step();
        busy_refusals(member) - before
    };
    // Backlogs of about 1.6 MiB and 3.2 MiB.
    for (transactions, expected_refusals) in [(120, 0), (240, 1)] {
        for _ in 0..transactions {
            propose_puts(&mut member, "/load", 128);
        }
        member.step();
        assert_eq!(refusals_of_put_and_delete(&mut member), expected_refusals);
        member.settle();
        assert_eq!(member.pending_requests(), 0);
        assert_eq!(refusals_of_put_and_delete(&mut member), 0);
    }
}
