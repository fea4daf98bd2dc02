//! Tests TTLs across outages and leader changes, and the remaining times that members report.

use std::mem;
use std::num::NonZeroUsize;

use quorate_core::membership::ClusterFormat;
use quorate_core::raft::{Forwarded, MessageBody};
use quorate_core::store::v3::Request;
use quorate_core::{ClusterTime, Duration, NodeId, V2Index};

use crate::fixtures::{matched, millis, path, seconds, set, set_with_ttl, with_id};
use crate::harness::{Cluster, Completion, Member};

/// The remaining TTL of `/key` that a linearizable read at `member` reports, if the key exists.
fn remaining_ttl(cluster: &mut Cluster, member: NodeId) -> Option<Duration> {
    let now = cluster.read(member).unwrap().header.now;
    let key = cluster.store(member).get(&path("/key"), false).ok()?;
    Some(key.node.lease?.deadline.since(now))
}

fn make_leader(cluster: &mut Cluster, id: NodeId) {
    let leader = cluster.leader();
    cluster.transfer_leadership(leader, id).unwrap();
    cluster.run_for(millis(100));
    assert_eq!(cluster.leader(), id);
}

/// Has `candidate` win the vote of `peer` now, before any election timer fires.
fn force_election(cluster: &mut Cluster, candidate: NodeId, peer: NodeId) {
    let message = cluster
        .replica(peer)
        .raft()
        .message_to(candidate, MessageBody::TimeoutNow);
    cluster.receive(peer, candidate, message);
    assert_eq!(cluster.leader(), candidate);
}

/// Writes `/key` with a TTL, and stops all members five seconds later, before any checkpoint.
/// Returns the members with the former leader first.
fn stop_all_with_ttl(cluster: &mut Cluster, ttl: Duration) -> [NodeId; 3] {
    let members @ [leader, _, _] = cluster.leader_first();
    cluster.write(leader, set_with_ttl("/key", ttl)).unwrap();
    cluster.run_for(seconds(5));
    for id in members {
        cluster.stop(id);
    }
    members
}

#[test]
fn a_ttl_survives_when_members_return_one_after_another() {
    let mut cluster = Cluster::new(3);
    let [_, first, second] = stop_all_with_ttl(&mut cluster, seconds(15));
    cluster.restart(first);
    cluster.run_for(seconds(35));
    cluster.restart(second);
    force_election(&mut cluster, first, second);
    assert!(remaining_ttl(&mut cluster, first) > Some(seconds(8)));
    // `first` was running for most of the outage, so it grants a grace period of the whole TTL.
    cluster.run_for(seconds(15));
    assert!(remaining_ttl(&mut cluster, second).is_some());
    cluster.run_for(seconds(2));
    assert_eq!(remaining_ttl(&mut cluster, second), None);
}

#[test]
fn the_grace_period_after_a_restart_survives_a_leadership_transfer() {
    let mut cluster = Cluster::new(3);
    for id in stop_all_with_ttl(&mut cluster, seconds(7)) {
        cluster.restart(id);
    }
    let [_, follower, _] = cluster.leader_first();
    make_leader(&mut cluster, follower);
    cluster.run_for(seconds(5));
    assert!(remaining_ttl(&mut cluster, follower).is_some());
    cluster.run_for(seconds(2));
    assert_eq!(remaining_ttl(&mut cluster, follower), None);
}

#[test]
fn a_new_ttl_is_reported_in_full_after_a_restarted_member_becomes_leader() {
    for earlier_write in [set("/other"), set_with_ttl("/other", seconds(600))] {
        let mut cluster = Cluster::new(3);
        let members @ [leader, restarted, _] = cluster.leader_first();
        cluster.write(leader, earlier_write).unwrap();
        cluster.run_for(millis(45_700));
        // Each member reports a cluster time that is ahead of the last log entry.
        for id in members {
            assert_eq!(remaining_ttl(&mut cluster, id), None);
        }
        cluster.restart(restarted);
        cluster.run_for(millis(120));
        make_leader(&mut cluster, restarted);
        let ttl = seconds(30);
        cluster.write(restarted, set_with_ttl("/key", ttl)).unwrap();
        for id in members {
            assert_eq!(remaining_ttl(&mut cluster, id), Some(ttl), "at member {id}");
        }
    }
}

#[test]
fn a_follower_with_a_fast_clock_reports_a_new_ttl_in_full() {
    let mut cluster = Cluster::new(3);
    let [leader, follower, _] = cluster.leader_first();
    // A clock that is 0.1% fast gains 3.6 s in an idle hour. The follower serves one read while its
    // clock is that far ahead.
    let member = cluster.member(follower);
    member.advance_clock(millis(3_600));
    member.read_local("/", V2Index::ZERO);

    let ttl = seconds(5);
    cluster.write(leader, set_with_ttl("/key", ttl)).unwrap();
    assert_eq!(remaining_ttl(&mut cluster, follower), Some(ttl));
}

#[test]
fn a_follower_with_a_fast_clock_reports_the_first_v3_lease_in_full() {
    let mut cluster = Cluster::new(3);
    let [leader, follower, _] = cluster.leader_first();
    let member = cluster.member(follower);
    // A store that divides its work into steps grants the lease before it applies the entry.
    member.update_policy(|policy| policy.removal_step = NonZeroUsize::new(100));
    member.advance_clock(millis(3_600));
    member.read_local("/", V2Index::ZERO);

    let grant = cluster.submit(leader, |it| it.call(Request::Grant { id: 1, ttl: 5 }));
    let granted_at = cluster.reply(grant).unwrap().header.now;
    assert_eq!(cluster.read(follower).unwrap().header.now, granted_at);
}

/// Lets `span` pass at a leader whose peers respond, but have stored no entry after `stored`.
fn stall_commits(leader: &mut Member, stored: u64, span: Duration) {
    let end = leader.now + span;
    while leader.now < end {
        leader.advance_clock(millis(100));
        leader.deliver(2, 1, matched(stored));
        leader.deliver(3, 1, matched(stored));
    }
}

/// The follower that forwarded a write may learn of its commit one commit delay after the leader.
#[test]
fn a_forwarded_ttl_allows_for_a_slow_commit_while_cluster_time_is_stopped() {
    let (ttl, commit_delay) = (seconds(3), millis(800));
    // Cluster time stops 1.5 s after the last commit: before this write's append, or after it.
    for stalled in [millis(1600), millis(1200)] {
        let mut leader = Member::leader_of(3);
        leader.propose(set_with_ttl("/other", seconds(600)));
        leader.poll();
        leader.acknowledge_all(2);
        stall_commits(&mut leader, 2, stalled);
        let requests = vec![Forwarded {
            ticket: 1,
            command: with_id("id", set_with_ttl("/key", ttl)).into(),
        }];
        leader.deliver(2, 1, MessageBody::Propose { requests });
        stall_commits(&mut leader, 2, commit_delay);
        leader.acknowledge_all(2);

        let committed = leader.now;
        while leader.store().get(&path("/key"), false).is_ok() {
            assert!(leader.now.since(committed) < 3 * ttl, "the key must expire");
            leader.advance_clock(millis(20));
            leader.poll();
            leader.acknowledge_all(2);
        }
        let lifetime = leader.now.since(committed);
        assert!(lifetime >= ttl + commit_delay, "{lifetime:?}, {stalled:?}");
    }
}

const DAY: Duration = seconds(86_400);

/// A cluster in which `/other` has a TTL of a day, ten seconds into a tick of a minute.
fn in_long_tick() -> Cluster {
    let mut cluster = Cluster::new(3);
    let leader = cluster.leader();
    cluster.write(leader, set_with_ttl("/other", DAY)).unwrap();
    cluster.run_for(seconds(600));
    let last = cluster.store(leader).applied();
    while cluster.store(leader).applied() == last {
        cluster.run_for(seconds(1));
    }
    cluster.run_for(seconds(10));
    cluster
}

fn cluster_time(cluster: &mut Cluster) -> ClusterTime {
    let leader = cluster.leader();
    cluster.read(leader).unwrap().header.now
}

#[test]
fn idle_entries_are_rarer_from_format_6_on_while_no_deadline_is_near() {
    // The entries in ten minutes, in which the lease is renewed after each third of its TTL.
    for (format, ttl, expected) in [
        (ClusterFormat::V5, 86_400, 580..=600),
        (ClusterFormat::V6, 86_400, 9..=10),
        (ClusterFormat::V6, 60, 120..=120),
        (ClusterFormat::V6, 9, 580..=600),
    ] {
        let mut cluster = Cluster::with_format(1, format);
        let leader = cluster.leader();
        cluster.submit(leader, |it| it.call(Request::Grant { id: 1, ttl }));
        let [before, after] = [(); 2].map(|()| {
            for second in 1..=600 {
                cluster.run_for(seconds(1));
                if second % (ttl / 3) == 0 {
                    cluster.submit(leader, |it| it.call(Request::Renew(vec![1])));
                }
            }
            cluster.store(leader).applied().index.0
        });
        let entries = after - before;
        assert!(expected.contains(&entries), "{format}, {ttl}: {entries}");
    }
}

#[test]
fn a_short_ttl_in_a_long_tick_expires_on_time() {
    let mut cluster = in_long_tick();
    // Only a TTL that has begun before its entry is applied could get a grace period.
    cluster.time_per_byte = Duration::from_micros(10);
    let leader = cluster.leader();
    cluster
        .write(leader, set_with_ttl("/key", seconds(2)))
        .unwrap();
    cluster.run_for(millis(1_980));
    assert!(remaining_ttl(&mut cluster, leader).is_some());
    cluster.run_for(millis(200));
    assert_eq!(remaining_ttl(&mut cluster, leader), None);
}

#[test]
fn a_member_without_a_leader_does_not_count_through_a_long_tick() {
    let mut cluster = in_long_tick();
    let [leader, first, second] = cluster.leader_first();
    let shown = cluster.read(first).unwrap().header.now;
    cluster.stop(leader);
    cluster.stop(second);
    cluster.run_for(seconds(30));
    let read = cluster.submit(first, |it| it.read_local("/other", V2Index::ZERO));
    let counted = cluster.reply(read).unwrap().header.now.since(shown);
    assert!(counted < seconds(3), "{counted:?}");
}

#[test]
fn an_outage_consumes_one_and_a_half_long_ticks() {
    let mut cluster = in_long_tick();
    let [leader, first, second] = cluster.leader_first();
    let stamp = cluster.store(leader).clock();
    cluster.stop(first);
    cluster.stop(second);
    cluster.run_for(seconds(40));
    cluster.restart(first);
    force_election(&mut cluster, leader, first);
    let resumed = cluster_time(&mut cluster);
    assert!(resumed.since(stamp) > seconds(49), "no tick was overdue");

    cluster.stop(first);
    cluster.run_for(seconds(300));
    cluster.restart(first);
    force_election(&mut cluster, leader, first);
    assert_eq!(cluster_time(&mut cluster).since(resumed), seconds(90));
}

#[test]
fn a_short_ttl_that_waits_for_stalled_disks_ends_a_long_tick() {
    let mut cluster = in_long_tick();
    let [leader, followers @ ..] = cluster.leader_first::<3>();
    for id in followers {
        cluster.member(id).write_completion = Completion::Manual;
    }
    cluster.submit(leader, |it| it.propose(set_with_ttl("/key", seconds(5))));
    cluster.run_for(seconds(40));
    // This entry records cluster time.
    cluster.submit(leader, |it| it.propose(set("/later")));
    for id in followers {
        let member = cluster.member(id);
        member.write_completion = Completion::Immediate;
        member.complete_write();
    }
    assert_eq!(remaining_ttl(&mut cluster, leader), Some(millis(3_500)));
    // The grace period is the whole TTL and an election timeout.
    cluster.run_for(millis(5_900));
    assert!(remaining_ttl(&mut cluster, leader).is_some());
}

/// The successor has the acknowledged write in its log, but has not learned of the commit.
#[test]
fn a_short_ttl_that_is_not_applied_yet_survives_an_outage_in_a_long_tick() {
    let mut cluster = in_long_tick();
    let [leader, successor, absent] = cluster.leader_first();
    cluster.stop(absent);
    let write = cluster.submit(leader, |it| it.propose(set_with_ttl("/key", seconds(5))));
    cluster.exchange_messages();
    cluster.member(successor).poll();
    for sent in mem::take(&mut cluster.member(successor).outputs.messages) {
        cluster.receive(successor, leader, sent.message);
    }
    cluster.member(leader).poll();
    assert!(cluster.member(leader).outputs.reply(write.id).is_some());
    cluster.stop(leader);
    cluster.run_for(seconds(40));
    assert!(cluster.store(successor).get(&path("/key"), false).is_err());
    cluster.restart(absent);
    force_election(&mut cluster, successor, absent);
    assert!(remaining_ttl(&mut cluster, successor) >= Some(millis(3_500)));
    cluster.run_for(millis(5_900));
    assert!(remaining_ttl(&mut cluster, successor).is_some());
}

#[test]
fn a_member_that_missed_a_short_ttl_and_an_outage_reports_the_time_that_is_left() {
    let mut cluster = in_long_tick();
    let [leader, follower, _] = cluster.leader_first();
    // For the follower, 40 s of its tick pass while cluster time stands still.
    let member = cluster.member(follower);
    member.advance_clock(seconds(40));
    member.read_local("/", V2Index::ZERO);

    cluster
        .write(leader, set_with_ttl("/key", seconds(5)))
        .unwrap();
    assert!(remaining_ttl(&mut cluster, follower) >= Some(millis(3_500)));
}

#[test]
fn frequent_restarts_do_not_freeze_a_long_ttl() {
    let mut cluster = in_long_tick();
    let before = cluster_time(&mut cluster);
    for _ in 0..10 {
        for id in cluster.running() {
            cluster.restart(id);
        }
        cluster.leader();
        cluster.run_for(seconds(30));
    }
    // The first restart loses ten seconds, and each other one up to a tenth of a term.
    let passed = cluster_time(&mut cluster).since(before);
    assert!(passed >= seconds(260), "{passed:?}");
}
