//! Tests how a member with a stalled disk treats each class of clients, and their leases.

use quorate_core::replica::{Impairment, ReplyBody};
use quorate_core::store::v3::{Reply, Request};
use quorate_core::{Failover, NodeId, RequestError, WatchId};

use crate::fixtures::{millis, seconds, set};
use crate::harness::{Cluster, Completion, PendingRequest};

const LEASE: Reply = Reply::Lease { id: 1, ttl: 2 };

/// Returns a cluster with a lease of two seconds, its leader and a follower.
fn start() -> (Cluster, NodeId, NodeId) {
    let mut cluster = Cluster::new(3);
    let members @ [leader, follower, _] = cluster.leader_first();
    for id in members {
        cluster.update_policy(id, |it| it.steps_aside = true);
    }
    let grant = cluster.submit(leader, |it| it.call(Request::Grant { id: 1, ttl: 2 }));
    assert_eq!(lease_reply(&mut cluster, grant), Ok(LEASE));
    (cluster, leader, follower)
}

fn stall(cluster: &mut Cluster, member: NodeId) {
    cluster.member(member).write_completion = Completion::Manual;
    let leader = cluster.leader();
    cluster.write(leader, set("/stalled")).unwrap();
}

fn recover(cluster: &mut Cluster, member: NodeId) {
    cluster.member(member).write_completion = Completion::Immediate;
    cluster.member(member).complete_write();
}

fn keep_alive(cluster: &mut Cluster, member: NodeId, failover: Failover) -> PendingRequest {
    cluster.member(member).failover = failover;
    cluster.submit(member, |it| it.call(Request::KeepAlive(1)))
}

fn lease_reply(cluster: &mut Cluster, request: PendingRequest) -> Result<Reply, RequestError> {
    let ReplyBody::V3(outcome) = cluster.reply(request)?.body else {
        panic!("expected a v3 outcome");
    };
    let (result, _view) = outcome.evaluate(|_| panic!("leases need no history"));
    Ok(result.unwrap())
}

#[test]
fn each_class_of_clients_is_served_until_its_time_has_come() {
    let (mut cluster, _, follower) = start();
    let classes = || (1..).map(WatchId).zip(Failover::ALL.iter().copied());
    for (watch, failover) in classes() {
        cluster.member(follower).failover = failover;
        cluster.member(follower).watch(watch, "/", None, 100);
    }
    stall(&mut cluster, follower);
    // After `wait` more seconds, the first `sent_away` classes are refused.
    for (wait, sent_away) in [(1, 0), (2, 1), (4, 2), (57, 3)] {
        cluster.run_for(seconds(wait));
        let ended = &cluster.member(follower).outputs.ended_watches;
        let ended: Vec<_> = ended.iter().map(|it| it.watch.0).collect();
        assert_eq!(ended, Vec::from_iter(1..=sent_away));
        for (watch, failover) in classes() {
            cluster.member(follower).failover = failover;
            let expected = (watch.0 <= sent_away).then_some(RequestError::Busy);
            assert_eq!(cluster.write(follower, set("/k")).err(), expected);
            assert_eq!(cluster.read(follower).err(), expected);
        }
    }
    recover(&mut cluster, follower);
    cluster.run_for(seconds(2));
    cluster.member(follower).failover = Failover::Immediate;
    cluster.write(follower, set("/k")).unwrap();
}

#[test]
fn a_stalled_follower_responds_to_the_keepalives_of_all_clients() {
    let (mut cluster, _, follower) = start();
    stall(&mut cluster, follower);
    for &failover in Failover::ALL.iter().cycle().take(12) {
        let request = keep_alive(&mut cluster, follower, failover);
        assert_eq!(lease_reply(&mut cluster, request), Ok(LEASE));
        cluster.run_for(seconds(1));
    }
    let impairment = cluster.replica(follower).impairment();
    assert_eq!(impairment, Some(Impairment::Lagging));
}

#[test]
fn a_stalled_leader_hands_over_as_soon_if_it_has_just_taken_over() {
    let (mut cluster, ..) = start();
    for _ in 0..3 {
        let stalled = cluster.leader();
        stall(&mut cluster, stalled);
        cluster.run_for(millis(1400));
        assert_ne!(cluster.leader(), stalled);
        recover(&mut cluster, stalled);
        cluster.run_for(seconds(2));
    }
}

#[test]
fn a_stalled_leader_keeps_renewing_a_lease_through_its_successor() {
    let (mut cluster, stalled, other) = start();
    stall(&mut cluster, stalled);
    cluster.run_for(millis(1400));
    assert_ne!(cluster.leader(), stalled);
    let moving = keep_alive(&mut cluster, stalled, Failover::Immediate);
    let waiting = keep_alive(&mut cluster, stalled, Failover::LastResort);
    assert_eq!(lease_reply(&mut cluster, moving), Err(RequestError::Busy));
    cluster.run_for(seconds(10));
    recover(&mut cluster, stalled);
    assert_eq!(lease_reply(&mut cluster, waiting), Ok(LEASE));
    cluster.run_for(seconds(1));
    assert_eq!(cluster.store(other).v3_lease_count(), 1);
    cluster.run_for(seconds(5));
    assert_eq!(cluster.store(other).v3_lease_count(), 0, "renewals end");
}
