//! Tests that a cluster stays available with slow links, full disks, slow checkpoints and lagging
//! members. A member is *full* if its disk is.

use quorate_core::membership::MembershipChange;
use quorate_core::replica::Input;
use quorate_core::store::Command;
use quorate_core::{Duration, RequestError, codec};

use crate::fixtures::{
    add_learner, add_voter, delete_key, millis, seconds, set, set_sized, set_with_ttl,
};
use crate::harness::{Cluster, Completion};

const LARGE_BYTES: usize = 1400 << 10;
const DISK_FULL: Result<(), RequestError> = Err(RequestError::DiskFull);

fn large_write() -> Command {
    set_sized("/large", LARGE_BYTES)
}

#[test]
fn a_large_write_crosses_each_slow_link_once_and_causes_no_election() {
    let mut cluster = Cluster::new(3);
    let [leader, follower, _] = cluster.leader_first();
    let term = cluster.replica(leader).status().term;
    // At 4 Mbit/s, each hop takes almost three election timeouts.
    cluster.time_per_byte = Duration::from_micros(2);
    cluster.write(follower, large_write()).unwrap();
    assert_eq!(cluster.replica(follower).status().term, term);
    let sent_bytes: usize = cluster
        .sent
        .iter()
        .map(|sent| codec::encode_message(&sent.message).len())
        .sum();
    assert_eq!(
        sent_bytes / LARGE_BYTES,
        3,
        "one copy goes to the leader, and one to each follower"
    );
}

#[test]
fn without_a_quorum_of_free_disks_only_new_data_is_refused() {
    enum Outage {
        BothFollowersFull,
        AllFull,
        OneFullAndOneDown,
    }
    for outage in [
        Outage::BothFollowersFull,
        Outage::AllFull,
        Outage::OneFullAndOneDown,
    ] {
        let mut cluster = Cluster::new(3);
        let [leader, follower, other] = cluster.leader_first();
        cluster
            .write(leader, set_with_ttl("/ttl", seconds(4)))
            .unwrap();
        // Accepted before the leader learns of the full disks, so later entries queue behind it.
        let accepted = cluster.submit(leader, |member| member.propose(set("/early")));
        let full_members = match outage {
            Outage::BothFollowersFull => vec![follower, other],
            Outage::AllFull => vec![leader, follower, other],
            Outage::OneFullAndOneDown => {
                cluster.stop(other);
                vec![follower]
            }
        };
        for id in full_members {
            cluster.input(id, Input::DiskFull(true));
        }
        cluster.result(accepted).unwrap();
        cluster.run_for(millis(200));
        let start = cluster.now;
        for id in [leader, follower] {
            assert!(cluster.replica(id).is_quorum_full());
            assert_eq!(cluster.write(id, set("/new")), DISK_FULL);
        }
        assert_eq!(cluster.now, start, "refusals are immediate");

        // Deletes, expiry and membership changes still work.
        cluster.write(follower, delete_key("/early")).unwrap();
        cluster.run_for(seconds(6));
        assert_eq!(cluster.store(follower).key_count(), 0);
        cluster.change(follower, add_voter(9)).unwrap();
        cluster
            .change(follower, MembershipChange::Remove { id: other })
            .unwrap();

        for id in [leader, follower] {
            cluster.input(id, Input::DiskFull(false));
        }
        cluster.run_for(millis(200));
        assert_eq!(cluster.write(follower, set("/new")), Ok(()));
    }
}

#[test]
fn one_full_member_of_three_refuses_only_its_own_clients() {
    for is_leader_full in [true, false] {
        let mut cluster = Cluster::new(3);
        let [leader, follower, healthy] = cluster.leader_first();
        let full = if is_leader_full { leader } else { follower };
        cluster.input(full, Input::DiskFull(true));
        for _ in 0..10 {
            assert_eq!(cluster.write(healthy, set("/key")), Ok(()));
            assert_eq!(cluster.write(full, set("/key")), DISK_FULL);
            cluster.run_for(millis(200));
        }
    }
}

/// The *allowance* is how many more bytes of new data a follower writes after its disk becomes
/// full, into reserved space, so that it can reach the deletes that follow.
#[test]
fn a_full_follower_keeps_up_within_its_allowance_and_then_refuses_at_once() {
    let mut cluster = Cluster::new(3);
    let [leader, full, _] = cluster.leader_first();
    cluster.update_policy(full, |policy| {
        policy.full_disk_allowance = LARGE_BYTES * 3 / 2;
    });
    cluster.write(leader, set("/key")).unwrap();
    // The second round shows that free disk space renews the allowance.
    for _ in 0..2 {
        // The first large write fits the allowance.
        cluster.input(full, Input::DiskFull(true));
        cluster.write(leader, large_write()).unwrap();
        assert_eq!(cluster.write(full, delete_key("/large")), Ok(()));
        cluster.read(full).unwrap();

        // The second does not.
        let persisted = cluster.replica(full).status().persisted;
        cluster.write(leader, large_write()).unwrap();
        cluster.write(leader, set("/key")).unwrap();
        cluster.run_for(millis(200));
        let start = cluster.now;
        assert_eq!(cluster.write(full, delete_key("/large")), DISK_FULL);
        assert_eq!(cluster.read(full).map(drop), DISK_FULL);
        let change = cluster.submit_change(full, add_learner(9));
        assert_eq!(cluster.result(change), DISK_FULL);
        assert_eq!(cluster.now, start, "refusals are immediate");
        assert_eq!(cluster.replica(full).status().persisted, persisted);

        cluster.input(full, Input::DiskFull(false));
        assert_eq!(cluster.write(full, delete_key("/large")), Ok(()));
    }
}

/// A follower may become leader, and should then serve a lagging member without a snapshot.
#[test]
fn followers_keep_only_the_log_that_some_member_lacks() {
    let mut cluster = Cluster::with_checkpoint_bytes(3, 1);
    let [leader, follower, lagging] = cluster.leader_first();
    let retained_entries = |cluster: &mut Cluster| {
        cluster.run_for(millis(500));
        let raft = cluster.replica(follower).raft();
        raft.last().index.0 - raft.log_start().index.0
    };
    cluster.write(leader, set("/a")).unwrap();
    assert_eq!(retained_entries(&mut cluster), 0);

    cluster.stop(lagging);
    for _ in 0..20 {
        cluster.write(leader, set("/a")).unwrap();
    }
    assert_eq!(retained_entries(&mut cluster), 20);

    cluster.restart(lagging);
    assert_eq!(retained_entries(&mut cluster), 0);
    assert_eq!(cluster.snapshots_sent, 0);
}

#[test]
fn writes_do_not_outrun_a_slow_checkpoint() {
    let mut cluster = Cluster::with_checkpoint_bytes(3, LARGE_BYTES);
    let [leader, follower, _] = cluster.leader_first();
    let stall_checkpoints = |cluster: &mut Cluster, id| {
        let member = cluster.member(id);
        member.update_policy(|policy| policy.checkpoint_backlog_max = Some(LARGE_BYTES * 5 / 2));
        member.checkpoint_completion = Completion::Manual;
    };
    let resume_checkpoints = |cluster: &mut Cluster, id| {
        let member = cluster.member(id);
        member.checkpoint_completion = Completion::Immediate;
        member.complete_checkpoint();
    };
    let applied_by_follower = |cluster: &mut Cluster| {
        cluster.run_for(millis(200));
        cluster.store(follower).applied().index.0
    };

    // A follower with a stalled checkpoint falls behind, once the leader has as many bytes in
    // flight to it as it allows.
    let leading = cluster.member(leader);
    leading.update_policy(|policy| policy.thresholds.pipeline_bytes_max = LARGE_BYTES);
    stall_checkpoints(&mut cluster, follower);
    let start = applied_by_follower(&mut cluster);
    for _ in 0..10 {
        cluster.write(leader, large_write()).unwrap();
    }
    assert!(applied_by_follower(&mut cluster) <= start + 4);
    resume_checkpoints(&mut cluster, follower);
    assert_eq!(applied_by_follower(&mut cluster), start + 10);

    // At a leader, writes wait. One that is cancelled meanwhile has no effect.
    stall_checkpoints(&mut cluster, leader);
    for _ in 0..3 {
        cluster.write(leader, large_write()).unwrap();
    }
    let revision = cluster.store(leader).revision();
    let [cancelled, waiting] = [(); 2].map(|()| cluster.member(leader).propose(large_write()));
    cluster.run_for(millis(500));
    cluster.input(leader, Input::Cancel { request: cancelled });
    cluster.exchange_messages();
    let reply = |cluster: &mut Cluster, request| {
        let reply = cluster.member(leader).outputs.reply(request);
        reply.map(|result| result.map(drop))
    };
    assert_eq!(
        reply(&mut cluster, cancelled),
        Some(Err(RequestError::Busy))
    );
    assert_eq!(reply(&mut cluster, waiting), None);
    assert_eq!(cluster.store(leader).revision(), revision);
    resume_checkpoints(&mut cluster, leader);
    cluster.run_for(millis(1));
    assert_eq!(reply(&mut cluster, waiting), Some(Ok(())));
    assert_eq!(cluster.store(leader).revision(), revision.next());
}
