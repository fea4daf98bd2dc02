//! A follower commits the entries that both it and the leader have synced.
//!
//! These tests count *message delays*: the messages that travel one after the other before a
//! request gets its reply. Two of them are a round trip. Syncs take no time.
//!
//! The leader *announces* how far it has synced its log with a `Synced` message.

use quorate_core::membership::{ClusterFormat, MembershipMessage};
use quorate_core::raft::MessageBody;
use quorate_core::replica::Input;
use quorate_core::store::Consistency;
use quorate_core::{Duration, NodeId};

use crate::fixtures::{add_learner, millis, set};
use crate::harness::{Cluster, Completion, PendingRequest};

const FAR: Duration = millis(30);

fn report_round_trip(cluster: &mut Cluster, time: Duration) {
    for id in cluster.running() {
        for peer in cluster.running() {
            cluster.input(id, Input::RoundTrip { peer, time });
        }
    }
    cluster.run_for(millis(200));
}

fn distant_cluster() -> (Cluster, [NodeId; 3]) {
    let mut cluster = Cluster::new(3);
    report_round_trip(&mut cluster, FAR);
    let members = cluster.leader_first();
    (cluster, members)
}

fn write(cluster: &mut Cluster, member: NodeId) -> PendingRequest {
    cluster.submit(member, |member| member.propose(set("/key")))
}

fn read(cluster: &mut Cluster, member: NodeId) -> PendingRequest {
    cluster.submit(member, |it| it.read("/key", Consistency::Linearizable))
}

/// The message delays until `request` succeeds, or `None` if it gets no reply.
fn delays(cluster: &mut Cluster, request: PendingRequest) -> Option<usize> {
    for delays in 0..10 {
        let member = cluster.member(request.member);
        member.poll();
        if let Some(reply) = member.outputs.reply(request.id) {
            reply.unwrap();
            return Some(delays);
        }
        cluster.exchange_messages();
    }
    None
}

fn has_announced(cluster: &Cluster) -> bool {
    cluster.sent.iter().any(|sent| {
        matches!(
            sent.message.body,
            MessageBody::Membership(MembershipMessage::Synced { .. })
        )
    })
}

#[test]
fn a_write_at_a_follower_takes_one_round_trip_among_three_distant_voters() {
    let near = Duration::from_micros(100);
    // `expected` is the number of message delays.
    for (voters, has_learner, format, round_trip, expected) in [
        (3, false, ClusterFormat::V5, FAR, 2),
        (3, false, ClusterFormat::V5, near, 4),
        (3, false, ClusterFormat::V4, FAR, 4),
        (3, true, ClusterFormat::V5, FAR, 4),
        (2, false, ClusterFormat::V5, FAR, 4),
        (4, false, ClusterFormat::V5, FAR, 4),
        (5, false, ClusterFormat::V5, FAR, 4),
    ] {
        let case = (voters, has_learner, format, round_trip);
        let mut cluster = Cluster::with_format(voters, format);
        let leader = cluster.leader();
        let follower = cluster.running().into_iter().find(|&id| id != leader);
        if has_learner {
            cluster.join(add_learner(9));
        }
        report_round_trip(&mut cluster, round_trip);
        cluster.sent.clear();
        let request = write(&mut cluster, follower.unwrap());
        assert_eq!(delays(&mut cluster, request), Some(expected), "{case:?}");
        assert_eq!(has_announced(&cluster), expected == 2, "{case:?}");
    }
}

#[test]
fn a_read_right_after_a_followers_commit_takes_one_round_trip_anywhere() {
    for reader in 0..3 {
        let (mut cluster, members @ [leader, follower, _]) = distant_cluster();
        let request = write(&mut cluster, follower);
        assert_eq!(delays(&mut cluster, request), Some(2));
        let committed = |id| cluster.replica(id).raft().committed();
        assert!(committed(leader) < committed(follower));
        let request = read(&mut cluster, members[reader]);
        assert_eq!(delays(&mut cluster, request), Some(2), "member {reader}");
    }
}

#[test]
fn a_read_waits_for_a_write_that_only_a_follower_knows_to_be_committed() {
    let (mut cluster, [leader, follower, other]) = distant_cluster();
    cluster.member(other).write_completion = Completion::Manual;
    let request = write(&mut cluster, follower);
    assert_eq!(delays(&mut cluster, request), Some(2));
    // The only acknowledgement is lost, and repeated after the next heartbeat.
    cluster.member(follower).outputs.messages.clear();
    let reads = [leader, other].map(|id| read(&mut cluster, id));
    assert_eq!(reads.map(|it| delays(&mut cluster, it)), [None, None]);
    assert_eq!(reads.map(|it| cluster.result(it)), [Ok(()), Ok(())]);
}

#[test]
fn a_follower_needs_its_own_sync_and_the_leaders() {
    // The member with the slow disk is the leader (0) or the follower (1).
    for slow in 0..2 {
        let (mut cluster, members @ [_, follower, other]) = distant_cluster();
        cluster.stop(other);
        cluster.member(members[slow]).write_completion = Completion::Manual;
        let request = write(&mut cluster, follower);
        assert_eq!(delays(&mut cluster, request), None);
        cluster.member(members[slow]).complete_write();
        // The follower learns of the leader's sync after one message delay.
        assert_eq!(delays(&mut cluster, request), Some(1 - slow));
    }
}

#[test]
fn a_read_gets_a_new_index_if_the_announced_entries_are_lost() {
    let (mut cluster, [leader, reader, _]) = distant_cluster();
    cluster.write(leader, set("/key")).unwrap();
    cluster.run_for(millis(200));
    // Only the leader syncs these writes, which reach beyond the next leader's first entry.
    for _ in 0..3 {
        write(&mut cluster, leader);
    }
    cluster.member(leader).poll();
    cluster.member(leader).outputs.messages.clear();
    let request = read(&mut cluster, reader);
    cluster.exchange_messages();
    cluster.exchange_messages();
    cluster.stop(leader);
    cluster.member(reader).poll();
    assert!(cluster.member(reader).outputs.reply(request.id).is_none());
    assert_eq!(cluster.result(request), Ok(()));
}
