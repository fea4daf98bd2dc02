//! Messages that no correct peer would send. Raft reports each as a fault and ignores it.

use quorate_core::raft::{AppendOutcome, Configuration, MessageBody, Payload, RaftOutput};
use quorate_core::{ClusterTime, Index, LogId, NodeId, PeerFault, Term};

use super::cluster::{RaftCluster, disk_id, entry, message, vote_request};
use crate::fixtures::{append, conflict, id, matched};

#[test]
fn a_message_from_another_cluster_or_disk_is_ignored() {
    let body = || append(id(1, 1), &[entry(2, 9)], 2);
    let mut wrong_bootstrap = message(2, 1, 9, body());
    wrong_bootstrap.bootstrap += 1;
    let mut wrong_sender = message(2, 1, 9, body());
    wrong_sender.from_disk = disk_id(NodeId(3));
    let mut wrong_receiver = message(2, 1, 9, body());
    wrong_receiver.to_disk = disk_id(NodeId(3));
    let cases = [
        (2, wrong_bootstrap, PeerFault::WrongIdentity),
        (2, wrong_sender, PeerFault::WrongIdentity),
        (2, wrong_receiver, PeerFault::WrongIdentity),
        (1, message(1, 1, 9, body()), PeerFault::WrongIdentity),
        (7, message(7, 1, 9, body()), PeerFault::NotAMember),
    ];
    for (from, message, expected) in cases {
        let mut cluster = RaftCluster::with_log(3, &[1]);
        let now = cluster.now;
        let raft = cluster.raft_mut(1);
        raft.receive(now, NodeId(from), message);
        let fault = RaftOutput::Fault {
            peer: NodeId(from),
            fault: expected,
        };
        assert_eq!(raft.poll(now), Some(fault));
        assert_eq!((raft.hard_state().term, raft.last()), (Term(3), id(1, 1)));
    }
}

#[test]
fn a_message_that_contradicts_itself_changes_nothing() {
    let mut early_stamp = entry(3, 3);
    early_stamp.stamp = ClusterTime::ZERO;
    let mut no_voters = entry(2, 3);
    no_voters.payload = Payload::Configuration(Configuration::default().into());
    let impossible_round = MessageBody::AppendReply {
        outcome: AppendOutcome::Repairing { through: Index(1) },
        round: u64::MAX,
    };
    // Each case is the term of a message and its body.
    let cases = [
        // Entries with a gap, a decreasing term, or a term later than the message's.
        (3, append(id(1, 1), &[entry(3, 3)], 0)),
        (3, append(id(1, 1), &[entry(2, 3), entry(3, 2)], 0)),
        (3, append(id(1, 1), &[entry(2, 4)], 0)),
        // A previous entry that cannot exist.
        (3, append(id(1, 4), &[], 0)),
        (3, append(id(0, 1), &[], 0)),
        (3, append(id(1, 0), &[], 0)),
        // A decreasing stamp, and a configuration without voters.
        (3, append(id(1, 1), &[entry(2, 3), early_stamp.clone()], 0)),
        (3, append(id(1, 1), &[no_voters], 0)),
        // Numbers out of range.
        (3, append(id(u64::MAX, 1), &[], 0)),
        (3, append(id(1, 1), &[], u64::MAX)),
        (0, MessageBody::TimeoutNow),
        (u64::MAX, vote_request(id(1, 1))),
        (3, vote_request(id(u64::MAX, 1))),
        (3, matched(u64::MAX)),
        (3, impossible_round),
        // A candidate with an entry of the term that it campaigns for.
        (3, vote_request(id(1, 3))),
        // A hint that is not before the conflict.
        (3, conflict(3, id(3, 1))),
        (3, conflict(0, LogId::ZERO)),
    ];
    for (term, body) in cases {
        let mut cluster = RaftCluster::with_log(2, &[1]);
        cluster.inject(2, 1, term, body.clone());
        assert!(cluster.poll_has_fault(1), "{body}");
        assert_eq!(cluster.log(1), [id(1, 1)]);
        assert_eq!(cluster.raft(1).hard_state().term, Term(2), "{body}");
    }
    // This stamp decreases only in comparison with the receiver's log.
    let mut cluster = RaftCluster::with_log(2, &[1, 1]);
    cluster.inject(2, 1, 3, append(id(2, 1), &[early_stamp], 0));
    assert!(cluster.poll_has_fault(1));
    assert_eq!(cluster.log(1).len(), 2);
}
