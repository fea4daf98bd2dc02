//! Tests how a follower forwards its clients' requests to the leader, and retries them.

use quorate_core::raft::{Entry, Forwarded, MessageBody, Payload};
use quorate_core::replica::Input;
use quorate_core::store::{ClientRequest, Command, Consistency};
use quorate_core::{Config, LogId, RequestError, V2Index};

use super::read_index::sent_nonces;
use crate::fixtures::{append, id, matched, seconds, set, with_id};
use crate::harness::{Completion, Member, entry};

/// Member 1 of three, which follows member 2 in term 1 and has applied one entry.
fn follower() -> Member {
    Member::first_of(3).into_follower(1)
}

/// The log entry that a leader creates for a forwarded write.
fn entry_for(write: &Forwarded, index: u64, term: u64) -> Entry {
    Entry {
        payload: Payload::Command(write.command.clone()),
        ..entry(index, term)
    }
}

#[track_caller]
fn assert_writes_and_reads_sent(member: &Member, count: usize) {
    assert_eq!(member.outputs.forwarded().len(), count, "forwarded writes");
    assert_eq!(sent_nonces(member).len(), count, "read index requests");
}

#[test]
fn a_follower_forwards_writes_and_replies_when_it_has_applied_them() {
    let mut member = follower();
    let first = member.propose(set("/a"));
    let second = member.propose(set("/b"));
    member.poll();
    let writes = member.outputs.forwarded();
    assert_eq!(writes.len(), 2, "both writes share one message");

    let reversed = [entry_for(&writes[1], 2, 1), entry_for(&writes[0], 3, 1)];
    member.deliver(2, 1, append(id(1, 1), &reversed, 2));
    member.assert_results(&[(second, Ok(()))]);
    member.deliver(2, 1, append(id(3, 1), &[], 3));
    member.assert_results(&[(second, Ok(())), (first, Ok(()))]);
    let (pending_writes, ..) = member.replica.status().pending;
    assert_eq!(pending_writes, 0);
}

/// Both copies commit, but the store recognizes the request ID and returns its first response.
#[test]
fn a_write_forwarded_to_two_leaders_is_applied_once() {
    let mut member = follower();
    let write = member.propose(set("/a"));
    member.poll();
    let to_old_leader = member.outputs.forwarded();
    member.outputs.clear();
    // The write is resent immediately, without waiting for the first attempt's timeout.
    member.deliver(3, 2, append(id(1, 1), &[entry(2, 2)], 2));
    let to_new_leader = member.outputs.forwarded();
    assert_eq!(
        to_old_leader, to_new_leader,
        "the retry has the same request ID"
    );

    let copies = [
        entry_for(&to_old_leader[0], 3, 2),
        entry_for(&to_new_leader[0], 4, 2),
    ];
    member.deliver(3, 2, append(id(2, 2), &copies, 4));
    member.assert_results(&[(write, Ok(()))]);
    assert_eq!(member.store().applied(), id(4, 2));
    assert_eq!(
        member.store().revision(),
        V2Index(3),
        "four entries made three changes"
    );
}

#[test]
fn a_refused_write_is_forwarded_again_after_a_heartbeat() {
    let mut member = follower();
    member.propose(set("/a"));
    member.poll();
    let tickets = vec![member.outputs.forwarded()[0].ticket];
    member.outputs.clear();
    member.deliver(2, 1, MessageBody::ProposeRefused { tickets });
    assert_eq!(member.outputs.forwarded(), []);

    member.advance_clock(Config::default().heartbeat_interval);
    member.step();
    assert_eq!(member.outputs.forwarded().len(), 1);
    member.assert_results(&[]);
}

#[test]
fn requests_are_resent_only_if_the_connection_to_the_leader_breaks() {
    let mut member = follower();
    member.propose(set("/a"));
    member.read("/", Consistency::Linearizable);
    member.poll();
    member.outputs.clear();
    let (leader, other_follower) = (member.node_id(2), member.node_id(3));
    for (peer, resent) in [(other_follower, 0), (leader, 1)] {
        member.input(Input::Unreachable { peer });
        member.poll();
        assert_writes_and_reads_sent(&member, resent);
    }
}

#[test]
fn a_cancelled_write_reports_whether_it_may_have_committed() {
    let mut member = Member::first_of(3);
    let never_sent = member.propose(set("/a"));
    member.poll();
    member.input(Input::Cancel {
        request: never_sent,
    });

    member.receive(2, 1, append(LogId::ZERO, &[entry(1, 1)], 1));
    let sent = member.propose(set("/a"));
    member.poll();
    member.input(Input::Cancel { request: sent });
    member.poll();
    let not_applied = Err(RequestError::NotLeader { leader: None });
    let unknown = Err(RequestError::Dropped);
    member.assert_results(&[(never_sent, not_applied), (sent, unknown)]);
}

/// No message is sent in a term before that term is durable (the simulator's property R3).
#[test]
fn nothing_is_forwarded_until_the_term_is_durable() {
    let mut member = follower();
    member.write_completion = Completion::Manual;
    member.receive(3, 2, append(id(1, 1), &[], 1));
    member.propose(set("/a"));
    member.read("/", Consistency::Linearizable);
    member.poll();
    assert_writes_and_reads_sent(&member, 0);
    member.complete_write();
    member.poll();
    assert_writes_and_reads_sent(&member, 1);
}

#[test]
fn a_new_leader_proposes_the_writes_that_it_was_waiting_to_forward() {
    let mut member = Member::first_of(3);
    let write = member.propose(set("/a"));
    member.poll();
    member.win_election(&[2], 1);
    member.deliver(2, 1, matched(2));
    member.assert_results(&[(write, Ok(()))]);
}

#[test]
fn a_leader_accepts_forwarded_writes_unless_its_disk_is_full() {
    let mut member = Member::leader_of(3);
    let write = |ticket| Forwarded {
        ticket,
        command: with_id("id", set("/a")).into(),
    };
    let requests = vec![write(7)];
    member.deliver(2, 1, MessageBody::Propose { requests });
    assert_eq!(member.replica.raft().last(), id(2, 1));

    member.input(Input::DiskFull(true));
    let requests = vec![write(8), write(9)];
    member.deliver(2, 1, MessageBody::Propose { requests });
    let refusal = MessageBody::ProposeRefused {
        tickets: vec![8, 9],
    };
    assert_eq!(member.outputs.count_sent(&refusal), 1);
    assert_eq!(member.replica.raft().last(), id(2, 1));
}

/// Without a request ID, a retry would execute the write twice.
#[test]
fn a_forwarded_write_without_an_id_is_a_protocol_violation() {
    let mut member = Member::leader_of(3);
    let requests = vec![Forwarded {
        ticket: 1,
        command: set("/a").into(),
    }];
    member.deliver(2, 1, MessageBody::Propose { requests });
    assert_eq!(member.outputs.faults.len(), 1);
    assert_eq!(member.replica.raft().last(), id(1, 1));
}

/// Replies to an earlier process, and its writes, must not be mistaken for this one's.
#[test]
fn each_process_of_a_member_uses_new_request_ids() {
    #[derive(Debug, PartialEq)]
    struct Ids {
        read_nonce: u64,
        write: Option<ClientRequest>,
    }
    let ids_with_seed = |seed| {
        let member = Member::first_of_recovered(3, |recovered| recovered.seed = seed);
        let mut member = member.into_follower(1);
        member.read("/", Consistency::Linearizable);
        member.propose(set("/a"));
        member.poll();
        Ids {
            read_nonce: sent_nonces(&member)[0],
            write: member.outputs.forwarded()[0].command.client.clone(),
        }
    };
    let (first, second) = (ids_with_seed(1), ids_with_seed(2));
    assert_eq!(first, ids_with_seed(1), "the IDs depend only on the seed");
    assert_ne!(first.read_nonce, second.read_nonce);
    assert_ne!(first.write, second.write);
}

/// The follower gave the write its request ID. The client knows nothing of that ID, so it must get
/// an unknown outcome, and not the store's refusal of an expired ID.
#[test]
fn a_forwarded_write_whose_id_has_expired_has_an_unknown_outcome() {
    let mut member = follower();
    let request = member.propose(set("/a"));
    member.poll();
    let write = member.outputs.forwarded().remove(0);
    let Some(ClientRequest::Numbered { client, .. }) = write.command.client else {
        panic!("expected a numbered request: {write:?}");
    };
    // A later write acknowledges the first, and overtakes it in the log.
    let command = Command {
        client: Some(ClientRequest::Numbered {
            client,
            sequence: 2,
            acked: 1,
        }),
        ..set("/b")
    };
    let later = Forwarded {
        ticket: 2,
        command: command.into(),
    };
    let entries = [entry_for(&later, 2, 1), entry_for(&write, 3, 1)];
    member.deliver(2, 1, append(id(1, 1), &entries, 3));
    member.assert_results(&[(request, Err(RequestError::Dropped))]);
}

#[test]
fn a_stopping_follower_waits_for_forwarded_writes_up_to_a_deadline() {
    let mut member = follower();
    let committed = member.propose(set("/a"));
    let lost = member.propose(set("/b"));
    member.poll();
    let writes = member.outputs.forwarded();
    member.input(Input::Shutdown);
    let too_late = member.propose(set("/c"));
    member.deliver(2, 1, append(id(1, 1), &[entry_for(&writes[0], 2, 1)], 2));
    member.assert_results(&[(too_late, Err(RequestError::Stopping)), (committed, Ok(()))]);
    assert!(!member.replica.is_finished());

    member.outputs.clear();
    member.advance_clock(2 * Config::default().election_timeout);
    member.step();
    member.assert_results(&[(lost, Err(RequestError::Dropped))]);
    member.advance_clock(seconds(1));
    member.poll();
    assert!(member.replica.is_finished());
}

/// The leader's disk is full. The write is in no log and cannot enter one, so it is safe to refuse.
#[test]
fn a_full_leader_refuses_a_write_if_no_other_member_takes_over() {
    let half_timeout = Config::default().election_timeout / 2;
    let mut member = Member::leader_of(3);
    member.input(Input::DiskFull(true));
    let write = member.propose(set("/a"));
    member.poll();
    assert_eq!(
        member.outputs.results(),
        [],
        "another member may have disk space"
    );

    member.advance_clock(half_timeout);
    member.deliver(2, 1, matched(1));
    member.advance_clock(half_timeout);
    member.step();
    member.assert_results(&[(write, Err(RequestError::DiskFull))]);
}

#[test]
fn a_write_with_no_time_left_has_no_effect() {
    for mut member in [follower(), Member::leader_of(3)] {
        member.poll();
        member.outputs.clear();
        let last = member.replica.raft().last();
        member.client_deadline = Some(member.now);
        let write = member.propose(set("/a"));
        member.poll();
        member.assert_results(&[(write, Err(RequestError::Busy))]);
        assert_eq!(member.outputs.forwarded(), []);
        assert_eq!(member.replica.raft().last(), last);
    }
}

#[test]
fn a_write_is_not_resent_after_its_deadline() {
    let mut member = follower();
    let time_left = Config::default().heartbeat_interval;
    member.client_deadline = Some(member.now + time_left);
    let hurried = member.propose(set("/a"));
    member.client_deadline = None;
    let patient = member.propose(set("/b"));
    member.poll();
    assert_eq!(member.outputs.forwarded().len(), 2);
    member.outputs.clear();

    member.advance_clock(time_left);
    member.deliver(3, 2, append(id(1, 1), &[entry(2, 2)], 2));
    let resent = member.outputs.forwarded();
    assert_eq!(
        Vec::from_iter(resent.iter().map(|it| it.ticket)),
        [patient.0]
    );
    // The first copy may still commit.
    member.assert_results(&[(hurried, Err(RequestError::Dropped))]);
}
