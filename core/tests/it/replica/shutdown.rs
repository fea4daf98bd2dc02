//! Graceful shutdown: what a stopping member refuses, finishes and does not wait for.

use quorate_core::raft::MessageBody;
use quorate_core::replica::Input;
use quorate_core::{Config, Duration, EndReason, LogId, RequestError, Term, V2Index, WatchId};

use crate::fixtures::{
    PRE_VOTE_GRANTED, VOTE_GRANTED, append, id, matched, millis, seconds, set, set_with_ttl,
};
use crate::harness::{Completion, Member, entry};

fn stopped_watches(member: &Member) -> Vec<WatchId> {
    let ended = &member.outputs.ended_watches;
    for watch in ended {
        assert_eq!(watch.reason, EndReason::Stopping, "{ended:?}");
    }
    ended.iter().map(|ended| ended.watch).collect()
}

#[test]
fn shutdown_refuses_new_requests_and_finishes_pending_writes() {
    let mut member = Member::single(Config::default());
    member.watch(WatchId(1), "/", None, 1);
    let waiting_read = member.read_local("/a", V2Index(9));
    member.run_for(seconds(1));
    member.write_completion = Completion::Manual;
    member.checkpoint_completion = Completion::Manual;
    let pending_write = member.propose(set("/a"));
    member.settle();

    member.input(Input::Shutdown);
    member.settle();
    assert_eq!(stopped_watches(&member), [WatchId(1)]);
    assert_eq!(
        member.result(waiting_read).unwrap_err(),
        RequestError::Stopping
    );
    assert_eq!(member.write(set("/b")).unwrap_err(), RequestError::Stopping);
    member.watch(WatchId(2), "/", None, 1);
    member.settle();
    assert_eq!(stopped_watches(&member), [WatchId(1), WatchId(2)]);
    assert!(!member.replica.is_finished(), "a write is in flight");

    while member.write_in_flight.is_some() {
        member.complete_write();
        member.settle();
    }
    assert_eq!(member.changed_index(pending_write), V2Index(1));
    assert!(
        !member.replica.is_finished(),
        "the last checkpoint is in flight"
    );
    member.complete_checkpoint();
    member.settle();
    assert!(member.replica.is_finished());
}

/// A driver forgets a watch that it has closed, even a refused one, and may reuse its ID.
#[test]
fn a_watch_closed_before_its_refusal_gets_no_output() {
    let mut member = Member::single(Config::default());
    member.input(Input::Shutdown);
    member.settle();
    member.watch(WatchId(1), "/", None, 1);
    member.watch(WatchId(2), "/", None, 1);
    member.input(Input::Unwatch { watch: WatchId(1) });
    member.settle();
    assert_eq!(stopped_watches(&member), [WatchId(2)]);
}

#[test]
fn shutdown_is_not_finished_until_the_watches_have_ended() {
    let mut member = Member::single(Config::default());
    // Let the member finish its background writes to the log and take a checkpoint, so that only
    // the watch remains to be handled.
    member.run_for(2 * Config::default().checkpoint_interval);
    member.watch(WatchId(1), "/", None, 1);
    member.poll();
    member.input(Input::Shutdown);
    assert!(
        !member.replica.is_finished(),
        "the end of the watch has not been polled"
    );
    member.poll();
    assert!(member.replica.is_finished());
    assert_eq!(stopped_watches(&member), [WatchId(1)]);
}

/// A stopping member proposes no expiry, so a deadline for one would make its driver spin.
#[test]
fn a_stopping_member_has_no_deadline_for_an_overdue_key() {
    let mut member = Member::single(Config::default());
    member.write_completion = Completion::Manual;
    member.propose(set_with_ttl("/a", Duration::ZERO));
    member.poll();
    member.complete_write();
    member.input(Input::Shutdown);
    member.poll();
    assert_eq!(
        member.store().key_count(),
        1,
        "the overdue key has not expired"
    );
    assert!(
        member.replica.deadline() > Some(member.now),
        "the next deadline is in the future"
    );
}

#[test]
fn a_stopping_member_does_not_campaign_on_earlier_pre_votes() {
    let mut member = Member::first_of(3);
    member.start_campaign();
    member.input(Input::Shutdown);
    member.deliver(2, 1, PRE_VOTE_GRANTED);
    assert_eq!(member.replica.status().term, Term::ZERO);
}

/// Votes arrive for a campaign that began before shutdown. The member leads only until it has
/// transferred leadership.
#[test]
fn a_member_elected_during_shutdown_transfers_leadership() {
    let mut member = Member::first_of(3);
    member.start_campaign();
    member.deliver(2, 1, PRE_VOTE_GRANTED);
    member.input(Input::Shutdown);
    member.deliver(2, 1, VOTE_GRANTED);
    assert!(member.replica.raft().is_leader() && !member.replica.is_finished());
    // The target is the member that voted, because the other may be down.
    member.deliver(2, 1, matched(1));
    assert_eq!(member.outputs.count_sent(&MessageBody::TimeoutNow), 1);
}

#[test]
fn a_follower_finishes_its_shutdown_under_load() {
    let mut member = Member::first_of(3);
    member.deliver(2, 1, append(LogId::ZERO, &[entry(1, 1)], 0));
    member.input(Input::Shutdown);
    member.write_completion = Completion::Manual;
    for index in 2..=9 {
        member.advance_clock(millis(50));
        member.deliver(
            2,
            1,
            append(id(index - 1, 1), &[entry(index, 1)], index - 1),
        );
        if member.write_in_flight.is_some() {
            member.complete_write();
        }
    }
    member.poll();
    assert!(member.replica.is_finished());
}

/// The unwritten entries were never acknowledged, and the disk may stay full indefinitely.
#[test]
fn a_stopping_member_does_not_wait_for_disk_space() {
    let mut member = Member::first_of(3);
    member.write_completion = Completion::Manual;
    member.deliver(2, 1, append(LogId::ZERO, &[entry(1, 1)], 0));
    member.input(Input::Shutdown);
    member.poll();
    assert!(!member.replica.is_finished(), "the write is in flight");
    member.input(Input::DiskFull(true));
    member.poll();
    assert!(member.replica.is_finished());
}
