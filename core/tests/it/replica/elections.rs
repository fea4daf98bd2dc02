//! Tests how a member handles unexpected votes and terms, and when a leader gives up leadership.

use quorate_core::raft::MessageBody;
use quorate_core::replica::Input;
use quorate_core::{Config, Index, LogId, Term};

use crate::fixtures::{
    PRE_VOTE_GRANTED, VOTE_GRANTED, VOTE_REJECTED, append, conflict, id, matched, set,
};
use crate::harness::{Completion, Member, entry};

/// A candidate for term 1. Its own vote is not durable, so it has not requested any votes yet.
fn candidate_with_unsynced_vote() -> Member {
    let mut member = Member::first_of(3);
    member.start_campaign();
    member.write_completion = Completion::Manual;
    member.receive(2, 1, PRE_VOTE_GRANTED);
    member
}

/// A correct peer cannot reply to a request that was not sent yet. Such votes must not elect a
/// member whose term is not durable.
#[test]
fn unrequested_votes_do_not_count() {
    let mut member = candidate_with_unsynced_vote();
    member.receive(2, 1, VOTE_GRANTED);
    member.deliver(3, 1, VOTE_GRANTED);
    assert_eq!(member.replica.status().leader, None);
    assert_eq!(member.outputs.faults.len(), 2);
}

/// A peer rejects a request of an older term with its own, later term. That is neither a protocol
/// violation nor its reply to this term's request.
#[test]
fn the_rejection_of_an_older_vote_request_is_ignored() {
    let mut member = candidate_with_unsynced_vote();
    member.deliver(2, 1, VOTE_REJECTED);
    member.write_completion = Completion::Immediate;
    member.complete_write();
    member.receive(2, 1, VOTE_REJECTED);
    member.deliver(2, 1, VOTE_GRANTED);
    assert_eq!(member.outputs.faults, []);
    assert!(member.replica.raft().is_leader());
}

/// A member that adopted such a term would spread it to all peers, and leave too few terms for
/// further elections.
#[test]
fn an_implausibly_high_term_is_not_adopted() {
    let mut member = Member::first_of(3);
    member.poll();
    member.deliver(2, u64::MAX >> 1, VOTE_REJECTED);
    assert_eq!(member.outputs.faults.len(), 1);
    assert_eq!(member.replica.status().term, Term(0));
    member.deliver(2, 1 << 32, VOTE_REJECTED);
    assert_eq!(
        member.replica.status().term,
        Term(1 << 32),
        "this term is plausible"
    );
}

/// The rejection may arrive after the old leader has been elected again, with a shorter log. So the
/// rejection names index 1, which every leader has.
#[test]
fn an_append_from_an_older_term_is_rejected_at_index_1() {
    let mut member = Member::first_of_recovered(3, |recovered| recovered.hard_state.term = Term(7));
    member.deliver(2, 3, append(id(40, 2), &[], 0));
    let reply = &member.outputs.messages[0].message;
    assert_eq!(
        (reply.term, &reply.body),
        (Term(7), &conflict(1, LogId::ZERO))
    );
}

/// A leader with a stalled disk commits only through its peers, so it should transfer leadership.
#[test]
fn a_leader_with_a_stalled_disk_transfers_leadership() {
    let mut member = Member::leader_of(3);
    member.write_completion = Completion::Manual;
    let write = member.propose(set("/a"));
    member.poll();
    let run_heartbeats = |member: &mut Member, count| {
        for _ in 0..count {
            member.advance_clock(Config::default().heartbeat_interval);
            member.receive(2, 1, matched(2));
            member.receive(3, 1, matched(2));
            member.step();
        }
    };
    let has_transferred = |member: &Member| member.outputs.count_sent(&MessageBody::TimeoutNow) > 0;

    run_heartbeats(&mut member, 9);
    assert_eq!(
        member.outputs.results(),
        [(write, Ok(()))],
        "the two peers are a quorum"
    );
    assert!(
        !has_transferred(&member),
        "a stall below an election timeout is tolerated"
    );
    run_heartbeats(&mut member, 2);
    assert!(has_transferred(&member));
}

/// Whether the member, whose log ends at 2@1, requests pre-votes during the next interval.
fn campaigns_within_a_heartbeat(member: &mut Member) -> bool {
    member.outputs.clear();
    for _ in 0..20 {
        member.advance_clock(Config::default().heartbeat_interval / 20);
        member.poll();
    }
    let pre_vote = MessageBody::PreVote { last: id(2, 1) };
    member.outputs.count_sent(&pre_vote) > 0
}

/// Among five voters the candidate can win without this member, whose next term would depose it.
#[test]
fn a_hurrying_member_waits_for_a_candidate_whose_log_is_shorter() {
    let mut member = Member::first_of(5).into_follower(2);
    let peer = member.node_id(2);
    member.input(Input::PeerGone { peer });
    assert!(campaigns_within_a_heartbeat(&mut member));

    let vote = MessageBody::Vote {
        last: id(1, 1),
        transfer: false,
    };
    member.deliver(3, 2, vote);
    assert_eq!(member.outputs.count_sent(&VOTE_REJECTED), 1);
    assert!(!campaigns_within_a_heartbeat(&mut member));
}

/// Its log may be the only one that can win.
#[test]
fn a_hurrying_member_campaigns_once_its_repair_ends() {
    let mut member = Member::first_of_recovered(3, |it| it.held = Some(Index(2))).into_follower(1);
    member.write_completion = Completion::Manual;
    member.deliver(2, 1, append(id(1, 1), &[entry(2, 1)], 1));
    let peer = member.node_id(2);
    member.input(Input::PeerGone { peer });
    assert!(!campaigns_within_a_heartbeat(&mut member));
    assert_eq!(member.replica.raft().leader(), None);

    member.complete_write();
    assert_eq!(member.replica.raft().repairing(), None);
    assert!(campaigns_within_a_heartbeat(&mut member));
}
