//! Tests members whose checkpoint hangs, so that they throttle writes until it ends.

use quorate_core::replica::{Impairment, Input};
use quorate_core::store::v3::Request;
use quorate_core::{NodeId, RequestError};

use crate::fixtures::{millis, path, seconds, set, set_sized, set_with_ttl};
use crate::harness::{Cluster, Completion};

/// The bytes of changes that start a checkpoint, and the backlog at which writes are throttled.
const LIMIT: usize = 4_000;

fn start(size: u64) -> Cluster {
    Cluster::with_checkpoint_bytes(size, LIMIT)
}

/// Throttles the first `count` members, of which the leader is the first. Returns that leader.
fn throttle(cluster: &mut Cluster, count: usize) -> NodeId {
    let (leader, mut members) = (cluster.leader(), cluster.running());
    members.sort_by_key(|&id| id != leader);
    for &id in &members[..count] {
        cluster.member(id).checkpoint_completion = Completion::Manual;
        cluster.update_policy(id, |it| {
            it.steps_aside = true;
            it.checkpoint_backlog_max = Some(LIMIT);
        });
    }
    cluster.write(leader, set_sized("/big", 2 * LIMIT)).unwrap();
    leader
}

fn recover(cluster: &mut Cluster, member: NodeId) {
    cluster.member(member).checkpoint_completion = Completion::Immediate;
    cluster.member(member).complete_checkpoint();
}

#[test]
fn a_throttled_leader_hands_over_and_steps_aside_until_its_checkpoint_ends() {
    let mut cluster = start(3);
    let throttled = throttle(&mut cluster, 1);
    let waiting = cluster.submit(throttled, |it| it.propose(set("/waiting")));
    cluster.run_for(millis(1300));
    let leader = cluster.leader();
    assert_ne!(leader, throttled);
    assert!(cluster.store(leader).get(&path("/waiting"), false).is_ok());
    let impairment = cluster.replica(throttled).impairment();
    assert_eq!(impairment, Some(Impairment::Lagging));
    assert_eq!(cluster.write(throttled, set("/k")), Err(RequestError::Busy));
    recover(&mut cluster, throttled);
    assert_eq!(cluster.result(waiting), Ok(()));
    cluster.run_for(seconds(2));
    assert_eq!(cluster.write(throttled, set("/k")), Ok(()));
}

#[test]
fn a_throttled_successor_waits_ten_election_timeouts_before_it_hands_over_too() {
    let mut cluster = start(3);
    let first = throttle(&mut cluster, 1);
    cluster.run_for(millis(1300));
    recover(&mut cluster, first);
    cluster.run_for(seconds(2));
    let second = throttle(&mut cluster, 1);
    assert_ne!(second, first);
    cluster.run_for(seconds(9));
    assert_eq!(cluster.leader(), second);
    cluster.run_for(seconds(2));
    assert_ne!(cluster.leader(), second);
}

/// Clients cannot renew their TTLs at a throttled leader.
#[test]
fn ttls_do_not_run_down_while_a_throttled_successor_waits_to_hand_over() {
    let mut cluster = start(3);
    let first = throttle(&mut cluster, 1);
    cluster.run_for(millis(1300));
    recover(&mut cluster, first);
    cluster.run_for(seconds(2));
    let second = cluster.leader();
    cluster
        .write(second, set_with_ttl("/held", seconds(7)))
        .unwrap();
    throttle(&mut cluster, 1);
    cluster.run_for(seconds(13));
    let third = cluster.leader();
    assert_ne!(third, second);
    assert!(cluster.store(third).get(&path("/held"), false).is_ok());
}

#[test]
fn new_data_waits_while_a_checkpoint_waits_for_disk_space() {
    let mut cluster = start(1);
    let leader = cluster.leader();
    cluster.member(leader).checkpoint_completion = Completion::Manual;
    cluster.write(leader, set_sized("/big", 2 * LIMIT)).unwrap();
    cluster.input(leader, Input::CheckpointAwaitsSpace);
    cluster.run_for(millis(10));
    let waiting = cluster.submit(leader, |it| it.propose(set("/waiting")));
    cluster.run_for(millis(500));
    assert!(cluster.store(leader).get(&path("/waiting"), false).is_err());
    recover(&mut cluster, leader);
    assert_eq!(cluster.result(waiting), Ok(()));
}

#[test]
fn a_throttled_leader_hands_over_only_to_a_majority_that_is_not_throttled() {
    // The cluster size, the number of throttled members, and the expected leader changes.
    for (size, throttled, terms) in [(1, 1, 0), (2, 1, 0), (3, 2, 0), (3, 3, 0), (5, 2, 1)] {
        let mut cluster = start(size);
        let leader = throttle(&mut cluster, throttled);
        let term = |cluster: &Cluster| cluster.replica(leader).raft().hard_state().term.0;
        let before = term(&cluster);
        cluster.run_for(seconds(20));
        assert_eq!(term(&cluster) - before, terms, "{throttled} of {size}");
    }
}

#[test]
fn a_throttled_leader_stays_if_its_followers_recover_only_a_little_sooner() {
    let mut cluster = start(3);
    let [leader, first, second] = cluster.leader_first();
    throttle(&mut cluster, 3);
    cluster.run_for(seconds(3));
    recover(&mut cluster, first);
    recover(&mut cluster, second);
    cluster.run_for(millis(800));
    recover(&mut cluster, leader);
    cluster.run_for(seconds(3));
    assert_eq!(cluster.leader(), leader);
}

#[test]
fn a_lease_expires_under_a_throttle_only_while_keepalives_are_accepted() {
    for (margin, leases) in [(None, 0), (Some(0), 1)] {
        let mut cluster = start(1);
        let leader = cluster.leader();
        let grant = cluster.submit(leader, |it| it.call(Request::Grant { id: 1, ttl: 5 }));
        cluster.result(grant).unwrap();
        throttle(&mut cluster, 1);
        cluster.update_policy(leader, |it| it.apply_backlog_max = margin);
        cluster.run_for(seconds(1));
        let keepalive = cluster.submit(leader, |it| it.call(Request::Renew(vec![1])));
        let refusal = margin.map(|_| RequestError::Busy);
        assert_eq!(cluster.result(keepalive).err(), refusal);
        cluster.run_for(seconds(30));
        recover(&mut cluster, leader);
        cluster.run_for(seconds(4));
        assert_eq!(cluster.store(leader).v3_lease_count(), leases);
        cluster.run_for(seconds(4));
        assert_eq!(cluster.store(leader).v3_lease_count(), 0);
    }
}

#[test]
fn a_key_does_not_expire_while_the_write_that_renews_it_is_throttled() {
    let mut cluster = start(1);
    let (leader, renewal) = (cluster.leader(), set_with_ttl("/held", seconds(5)));
    cluster.write(leader, renewal.clone()).unwrap();
    throttle(&mut cluster, 1);
    let waiting = cluster.submit(leader, |it| it.propose(renewal));
    cluster.run_for(seconds(30));
    let exists = |cluster: &Cluster| cluster.store(leader).get(&path("/held"), false).is_ok();
    assert!(exists(&cluster));
    recover(&mut cluster, leader);
    assert_eq!(cluster.result(waiting), Ok(()));
    cluster.run_for(seconds(12));
    assert!(!exists(&cluster), "expiry resumes");
}
