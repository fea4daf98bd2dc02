//! Replicas on slow links and full disks, and with lagging peers.

use quorate_core::membership::{ClusterFormat, MembershipChange};
use quorate_core::store::{
    Command, Consistency, Content, Delete, Operation, Path, Query, Scope, Store,
};
use quorate_core::{Config, Duration, Input, NodeId, Policy, RequestError, RequestId, codec};

use crate::peers::set;
use crate::replica_set::{ReplicaSet, add};

const LARGE: usize = 1400 << 10;

fn large_write() -> Command {
    let mut command = set("/large", None);
    if let Operation::Put(put) = &mut command.operation {
        put.content = Content::Value(vec![0; LARGE].into());
    }
    command
}

#[test]
fn a_large_write_crosses_each_slow_link_once_and_causes_no_election() {
    let mut cluster = ReplicaSet::new(3);
    let [leader, follower, _] = cluster.roles();
    let term = cluster.replica(leader).status().term;
    // At 4 Mbit/s, each hop takes almost three election timeouts.
    cluster.byte_time = Duration::from_micros(2);
    cluster.write(follower, large_write()).unwrap();
    assert_eq!(cluster.replica(follower).status().term, term);
    let sizes = cluster
        .sent
        .iter()
        .map(|(_, _, sent)| codec::encode_message(sent).len());
    assert_eq!(sizes.sum::<usize>() / LARGE, 3);
}

#[test]
fn without_a_quorum_of_free_disks_only_new_data_is_refused() {
    // Indexes into the leader and its two followers: the full members, and one that is down.
    for (full, down) in [(&[1, 2][..], None), (&[0, 1, 2], None), (&[1], Some(2))] {
        let mut cluster = ReplicaSet::new(3);
        let ids @ [leader, follower, other] = cluster.roles();
        cluster
            .write(leader, set("/ttl", Some(Duration::from_secs(4))))
            .unwrap();
        // Accepted before the leader learns of the full disks, so later entries queue behind it.
        let accepted = cluster.begin_write(leader, set("/early", None));
        for &position in full {
            cluster.step(ids[position], Input::DiskFull(true));
        }
        if let Some(position) = down {
            cluster.stop(ids[position]);
        }
        cluster.reply(accepted).unwrap();
        cluster.run(Duration::from_millis(200));
        let start = cluster.now;
        for id in [leader, follower] {
            assert!(cluster.replica(id).is_quorum_full());
            assert_eq!(
                cluster.write(id, set("/new", None)),
                Err(RequestError::DiskFull)
            );
        }
        assert_eq!(cluster.now, start, "refusals are immediate");

        let path = Path::root().child(b"early");
        let operation = Operation::Delete(Delete {
            path,
            scope: Scope::Key,
        });
        cluster
            .write(
                follower,
                Command {
                    client: None,
                    admitted: None,
                    operation,
                },
            )
            .unwrap();
        cluster.run(Duration::from_secs(6));
        assert_eq!(cluster.replica(follower).store().key_count(), 0);
        cluster.change(follower, add(9, false)).unwrap();
        cluster
            .change(follower, MembershipChange::Remove { id: other })
            .unwrap();

        for id in [leader, follower] {
            cluster.step(id, Input::DiskFull(false));
        }
        cluster.run(Duration::from_millis(200));
        assert_eq!(cluster.write(follower, set("/new", None)), Ok(()));
    }
}

#[test]
fn one_full_member_of_three_refuses_only_its_own_clients() {
    for position in [0, 1] {
        let mut cluster = ReplicaSet::new(3);
        let ids: [_; 3] = cluster.roles();
        cluster.step(ids[position], Input::DiskFull(true));
        for _ in 0..10 {
            assert_eq!(cluster.write(ids[2], set("/key", None)), Ok(()));
            let refused = cluster.write(ids[position], set("/key", None));
            assert_eq!(refused, Err(RequestError::DiskFull));
            cluster.run(Duration::from_millis(200));
        }
    }
}

fn delete_large() -> Command {
    let operation = Operation::Delete(Delete {
        path: Path::root().child(b"large"),
        scope: Scope::Key,
    });
    Command {
        client: None,
        admitted: None,
        operation,
    }
}

fn read(cluster: &mut ReplicaSet, at: NodeId, number: u64) -> Result<(), RequestError> {
    let request = RequestId(u64::MAX - number);
    let query = Query {
        path: Path::root(),
        recursive: false,
        consistency: Consistency::Linearizable,
    };
    cluster.step(at, Input::Read { request, query });
    cluster.reply(request)
}

#[test]
fn a_full_follower_keeps_up_within_its_allowance_and_then_refuses_at_once() {
    let mut cluster = ReplicaSet::new(3);
    let [leader, full, _] = cluster.roles();
    let mut policy = Policy::default();
    policy.full_disk_allowance = LARGE * 3 / 2;
    cluster.replica(full).set_policy(policy);
    cluster.write(leader, set("/key", None)).unwrap();
    // Recovery renews the allowance.
    for reads in [0, 2] {
        cluster.step(full, Input::DiskFull(true));
        cluster.write(leader, large_write()).unwrap();
        assert_eq!(cluster.write(full, delete_large()), Ok(()));
        assert_eq!(read(&mut cluster, full, reads), Ok(()));

        let persisted = cluster.replica(full).status().persisted;
        cluster.write(leader, large_write()).unwrap();
        cluster.write(leader, set("/key", None)).unwrap();
        cluster.run(Duration::from_millis(200));
        let (start, refused) = (cluster.now, Err(RequestError::DiskFull));
        assert_eq!(cluster.write(full, delete_large()), refused);
        assert_eq!(read(&mut cluster, full, reads + 1), refused);
        let change = cluster.begin_change(full, add(9, true));
        assert_eq!(cluster.reply(change), refused);
        assert_eq!(cluster.now, start, "refusals are immediate");
        assert_eq!(cluster.replica(full).status().persisted, persisted);

        cluster.step(full, Input::DiskFull(false));
        assert_eq!(cluster.write(full, delete_large()), Ok(()));
    }
}

#[test]
fn followers_keep_only_the_log_that_some_member_lacks() {
    let config = Config {
        checkpoint_bytes: 1,
        ..Config::default()
    };
    let mut cluster = ReplicaSet::with(3, ClusterFormat::LATEST, config, &Store::new());
    let [leader, follower, lagging] = cluster.roles();
    let retained = |cluster: &mut ReplicaSet| {
        cluster.run(Duration::from_millis(500));
        let raft = cluster.replica(follower).raft();
        raft.last().index.0 - raft.log_start().index.0
    };
    cluster.write(leader, set("/a", None)).unwrap();
    assert_eq!(retained(&mut cluster), 0);

    cluster.stop(lagging);
    for _ in 0..20 {
        cluster.write(leader, set("/a", None)).unwrap();
    }
    assert_eq!(retained(&mut cluster), 20, "it may have to lead next");

    cluster.restart(lagging);
    assert_eq!(retained(&mut cluster), 0);
    assert_eq!(cluster.snapshots, 0);
}

#[test]
fn writes_do_not_outrun_a_slow_checkpoint() {
    let config = Config {
        checkpoint_bytes: LARGE,
        ..Config::default()
    };
    let mut cluster = ReplicaSet::with(3, ClusterFormat::LATEST, config, &Store::new());
    let [leader, follower, _] = cluster.roles();
    let mut policy = Policy::default();
    policy.checkpoint_backlog_max = Some(LARGE * 5 / 2);
    let applied = |cluster: &mut ReplicaSet, id| {
        cluster.run(Duration::from_millis(200));
        cluster.replica(id).store().applied().index.0
    };

    cluster.replica(follower).set_policy(policy.clone());
    cluster.node(follower).slow_checkpoints = Some(Vec::new());
    let start = applied(&mut cluster, follower);
    for _ in 0..10 {
        cluster.write(leader, large_write()).unwrap();
    }
    assert!(applied(&mut cluster, follower) <= start + 4);
    cluster.finish_checkpoints(follower);
    assert_eq!(applied(&mut cluster, follower), start + 10);

    cluster.replica(leader).set_policy(policy);
    cluster.node(leader).slow_checkpoints = Some(Vec::new());
    for _ in 0..3 {
        cluster.write(leader, large_write()).unwrap();
    }
    assert_eq!(
        cluster.write(leader, large_write()),
        Err(RequestError::Busy)
    );
    cluster.finish_checkpoints(leader);
    cluster.exchange();
    cluster.write(leader, large_write()).unwrap();
}
