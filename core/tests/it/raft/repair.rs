//! Tests repair: a member whose log was corrupted must not vote or count toward a quorum until the
//! leader has restored the log to its former length.

use quorate_core::raft::{AppendOutcome, Entry, MessageBody, Role};
use quorate_core::{Config, Index, NodeId};
use quorate_core_testing::Log;

use super::cluster::{RaftCluster, disk_with_log, entry, vote_request};
use crate::fixtures::{append, conflict, id, matched, matched_in_round};

/// n1 of three, in term 3. Its log had three entries, of which only the first is left.
fn corrupt_member(config: Config) -> RaftCluster {
    let disk = Log {
        repair_target: Some(Index(3)),
        ..disk_with_log(3, &[1])
    };
    let mut cluster = RaftCluster::with_config(config, 3, 0);
    cluster.members.clear();
    cluster.insert(NodeId(1), disk);
    cluster
}

/// The reply of a member under repair, which has stored the log up to index `through`.
const fn repairing(through: u64) -> MessageBody {
    let outcome = AppendOutcome::Repairing {
        through: Index(through),
    };
    MessageBody::AppendReply { outcome, round: 0 }
}

fn append_in_round_1(entries: &[Entry]) -> MessageBody {
    MessageBody::Append {
        previous: id(1, 1),
        entries: entries.into(),
        committed: Index::ZERO,
        round: 1,
    }
}

#[test]
fn a_corrupt_member_neither_votes_nor_counts() {
    let mut cluster = corrupt_member(Config::default());
    cluster.fire_election_timer(1);
    assert_eq!(
        cluster.raft(1).role(),
        Role::Follower,
        "a member under repair does not campaign"
    );
    cluster.inject(2, 1, 4, MessageBody::PreVote { last: id(9, 3) });
    cluster.inject(2, 1, 4, vote_request(id(9, 3)));
    cluster.settle();
    assert_eq!(cluster.disk(1).hard_state.vote, None);

    cluster.inject(2, 1, 4, append_in_round_1(&[entry(2, 4)]));
    assert_eq!(
        cluster.poll_sent(1, 2),
        [repairing(1)],
        "a member under repair acknowledges no read round"
    );
    cluster.network.clear();
    cluster.persist(NodeId(1));
    assert_eq!(cluster.poll_sent(1, 2), [repairing(2)]);
    cluster.network.clear();
    cluster.inject(2, 1, 4, append(id(2, 4), &[entry(3, 4)], 0));
    cluster.poll_all();
    assert_eq!(
        cluster.raft(1).repairing(),
        Some(Index(3)),
        "the repair ends only when the last entry is durable"
    );
    cluster.persist(NodeId(1));
    assert_eq!(cluster.poll_sent(1, 2), [matched_in_round(3, 1)]);
}

#[test]
fn a_read_round_received_during_repair_needs_no_later_sync() {
    let config = Config {
        batch_entries_max: 1,
        ..Config::default()
    };
    let mut cluster = corrupt_member(config);
    // The previous leader's entries complete the repair, so the new leader is not told of it.
    cluster.inject(2, 1, 4, append(id(1, 1), &[entry(2, 4), entry(3, 4)], 0));
    cluster.inject(3, 1, 5, append_in_round_1(&[]));
    cluster.settle();
    assert_eq!(cluster.raft(1).repairing(), None);

    cluster.network.clear();
    cluster.inject(3, 1, 5, append_in_round_1(&[entry(2, 5)]));
    assert_eq!(cluster.poll_sent(1, 3), [matched_in_round(1, 1)]);
}

#[test]
fn a_leader_does_not_count_a_member_under_repair() {
    let mut cluster = RaftCluster::elected_with_log(3, &[1]);
    cluster.persist(NodeId(1));
    cluster.inject(2, 1, 4, repairing(2));
    assert_eq!(cluster.raft(1).committed(), Index(0));
    cluster.inject(2, 1, 4, matched(2));
    assert_eq!(cluster.raft(1).committed(), Index(2));
}

#[test]
fn a_leader_does_not_count_an_acknowledged_entry_that_the_member_has_lost() {
    let mut cluster = RaftCluster::elected_with_log(3, &[1]);
    cluster.inject(2, 1, 4, matched(2));
    cluster.inject(2, 1, 4, conflict(2, id(1, 1)));
    cluster.persist(NodeId(1));
    assert_eq!(cluster.raft(1).committed(), Index(0));
}
