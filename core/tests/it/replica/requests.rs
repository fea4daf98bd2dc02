//! Tests when writes and reads get their replies.

use quorate_core::replica::{Input, ReplyBody};
use quorate_core::store::Consistency;
use quorate_core::{Config, RequestError, V2Index};

use crate::fixtures::{append, id, matched, seconds, set};
use crate::harness::{Completion, Member, entry};

#[test]
fn a_write_is_acknowledged_only_when_it_is_on_disk() {
    let mut member = Member::single(Config::default());
    member.run_for(seconds(1));
    member.write_completion = Completion::Manual;
    let first = member.propose(set("/a"));
    member.settle();
    let second = member.propose(set("/b"));
    member.settle();
    member.assert_results(&[]);

    member.complete_write();
    member.settle();
    assert_eq!(member.changed_index(first), V2Index(1));
    assert_eq!(
        member.pending_requests(),
        1,
        "the second write is in the next batch"
    );

    member.complete_write();
    member.settle();
    assert_eq!(member.changed_index(second), V2Index(2));
}

#[test]
fn a_linearizable_read_sees_all_acknowledged_writes() {
    let mut member = Member::single(Config::default());
    member.write(set("/a")).unwrap();
    let read = member.read("/a", Consistency::Linearizable);
    member.settle();
    assert!(matches!(member.result(read), Ok(ReplyBody::Found { .. })));
}

#[test]
fn a_local_read_waits_for_its_index_unless_it_is_cancelled() {
    let mut member = Member::single(Config::default());
    member.write(set("/a")).unwrap();
    let at_least = V2Index(2);
    let waiting = member.read_local("/b", at_least);
    let cancelled = member.read_local("/b", at_least);
    member.settle();
    assert_eq!(member.pending_requests(), 2, "index 2 does not exist yet");

    member.input(Input::Cancel { request: cancelled });
    member.write(set("/b")).unwrap();
    assert!(matches!(
        member.result(waiting),
        Ok(ReplyBody::Found { .. })
    ));
    assert_eq!(member.result(cancelled).unwrap_err(), RequestError::Dropped);
}

/// One message deposes the leader, replaces its proposal and commits the replacement.
#[test]
fn an_entry_that_replaces_a_proposal_does_not_complete_it() {
    let mut member = Member::leader_of(3);
    member.propose(set("/replaced"));
    member.poll();
    member.deliver(3, 2, append(id(1, 1), &[entry(2, 2)], 2));
    member.assert_results(&[]);
    assert_eq!(member.replica.status().applied, id(2, 2));
    assert_eq!(
        member.outputs.forwarded().len(),
        1,
        "the write is forwarded to the new leader"
    );
}

/// A write that committed before leadership was lost gets its reply, however late the poll.
#[test]
fn a_deposed_leader_replies_to_committed_writes() {
    let mut member = Member::leader_of(3);
    let committed = member.propose(set("/committed"));
    member.propose(set("/replaced"));
    member.poll();
    member.receive(2, 1, matched(2));
    member.deliver(3, 2, append(id(2, 1), &[entry(3, 2)], 3));
    member.assert_results(&[(committed, Ok(()))]);
    assert_eq!(member.outputs.forwarded().len(), 1);
}

/// The follower's disk is full, so it cannot catch up with the index that the read waits for.
#[test]
fn a_full_follower_whose_write_does_not_fit_refuses_waiting_reads() {
    let mut member = Member::first_of(3);
    member.write_completion = Completion::Manual;
    member.deliver(2, 1, append(id(0, 0), &[entry(1, 1)], 1));
    member.input(Input::DiskFull(true));
    member.read_local("/", V2Index(5));
    // The read is refused once the follower has been stuck for an election timeout.
    for waiting_reads in [1, 1, 0] {
        member.deliver(2, 1, append(id(1, 1), &[], 9));
        assert_eq!(member.replica.queues().reads, waiting_reads);
        member.advance_clock(Config::default().election_timeout / 2);
    }
}
