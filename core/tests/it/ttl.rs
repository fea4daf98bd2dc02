//! TTLs across outages and leader changes, and the remaining times that members report.

use quorate_core::raft::{Message, MessageBody};
use quorate_core::replica::Input;
use quorate_core::store::{Consistency, Path, Query};
use quorate_core::{Duration, NodeId};

use crate::peers::set;
use crate::replica_set::ReplicaSet;

const fn seconds(count: u64) -> Duration {
    Duration::from_secs(count)
}

fn input(cluster: &mut ReplicaSet, at: NodeId, input: Input) {
    let now = cluster.now;
    cluster.replica(at).handle_input(now, input);
}

/// The remaining TTL of `/key` that a linearizable read at `at` shows.
fn remaining(cluster: &mut ReplicaSet, at: NodeId) -> Option<Duration> {
    let request = cluster.next_request();
    let query = Query {
        path: Path::root(),
        recursive: false,
        consistency: Consistency::Linearizable,
    };
    input(cluster, at, Input::Read { request, query });
    cluster.reply(request).unwrap();
    let path = Path::root().child(b"key");
    let key = cluster.replica(at).store().get(&path, false).ok()?;
    Some(key.node.lease?.deadline.since(cluster.reported))
}

fn elect(cluster: &mut ReplicaSet, to: NodeId) {
    let (leader, request) = (cluster.leader(), cluster.next_request());
    input(cluster, leader, Input::TransferLeadership { request, to });
    cluster.run(Duration::from_millis(100));
    assert_eq!(cluster.leader(), to);
}

/// Has `id` campaign now, before any election timer fires.
fn campaign(cluster: &mut ReplicaSet, id: NodeId, peer: NodeId) {
    let message: Message = cluster
        .replica(peer)
        .raft()
        .message_to(id, MessageBody::TimeoutNow);
    let message = message.into();
    input(
        cluster,
        id,
        Input::Receive {
            from: peer,
            message,
        },
    );
    assert_eq!(cluster.leader(), id);
}

/// Grants a TTL that no checkpoint holds, and stops all members.
fn stopped_with_ttl(ttl: Duration) -> (ReplicaSet, [NodeId; 3]) {
    let mut cluster = ReplicaSet::new(3);
    let ids = cluster.roles();
    cluster.write(ids[0], set("/key", Some(ttl))).unwrap();
    cluster.run(seconds(5));
    for id in ids {
        cluster.stop(id);
    }
    (cluster, ids)
}

#[test]
fn a_ttl_survives_when_members_return_one_after_another() {
    let (mut cluster, [_, first, second]) = stopped_with_ttl(seconds(15));
    cluster.restart(first);
    (0..7).for_each(|_| cluster.run(seconds(5)));
    cluster.restart(second);
    campaign(&mut cluster, first, second);
    assert!(remaining(&mut cluster, first) > Some(seconds(8)));
    // The first member saw most of the outage, so the grace period is the whole TTL.
    cluster.run(seconds(15));
    assert!(remaining(&mut cluster, second).is_some());
    cluster.run(seconds(2));
    assert_eq!(remaining(&mut cluster, second), None);
}

#[test]
fn the_grace_period_after_a_restart_survives_a_leadership_transfer() {
    let (mut cluster, ids) = stopped_with_ttl(seconds(7));
    for id in ids {
        cluster.restart(id);
    }
    let [_, follower, _] = cluster.roles();
    elect(&mut cluster, follower);
    cluster.run(seconds(5));
    assert!(remaining(&mut cluster, follower).is_some());
    cluster.run(seconds(2));
    assert_eq!(remaining(&mut cluster, follower), None);
}

#[test]
fn a_new_ttl_is_shown_in_full_after_a_restarted_member_becomes_leader() {
    for other_ttl in [None, Some(seconds(600))] {
        let mut cluster = ReplicaSet::new(3);
        let ids @ [leader, restarted, _] = cluster.roles();
        cluster.write(leader, set("/other", other_ttl)).unwrap();
        (0..5).for_each(|_| cluster.run(Duration::from_millis(9_140)));
        for id in ids {
            assert_eq!(remaining(&mut cluster, id), None);
        }
        cluster.restart(restarted);
        cluster.run(Duration::from_millis(120));
        elect(&mut cluster, restarted);
        let ttl = Some(seconds(30));
        cluster.write(restarted, set("/key", ttl)).unwrap();
        for id in ids {
            assert_eq!(remaining(&mut cluster, id), ttl, "at {id}");
        }
    }
}

#[test]
fn a_follower_with_a_fast_clock_shows_a_new_ttl_in_full() {
    let mut cluster = ReplicaSet::new(3);
    let [leader, follower, _] = cluster.roles();
    // The gain of an idle hour, on a clock that is 0.1% fast.
    let (now, request) = (cluster.now, cluster.next_request());
    let query = Query {
        path: Path::root(),
        recursive: false,
        consistency: Consistency::Local {
            at_least: Default::default(),
        },
    };
    cluster.now = now + Duration::from_millis(3_600);
    input(&mut cluster, follower, Input::Read { request, query });
    cluster.now = now;
    let ttl = Some(seconds(5));
    cluster.write(leader, set("/key", ttl)).unwrap();
    assert_eq!(remaining(&mut cluster, follower), ttl);
}
