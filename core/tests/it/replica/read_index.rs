//! Linearizable reads at a follower: it requests a read index from the leader, and serves the read
//! once it has applied that index (thesis §6.4).

use quorate_core::Index;
use quorate_core::raft::MessageBody;
use quorate_core::store::Consistency;

use crate::fixtures::{append, id, matched, matched_in_round};
use crate::harness::{Member, entry};

const NONCE: u64 = 77;

/// A read index request whose sender counts toward the quorum that confirms the leader.
const REQUEST: MessageBody = MessageBody::ReadIndex {
    nonce: NONCE,
    counts: true,
};

pub(super) fn sent_nonces(member: &Member) -> Vec<u64> {
    let mut nonces = Vec::new();
    for body in member.outputs.message_bodies() {
        if let MessageBody::ReadIndex { nonce, .. } = body {
            nonces.push(*nonce);
        }
    }
    nonces
}

/// The read index in the leader's first reply, if it has sent one.
fn granted_index(leader: &Member) -> Option<Index> {
    leader.outputs.message_bodies().find_map(|body| {
        let MessageBody::ReadIndexReply { nonce, index } = *body else {
            return None;
        };
        assert_eq!(nonce, NONCE, "the reply repeats the request's nonce");
        Some(index)
    })
}

const fn reply(nonce: u64, index: u64) -> MessageBody {
    MessageBody::ReadIndexReply {
        nonce,
        index: Index(index),
    }
}

#[test]
fn a_follower_serves_a_read_once_it_has_applied_the_read_index() {
    let mut member = Member::first_of(3).into_follower(1);
    let first_read = member.read("/", Consistency::Linearizable);
    member.poll();
    let nonce = sent_nonces(&member)[0];
    member.read("/", Consistency::Linearizable);
    member.poll();
    assert_eq!(
        sent_nonces(&member),
        [nonce],
        "only one request is in flight"
    );

    member.receive(3, 1, reply(nonce, 2));
    member.deliver(2, 1, reply(nonce ^ 1, 2));
    assert_eq!(
        sent_nonces(&member),
        [nonce],
        "a reply needs the leader as sender, and the nonce"
    );

    member.deliver(2, 1, reply(nonce, 2));
    assert_eq!(member.outputs.results(), [], "entry 2 has not been applied");
    member.deliver(2, 1, append(id(1, 1), &[entry(2, 1)], 2));
    member.assert_results(&[(first_read, Ok(()))]);
    let nonces = sent_nonces(&member);
    assert_eq!(
        nonces.len(),
        2,
        "the second read needs a request of its own"
    );
    assert_ne!(nonces[1], nonce);
}

#[test]
fn a_deposed_leader_sends_its_pending_read_to_the_next_leader() {
    let mut member = Member::leader_of(3);
    let read = member.read("/", Consistency::Linearizable);
    member.poll();
    member.deliver(3, 2, append(id(1, 1), &[entry(2, 2)], 2));
    let nonce = sent_nonces(&member)
        .pop()
        .expect("the member requests a read index");
    member.deliver(3, 2, reply(nonce, 2));
    member.assert_results(&[(read, Ok(()))]);
}

/// The requester and the leader are a quorum in a cluster of three, but not in one of four.
#[test]
fn a_read_request_confirms_the_leader_if_the_two_form_a_quorum() {
    let mut leader = Member::leader_of(3);
    leader.deliver(3, 1, REQUEST);
    assert_eq!(granted_index(&leader), Some(Index(1)));

    let mut leader = Member::leader_of(4);
    leader.deliver(4, 1, REQUEST);
    assert_eq!(granted_index(&leader), None);
    for peer in [2, 3] {
        leader.deliver(peer, 1, matched_in_round(1, 1));
    }
    assert_eq!(granted_index(&leader), Some(Index(1)));
}

/// Until it commits in its own term, a leader may not know all that its predecessors committed.
#[test]
fn a_read_request_waits_for_a_commit_in_the_leaders_term() {
    let mut leader = Member::first_of(3);
    leader.win_election(&[2], 1);
    leader.deliver(3, 1, REQUEST);
    assert_eq!(granted_index(&leader), None);
    leader.deliver(2, 1, matched(1));
    assert_eq!(
        granted_index(&leader),
        None,
        "a request from before the commit needs a read round"
    );
    leader.deliver(3, 1, REQUEST);
    assert_eq!(granted_index(&leader), Some(Index(1)));
}

#[test]
fn a_request_from_a_peer_that_does_not_count_toward_a_quorum_needs_a_read_round() {
    let mut leader = Member::leader_of(3);
    leader.deliver(
        3,
        1,
        MessageBody::ReadIndex {
            nonce: NONCE,
            counts: false,
        },
    );
    assert_eq!(granted_index(&leader), None);
    leader.deliver(2, 1, matched_in_round(1, 1));
    assert_eq!(granted_index(&leader), Some(Index(1)));
}
