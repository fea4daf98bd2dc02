//! Tests cluster time, and the age (staleness) of a member's state.

use quorate_core::{ClusterTime, Duration, NodeId};

use super::cluster::{RaftCluster, entry};
use crate::fixtures::{append, id};

#[test]
fn cluster_time_is_estimated_from_the_last_entry_in_the_log() {
    let hour = Duration::from_secs(3600);
    let mut cluster = RaftCluster::following_n2(3, &[1]);
    let mut late_entry = entry(2, 3);
    late_entry.stamp = ClusterTime(150_000_000_000);
    cluster.inject(2, 1, 3, append(id(1, 1), &[late_entry], 0));
    assert_eq!(
        cluster.raft(1).cluster_time(cluster.now),
        ClusterTime(150_000_000_000)
    );
    cluster.settle();
    cluster.advance_clock(hour);
    // Truncating that entry also discards its stamp and the hour counted from it.
    cluster.inject(3, 1, 4, append(id(1, 1), &[entry(2, 4)], 0));
    assert_eq!(cluster.raft(1).cluster_time(cluster.now), ClusterTime(2));
    cluster.advance_clock(hour);
    let hour_nanos = u64::try_from(hour.as_nanos()).unwrap();
    let estimate = cluster.raft(1).cluster_time(cluster.now).0;
    assert!(
        estimate < 2 + hour_nanos && estimate > hour_nanos - hour_nanos / 1000,
        "the estimate runs at most 0.1% slower than the clock"
    );
    // After a restart the downtime is unknown, so it does not count.
    cluster.settle();
    cluster.crash(NodeId(1));
    cluster.restart(NodeId(1));
    assert_eq!(cluster.raft(1).cluster_time(cluster.now), ClusterTime(2));
}

#[test]
fn a_leader_stamps_entries_with_cluster_time() {
    let mut cluster = RaftCluster::new(1, 0);
    cluster.settle();
    let mut last = ClusterTime::ZERO;
    for second in 1..=5 {
        cluster.advance_clock(Duration::from_secs(1));
        let id = cluster.propose(1).expect("the member is the leader");
        let stamp = cluster.raft(1).entry(id.index).unwrap().stamp;
        assert!(stamp > last && stamp.0 <= second * 1_000_000_000);
        assert_eq!(stamp, cluster.raft(1).cluster_time(cluster.now));
        last = stamp;
    }
}

/// A member's age counts from its last contact with the leader or, for a leader, with a quorum.
#[test]
fn a_member_knows_the_age_of_its_state() {
    let mut cluster = RaftCluster::new(3, 0);
    assert_eq!(cluster.raft(2).age(cluster.now), None);
    cluster.elect(1);
    for node in 1..=3 {
        assert_eq!(cluster.raft(node).age(cluster.now), Some(Duration::ZERO));
    }
    let span = Duration::from_millis(70);
    cluster.advance_clock(span);
    for node in 1..=3 {
        assert_eq!(cluster.raft(node).age(cluster.now), Some(span), "n{node}");
    }
    // The leader and one follower are a quorum.
    cluster.isolated.insert(NodeId(3));
    cluster.run_for(Duration::from_secs(30));
    let heartbeat_interval = cluster.config.heartbeat_interval;
    for node in 1..=2 {
        assert!(
            cluster.raft(node).age(cluster.now) <= Some(heartbeat_interval),
            "n{node}"
        );
    }
    let since_isolation = Some(span + Duration::from_secs(30));
    assert_eq!(cluster.raft(3).age(cluster.now), since_isolation);
    // Stepping down does not reset a leader's age.
    cluster.isolated.insert(NodeId(2));
    cluster.run_for(Duration::from_secs(30));
    assert!(!cluster.raft(1).is_leader());
    let age = cluster
        .raft(1)
        .age(cluster.now)
        .expect("the member has had contact with a leader");
    assert!(age <= Duration::from_secs(30) + heartbeat_interval && age >= Duration::from_secs(29));
}
