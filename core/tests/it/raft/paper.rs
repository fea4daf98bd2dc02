//! The rules of the Raft paper and of Ongaro's thesis. Each test's name starts with its section:
//! `s5_3` is §5.3 of the paper, and `thesis_3_10` is §3.10 of the thesis.

use std::collections::BTreeSet;

use quorate_core::membership::MembershipError;
use quorate_core::raft::{Configuration, MessageBody, Payload, RaftOutput, Role};
use quorate_core::time::Duration;
use quorate_core::{Config, Index, LogId, NodeId, RequestError, RequestId, Term};

use super::cluster::{RaftCluster, entry, vote_request};
use crate::fixtures::{
    PRE_VOTE_GRANTED, VOTE_GRANTED, VOTE_REJECTED, append, conflict, id, matched, matched_in_round,
    membership_error,
};

#[test]
fn s5_1_a_later_term_makes_any_role_a_follower() {
    for role in [
        Role::Follower,
        Role::PreCandidate,
        Role::Candidate,
        Role::Leader,
    ] {
        let mut cluster = match role {
            Role::Leader => RaftCluster::elected_with_log(2, &[1, 2]),
            Role::Follower | Role::PreCandidate | Role::Candidate => {
                RaftCluster::with_log(3, &[1, 2])
            }
        };
        if role == Role::PreCandidate || role == Role::Candidate {
            cluster.fire_election_timer(1);
        }
        if role == Role::Candidate {
            cluster.inject(2, 1, 4, PRE_VOTE_GRANTED);
        }
        assert_eq!(cluster.raft(1).role(), role);
        cluster.inject(3, 1, 9, append(id(2, 2), &[], 0));
        assert_eq!(cluster.raft(1).role(), Role::Follower);
        assert_eq!(cluster.raft(1).hard_state().term, Term(9));
        assert_eq!(cluster.raft(1).leader(), Some(NodeId(3)));
    }
}

#[test]
fn s5_1_a_message_of_an_older_term_changes_nothing() {
    let bodies = [
        append(id(2, 2), &[entry(3, 2)], 2),
        vote_request(id(9, 2)),
        VOTE_GRANTED,
        matched(2),
        MessageBody::TimeoutNow,
        MessageBody::PreVoteReply { granted: false },
        PRE_VOTE_GRANTED,
        MessageBody::PreVote { last: id(9, 2) },
    ];
    for body in bodies {
        let mut cluster = RaftCluster::with_log(5, &[1, 2]);
        let state = |cluster: &RaftCluster| {
            let raft = cluster.raft(1);
            (raft.to_string(), raft.deadline(), cluster.log(1))
        };
        let before = state(&cluster);
        cluster.inject(2, 1, 3, body.clone());
        assert_eq!(state(&cluster), before, "{body}");
    }
}

#[test]
fn s5_1_a_member_with_a_later_term_notifies_an_old_leader() {
    let mut cluster = RaftCluster::with_log(5, &[1]);
    cluster.inject(2, 1, 3, append(id(1, 1), &[], 0));
    cluster.poll_all();
    let reply = cluster.network.pop_front().expect("n1 replies");
    assert_eq!((reply.to, reply.message.term), (NodeId(2), Term(5)));
}

#[test]
fn s5_2_a_member_votes_once_per_term() {
    let mut cluster = RaftCluster::with_log(1, &[1]);
    cluster.inject(2, 1, 2, vote_request(id(1, 1)));
    cluster.settle();
    assert_eq!(cluster.disk(1).hard_state.vote, Some(NodeId(2)));
    cluster.inject(3, 1, 2, vote_request(id(1, 1)));
    assert_eq!(cluster.poll_sent(1, 3), [VOTE_REJECTED]);
    // A repeated request gets the same reply.
    cluster.inject(2, 1, 2, vote_request(id(1, 1)));
    assert_eq!(cluster.poll_sent(1, 2), [VOTE_GRANTED]);

    // Also after a restart.
    cluster.crash(NodeId(1));
    cluster.restart(NodeId(1));
    cluster.network.clear();
    cluster.inject(3, 1, 2, vote_request(id(1, 1)));
    assert_eq!(cluster.poll_sent(1, 3), [VOTE_REJECTED]);
}

#[test]
fn s5_2_a_vote_is_sent_only_when_it_is_durable() {
    let mut cluster = RaftCluster::with_log(1, &[1]);
    cluster.inject(2, 1, 2, vote_request(id(1, 1)));
    assert_eq!(cluster.poll_sent(1, 2), []);
    cluster.persist(NodeId(1));
    assert_eq!(cluster.poll_sent(1, 2), [VOTE_GRANTED]);
}

#[test]
fn s5_2_a_candidate_counts_only_votes_of_its_term() {
    let mut cluster = RaftCluster::with_log(3, &[1]);
    cluster.fire_election_timer(1);
    cluster.inject(2, 1, 4, PRE_VOTE_GRANTED);
    cluster.settle();
    for (term, role) in [(3, Role::Candidate), (4, Role::Leader)] {
        cluster.inject(2, 1, term, VOTE_GRANTED);
        assert_eq!(cluster.raft(1).role(), role);
    }
}

#[test]
fn s5_2_a_candidate_needs_a_majority_and_its_own_vote_on_disk() {
    let mut cluster = RaftCluster::new(5, 0);
    (2..=5).for_each(|node| cluster.crash(NodeId(node)));
    cluster.fire_election_timer(1);
    cluster.poll_all();
    cluster.inject(2, 1, 1, PRE_VOTE_GRANTED);
    cluster.inject(3, 1, 1, PRE_VOTE_GRANTED);
    assert_eq!(cluster.raft(1).role(), Role::Candidate);
    assert_eq!(
        cluster.poll_sent(1, 2).len(),
        1,
        "only the pre-vote request has been sent"
    );
    for voter in [2, 3] {
        cluster.inject(voter, 1, 1, VOTE_GRANTED);
    }
    cluster.persist(NodeId(1));
    assert_eq!(
        cluster.raft(1).role(),
        Role::Candidate,
        "votes from before the requests were sent do not count"
    );
    cluster.inject(2, 1, 1, VOTE_GRANTED);
    cluster.inject(2, 1, 1, VOTE_GRANTED);
    assert_eq!(
        cluster.raft(1).role(),
        Role::Candidate,
        "a repeated vote counts once"
    );
    cluster.inject(3, 1, 1, VOTE_GRANTED);
    assert_eq!(cluster.raft(1).role(), Role::Leader);
}

#[test]
fn s5_2_a_candidate_follows_a_leader_of_its_term() {
    let mut cluster = RaftCluster::with_log(1, &[1]);
    cluster.fire_election_timer(1);
    cluster.inject(2, 1, 2, PRE_VOTE_GRANTED);
    cluster.settle();
    assert_eq!(cluster.raft(1).role(), Role::Candidate);
    cluster.inject(3, 1, 2, append(id(1, 1), &[], 0));
    assert_eq!(cluster.raft(1).leader(), Some(NodeId(3)));
    assert_eq!(
        cluster.raft(1).hard_state().vote,
        Some(NodeId(1)),
        "the member keeps its vote for itself"
    );
}

#[test]
fn s5_2_election_timeouts_are_random_between_one_and_two_times_the_minimum() {
    let config = Config::default();
    let minimum = config.election_timeout;
    let mut deadlines = BTreeSet::new();
    for node in 1..=20 {
        let mut cluster = RaftCluster::new(3, 20);
        cluster.members.retain(|&id, _| id == NodeId(node));
        let deadline = cluster.deadline().expect("an election timer");
        assert!(deadline >= cluster.now + minimum && deadline < cluster.now + 2 * minimum);
        deadlines.insert(deadline.0);
    }
    assert!(
        deadlines.len() > 15,
        "most deadlines must differ: {deadlines:?}"
    );
}

#[test]
fn s5_2_two_leaders_of_one_term_are_a_fault() {
    let mut cluster = RaftCluster::following_n2(3, &[1]);
    cluster.inject(3, 1, 3, append(id(1, 1), &[entry(2, 3)], 0));
    assert!(cluster.poll_has_fault(1));
    assert_eq!(cluster.log(1), [id(1, 1)]);

    let mut cluster = RaftCluster::elected_with_log(3, &[1]);
    cluster.inject(3, 1, 4, append(id(1, 1), &[entry(2, 4)], 0));
    assert!(cluster.poll_has_fault(1));
    assert!(cluster.raft(1).is_leader());
}

#[test]
fn s5_3_a_follower_rejects_a_mismatch_and_hints_by_term() {
    // The terms in the follower's log, the entry before the append, and the expected hint.
    let cases: [(&[u64], LogId, LogId); 5] = [
        (&[1, 1], id(5, 2), id(2, 1)),
        (&[1, 1, 2, 2, 2], id(5, 3), id(4, 2)),
        (&[1, 1, 2, 2, 2], id(5, 1), id(2, 1)),
        (&[1, 1, 3, 3, 3], id(4, 2), id(2, 1)),
        (&[], id(1, 1), LogId::ZERO),
    ];
    for (terms, previous, hint) in cases {
        let mut cluster = RaftCluster::with_log(9, terms);
        cluster.inject(2, 1, 9, append(previous, &[], 0));
        assert_eq!(
            cluster.poll_sent(1, 2),
            [conflict(previous.index.0, hint)],
            "{terms:?} {previous}"
        );
    }
}

#[test]
fn s5_3_a_leader_steps_back_one_term_at_a_time() {
    // The follower's hint, and the entry after which the leader must send its log.
    let cases = [
        (id(4, 2), id(3, 1)),
        (id(2, 1), id(2, 1)),
        (id(5, 4), id(5, 4)),
        (id(5, 5), id(5, 4)),
        (id(3, 3), id(3, 1)),
        (LogId::ZERO, LogId::ZERO),
    ];
    for (hint, expected) in cases {
        let mut cluster = RaftCluster::elected_with_log(5, &[1, 1, 1, 4, 4, 5]);
        cluster.network.clear();
        cluster.inject(2, 1, 6, conflict(6, hint));
        cluster.poll_all();
        match &cluster.sent(1, 2)[..] {
            [
                MessageBody::Append {
                    previous, entries, ..
                },
            ] => {
                assert_eq!(*previous, expected, "{hint}");
                assert_eq!(
                    entries.len() as u64,
                    7 - expected.index.0,
                    "the append has all later entries"
                );
            }
            other => panic!("expected one append: {other:?}"),
        }
    }
}

#[test]
fn s5_3_only_a_conflicting_entry_truncates_the_log() {
    let mut cluster = RaftCluster::following_n2(3, &[1, 1, 2, 2]);
    for body in [
        append(LogId::ZERO, &[entry(1, 1)], 0),
        append(id(1, 1), &[entry(2, 1), entry(3, 2)], 0),
        append(id(2, 1), &[], 0),
    ] {
        cluster.inject(2, 1, 3, body);
        assert_eq!(
            cluster.log(1).len(),
            4,
            "a shorter or repeated append removes nothing"
        );
    }
    cluster.inject(2, 1, 3, append(id(2, 1), &[entry(3, 2), entry(4, 3)], 0));
    assert_eq!(cluster.log(1), [id(1, 1), id(2, 1), id(3, 2), id(4, 3)]);
    assert!(!cluster.poll_has_fault(1));
}

#[test]
fn s5_3_committed_entries_are_never_removed() {
    for body in [
        append(id(1, 1), &[entry(2, 3)], 0),
        append(id(2, 3), &[entry(3, 3)], 0),
        append(LogId::ZERO, &[entry(1, 3)], 0),
    ] {
        let mut cluster = RaftCluster::with_log(2, &[1, 1, 2]);
        cluster.inject(2, 1, 2, append(id(3, 2), &[], 2));
        cluster.settle();
        assert_eq!(cluster.raft(1).committed(), Index(2));
        cluster.inject(3, 1, 3, body);
        assert!(cluster.poll_has_fault(1));
        assert_eq!(cluster.log(1), [id(1, 1), id(2, 1), id(3, 2)]);
    }
}

#[test]
fn s5_3_a_leader_cannot_replace_its_own_entries() {
    let mut cluster = RaftCluster::following_n2(3, &[]);
    cluster.inject(2, 1, 3, append(LogId::ZERO, &[entry(1, 1), entry(2, 2)], 0));
    cluster.inject(2, 1, 3, append(id(1, 1), &[entry(2, 3)], 0));
    assert!(cluster.poll_has_fault(1));
    assert_eq!(cluster.log(1), [id(1, 1), id(2, 2)]);
}

#[test]
fn s5_3_a_follower_commits_no_further_than_it_is_known_to_match() {
    // Entries 2 and 3 may be stale ones from another leader. This append confirms only entry 1.
    let mut cluster = RaftCluster::with_log(3, &[1, 1, 2]);
    cluster.inject(2, 1, 3, append(id(1, 1), &[], 3));
    assert_eq!(cluster.raft(1).committed(), Index(1));
    cluster.inject(2, 1, 3, append(id(1, 1), &[entry(2, 1)], 3));
    assert_eq!(cluster.raft(1).committed(), Index(2));
    cluster.inject(2, 1, 3, append(id(2, 1), &[entry(3, 3)], 2));
    assert_eq!(
        cluster.raft(1).committed(),
        Index(2),
        "the leader's commit index is the limit"
    );
}

#[test]
fn s5_3_a_follower_acknowledges_only_durable_matching_entries() {
    let mut cluster = RaftCluster::following_n2(3, &[1, 2, 2]);
    cluster.inject(2, 1, 3, append(id(1, 1), &[], 0));
    assert_eq!(
        cluster.poll_sent(1, 2),
        [matched(1)],
        "entries after the confirmed one may differ from the leader's"
    );
    cluster.network.clear();
    cluster.inject(2, 1, 3, append(id(1, 1), &[entry(2, 3), entry(3, 3)], 0));
    cluster.poll_all();
    assert_eq!(cluster.sent(1, 2), [], "the entries are not durable yet");
    cluster.inject(2, 1, 3, append(id(3, 3), &[], 0));
    assert_eq!(
        cluster.poll_sent(1, 2),
        [matched(1)],
        "a heartbeat gets its reply without waiting for the disk"
    );
    cluster.network.clear();
    cluster.persist(NodeId(1));
    assert_eq!(cluster.poll_sent(1, 2), [matched(3)]);
}

#[test]
fn s5_3_a_late_write_does_not_cover_replaced_entries() {
    let mut cluster = RaftCluster::following_n2(2, &[1]);
    cluster.inject(2, 1, 2, append(id(1, 1), &[entry(2, 2), entry(3, 2)], 0));
    cluster.poll_all();
    cluster.inject(
        3,
        1,
        3,
        append(id(1, 1), &[entry(2, 3), entry(3, 3), entry(4, 3)], 0),
    );
    cluster.poll_all();
    cluster.persist(NodeId(1));
    assert_eq!(cluster.raft(1).persisted_index(), Index(1));
    assert_eq!(
        cluster.poll_sent(1, 3),
        [],
        "neither the term nor the entries are on disk"
    );
    cluster.persist(NodeId(1));
    assert_eq!(cluster.poll_sent(1, 3), [matched(4)]);
    assert_eq!(cluster.disk(1).last(), id(4, 3));
}

#[test]
fn s5_3_a_leader_repeats_the_appends_that_a_broken_connection_has_lost() {
    let mut cluster = RaftCluster::new(2, 0);
    cluster.elect(1);
    let lost = cluster.propose(1).expect("n1 is the leader");
    cluster.poll_all();
    cluster.network.clear();
    cluster.raft_mut(1).unreachable(NodeId(2));
    cluster.run_for(cluster.config.heartbeat_interval);
    assert_eq!(cluster.disk(2).last(), lost, "without another proposal");
    let next = cluster.propose(1).expect("n1 is the leader");
    cluster.settle();
    assert_eq!(cluster.raft(2).committed(), next.index);
}

#[test]
fn s5_3_a_leader_counts_only_acknowledged_entries() {
    let mut cluster = RaftCluster::elected_with_log(3, &[1]);
    cluster.inject(2, 1, 4, matched(3));
    assert!(
        cluster.poll_has_fault(1),
        "an acknowledgement beyond the leader's log is a fault"
    );
    cluster.inject(2, 1, 4, matched(2));
    assert_eq!(
        cluster.raft(1).committed(),
        Index(0),
        "the entry is durable only on n2"
    );
    cluster.persist(NodeId(1));
    assert_eq!(cluster.raft(1).committed(), Index(2));
}

#[test]
fn s5_4_1_only_a_candidate_with_an_up_to_date_log_gets_a_vote() {
    // The terms in the voter's log, the candidate's last entry, and whether it gets the vote.
    let cases: [(&[u64], LogId, bool); 6] = [
        (&[1, 1], id(2, 1), true),
        (&[1, 1], id(3, 1), true),
        (&[1, 1], id(1, 1), false),
        (&[1, 1], id(1, 2), true),
        (&[1, 2], id(9, 1), false),
        (&[], LogId::ZERO, true),
    ];
    for (terms, last, granted) in cases {
        let mut cluster = RaftCluster::with_log(3, terms);
        cluster.inject(2, 1, 4, MessageBody::PreVote { last });
        cluster.inject(2, 1, 4, vote_request(last));
        cluster.settle();
        assert_eq!(
            cluster.disk(1).hard_state.vote,
            granted.then_some(NodeId(2)),
            "{terms:?} {last}"
        );
        assert_eq!(
            cluster.raft(1).hard_state().term,
            Term(4),
            "the term is adopted even without a vote"
        );
    }
}

#[test]
fn s5_4_1_a_pre_vote_compares_logs_like_a_vote() {
    for (last, granted) in [(id(2, 2), true), (id(1, 2), false), (id(9, 1), false)] {
        let mut cluster = RaftCluster::with_log(3, &[1, 2]);
        cluster.inject(2, 1, 4, MessageBody::PreVote { last });
        assert_eq!(
            cluster.poll_sent(1, 2),
            [MessageBody::PreVoteReply { granted }],
            "{last}"
        );
        assert_eq!(
            cluster.raft(1).hard_state().term,
            Term(3),
            "a pre-vote does not change the term"
        );
    }
}

#[test]
fn s5_4_2_old_term_commits_only_with_a_current_entry() {
    // Figure 8: entry 2 of term 2 is on two of three disks, and still not committed.
    let mut cluster = RaftCluster::elected_with_log(3, &[1, 2]);
    cluster.persist(NodeId(1));
    cluster.inject(2, 1, 4, matched(2));
    assert_eq!(cluster.raft(1).committed(), Index(0));
    // Committing an entry of its own term commits all earlier ones.
    cluster.inject(2, 1, 4, matched(3));
    assert_eq!(cluster.raft(1).committed(), Index(3));
    cluster.poll(NodeId(1));
    let committed = cluster.members[&NodeId(1)].committed.iter();
    let committed: Vec<_> = committed.map(|entry| entry.id).collect();
    assert_eq!(
        committed,
        [id(1, 1), id(2, 2), id(3, 4)],
        "entries are delivered once and in order"
    );
}

#[test]
fn s5_4_2_a_new_leader_first_appends_an_entry_of_its_term() {
    let cluster = RaftCluster::elected_with_log(3, &[1, 2]);
    assert_eq!(cluster.raft(1).last(), id(3, 4));
    let first = cluster.raft(1).entry(Index(3)).map(|entry| &entry.payload);
    assert_eq!(first, Some(&Payload::Empty));
}

#[test]
fn s5_5_a_crashed_member_catches_up() {
    let mut cluster = RaftCluster::new(3, 0);
    cluster.elect(1);
    cluster.crash(NodeId(3));
    for _ in 0..5 {
        cluster.propose(1).expect("the member is the leader");
        cluster.settle();
    }
    cluster.restart(NodeId(3));
    cluster.run_for(2 * cluster.config.heartbeat_interval);
    assert_eq!(
        cluster.members[&NodeId(3)].committed.len(),
        6,
        "the restarted member commits the whole log"
    );
    assert_eq!(cluster.log(3), cluster.log(1));
}

#[test]
fn s6_a_configuration_takes_effect_on_append_and_is_undone_by_truncation() {
    let mut cluster = RaftCluster::following_n2(3, &[1]);
    let before = cluster.raft(1).configuration().clone();
    let joint = Configuration {
        voters: [NodeId(1), NodeId(4)].into(),
        outgoing: before.voters.clone(),
        learners: [NodeId(5)].into(),
    };
    let mut change = entry(2, 3);
    change.payload = Payload::Configuration(joint.clone().into());
    cluster.inject(2, 1, 3, append(id(1, 1), &[change], 0));
    assert_eq!(*cluster.raft(1).configuration(), joint);
    // Also after a restart.
    cluster.settle();
    cluster.crash(NodeId(1));
    cluster.restart(NodeId(1));
    assert_eq!(*cluster.raft(1).configuration(), joint);
    cluster.inject(3, 1, 4, append(id(1, 1), &[entry(2, 4)], 0));
    assert_eq!(*cluster.raft(1).configuration(), before);
}

#[test]
fn s6_a_leader_makes_one_change_at_a_time_and_none_before_it_has_committed() {
    let mut cluster = RaftCluster::elected_with_log(3, &[1]);
    let now = cluster.now;
    let change = Payload::Configuration(Configuration::of([NodeId(1), NodeId(2)]).into());
    let raft = cluster.raft_mut(1);
    assert_eq!(raft.propose(now, change.clone()), Err(RequestError::Busy));
    cluster.persist(NodeId(1));
    cluster.inject(2, 1, 4, matched(2));
    let raft = cluster.raft_mut(1);
    assert_eq!(raft.propose(now, change.clone()), Ok(id(3, 4)));
    assert_eq!(raft.propose(now, change), Err(RequestError::Busy));
    // n3 is no longer a member, so it gets no messages and its replies do not count.
    cluster.network.clear();
    assert_eq!(cluster.poll_sent(1, 3), []);
    cluster.persist(NodeId(1));
    cluster.inject(3, 1, 4, matched(3));
    assert_eq!(cluster.raft(1).committed(), Index(2));
    cluster.inject(2, 1, 4, matched(3));
    assert_eq!(cluster.raft(1).committed(), Index(3));
}

#[test]
fn s6_a_leader_refuses_unsafe_configurations() {
    let mut cluster = RaftCluster::new(3, 0);
    cluster.elect(1);
    let mut propose = |voters: &[u64], outgoing: &[u64]| {
        let mut next = Configuration::of(voters.iter().copied().map(NodeId));
        next.outgoing.extend(outgoing.iter().copied().map(NodeId));
        cluster.settle();
        let now = cluster.now;
        let proposed = cluster
            .raft_mut(1)
            .propose(now, Payload::Configuration(next.into()));
        proposed.map(drop).map_err(membership_error)
    };
    let refused = Err(MembershipError::InvalidTransition);
    assert_eq!(propose(&[1], &[]), refused);
    assert_eq!(propose(&[], &[]), refused);
    assert_eq!(propose(&[], &[1, 2, 3]), refused);
    assert_eq!(propose(&[1], &[1]), refused);
    // The only way from three voters to one leads through the joint configuration.
    assert_eq!(propose(&[1], &[1, 2, 3]), Ok(()));
    assert_eq!(propose(&[2], &[]), refused);
    assert_eq!(propose(&[1], &[]), Ok(()));
    assert_eq!(propose(&[], &[]), refused);
}

#[test]
fn thesis_3_10_transfer_waits_until_the_target_has_caught_up() {
    let mut cluster = RaftCluster::elected_with_log(3, &[1]);
    let now = cluster.now;
    cluster.raft_mut(1).transfer(now, NodeId(2));
    assert_eq!(cluster.propose(1), Err(RequestError::Busy));
    assert!(!cluster.poll_sent(1, 2).contains(&MessageBody::TimeoutNow));
    cluster.inject(2, 1, 4, matched(2));
    assert!(cluster.poll_sent(1, 2).contains(&MessageBody::TimeoutNow));
    cluster.inject(2, 1, 4, matched(2));
    cluster.network.clear();
    assert!(
        !cluster.poll_sent(1, 2).contains(&MessageBody::TimeoutNow),
        "TimeoutNow is sent only once"
    );
}

#[test]
fn thesis_3_10_the_target_campaigns_at_once_and_wins_despite_a_live_leader() {
    let mut cluster = RaftCluster::new(3, 0);
    cluster.elect(1);
    let now = cluster.now;
    cluster.raft_mut(1).transfer(now, NodeId(3));
    cluster.settle();
    assert!(
        cluster.raft(3).is_leader(),
        "n3 leads without any time passing"
    );
    assert_eq!(cluster.raft(1).leader(), Some(NodeId(3)));
}

#[test]
fn thesis_3_10_a_transfer_to_a_dead_member_is_abandoned() {
    let mut cluster = RaftCluster::new(3, 0);
    cluster.elect(1);
    cluster.crash(NodeId(3));
    let now = cluster.now;
    cluster.raft_mut(1).transfer(now, NodeId(3));
    assert_eq!(cluster.propose(1), Err(RequestError::Busy));
    cluster.run_for(cluster.config.election_timeout);
    assert!(cluster.raft(1).is_leader());
    assert!(cluster.propose(1).is_ok());
}

#[test]
fn thesis_4_2_3_a_member_with_a_leader_ignores_candidates() {
    let mut cluster = RaftCluster::following_n2(3, &[1]);
    cluster.inject(3, 1, 4, MessageBody::PreVote { last: id(1, 1) });
    cluster.inject(3, 1, 4, vote_request(id(1, 1)));
    assert_eq!(cluster.poll_sent(1, 3), []);
    assert_eq!(cluster.raft(1).hard_state().term, Term(3));
    // After the minimum election timeout, the leader may be gone.
    cluster.advance_clock(cluster.config.election_timeout);
    cluster.inject(3, 1, 4, vote_request(id(1, 1)));
    cluster.settle();
    assert_eq!(cluster.sent(1, 3), []);
    assert_eq!(cluster.disk(1).hard_state.vote, Some(NodeId(3)));

    let mut cluster = RaftCluster::elected_with_log(3, &[1]);
    cluster.inject(3, 1, 9, vote_request(id(9, 8)));
    assert!(
        cluster.raft(1).is_leader(),
        "a leader in contact with a quorum ignores candidates too"
    );
}

#[test]
fn thesis_6_2_a_leader_without_a_quorum_steps_down_within_an_election_timeout() {
    let mut cluster = RaftCluster::new(5, 0);
    cluster.elect(1);
    let timeout = cluster.config.election_timeout;
    cluster.run_for(3 * timeout);
    assert!(cluster.raft(1).is_leader());
    cluster.crash(NodeId(2));
    cluster.crash(NodeId(3));
    cluster.run_for(3 * timeout);
    assert!(cluster.raft(1).is_leader(), "three of five is a quorum");
    cluster.crash(NodeId(4));
    cluster.read(1, 1).expect("the member is the leader");
    cluster.run_for(timeout - Duration::from_millis(150));
    assert!(cluster.raft(1).is_leader());
    let outputs = cluster.run_for(Duration::from_millis(150));
    assert!(!cluster.raft(1).is_leader());
    assert!(outputs.contains(&(NodeId(1), RaftOutput::LostLeadership)));
    assert!(outputs.contains(&(
        NodeId(1),
        RaftOutput::ReadLost {
            request: RequestId(1)
        }
    )));
}

#[test]
fn thesis_6_4_a_read_waits_for_a_round_that_began_after_it() {
    let acknowledge = |round| matched_in_round(2, round);
    let mut cluster = RaftCluster::elected_with_log(3, &[1]);
    cluster.read(1, 1).expect("the member is the leader");
    cluster.poll_all();
    cluster.persist(NodeId(1));
    cluster.inject(2, 1, 4, acknowledge(0));
    assert_eq!(cluster.raft(1).committed(), Index(2));
    assert_eq!(
        ready_reads(&mut cluster),
        [],
        "the round begins with this poll"
    );
    cluster.inject(2, 1, 4, acknowledge(0));
    assert_eq!(
        ready_reads(&mut cluster),
        [],
        "a reply to an earlier message confirms nothing"
    );
    cluster.read(1, 2).expect("the member is the leader");
    cluster.inject(2, 1, 3, acknowledge(1));
    assert_eq!(
        ready_reads(&mut cluster),
        [],
        "a reply of an older term confirms nothing"
    );
    cluster.inject(2, 1, 4, acknowledge(1));
    assert_eq!(ready_reads(&mut cluster), [(RequestId(1), Index(2))]);
    cluster.inject(3, 1, 4, acknowledge(2));
    assert_eq!(ready_reads(&mut cluster), [(RequestId(2), Index(2))]);
    cluster.inject(2, 1, 4, acknowledge(3));
    assert!(
        cluster.poll_has_fault(1),
        "a reply to a round that never began is a fault"
    );
}

#[test]
fn thesis_6_4_no_round_before_an_entry_of_the_term_is_committed() {
    let mut cluster = RaftCluster::elected_with_log(3, &[1]);
    cluster.network.clear();
    cluster.read(1, 1).expect("the member is the leader");
    assert_eq!(cluster.poll_sent(1, 2), [], "no round has begun");
    assert_eq!(cluster.raft(1).reads(), 1);
}

#[test]
fn thesis_9_6_a_partitioned_member_causes_no_election() {
    let mut cluster = RaftCluster::new(3, 0);
    cluster.elect(1);
    cluster.isolated.insert(NodeId(3));
    cluster.run_for(Duration::from_secs(30));
    assert_eq!(cluster.raft(3).role(), Role::PreCandidate);
    assert_eq!(
        cluster.raft(3).hard_state().term,
        Term(1),
        "pre-votes do not raise the term"
    );
    cluster.isolated.clear();
    cluster.run_for(Duration::from_secs(5));
    assert!(cluster.raft(1).is_leader());
    assert_eq!(cluster.raft(1).hard_state().term, Term(1));
    assert_eq!(cluster.raft(3).leader(), Some(NodeId(1)));
}

#[test]
fn thesis_9_6_pre_votes_of_another_term_do_not_count() {
    let mut cluster = RaftCluster::with_log(3, &[1]);
    cluster.fire_election_timer(1);
    cluster.inject(2, 1, 3, PRE_VOTE_GRANTED);
    cluster.inject(2, 1, 5, PRE_VOTE_GRANTED);
    assert_eq!(cluster.raft(1).role(), Role::PreCandidate);
    cluster.inject(2, 1, 4, PRE_VOTE_GRANTED);
    assert_eq!(cluster.raft(1).role(), Role::Candidate);
}

#[test]
fn thesis_10_2_1_a_leader_sends_while_it_writes_and_counts_itself_only_when_durable() {
    let mut cluster = RaftCluster::elected_with_log(3, &[1]);
    assert_eq!(
        cluster.members[&NodeId(1)].writes_in_flight.len(),
        1,
        "the leader's write is in flight"
    );
    let raft = cluster.raft(1);
    let last = raft.entry(raft.last().index).unwrap().clone();
    assert_eq!(cluster.sent(1, 2), [append(id(1, 1), &[last], 0)]);
    cluster.inject(2, 1, 4, matched(2));
    assert_eq!(cluster.raft(1).committed(), Index(0));
    // Two other disks are a quorum without its own.
    cluster.inject(3, 1, 4, matched(2));
    assert_eq!(cluster.raft(1).committed(), Index(2));
    assert_eq!(cluster.raft(1).persisted_index(), Index(1));
}

fn ready_reads(cluster: &mut RaftCluster) -> Vec<(RequestId, Index)> {
    let mut ready = Vec::new();
    for output in cluster.poll(NodeId(1)) {
        if let RaftOutput::ReadReady { request, index } = output {
            ready.push((request, index));
        }
    }
    ready
}
