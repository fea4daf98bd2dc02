//! Membership changes and format activation among complete replicas.

use quorate_core::membership::MembershipChange::{Add, Claim, Promote, Remove, UpdateUrls};
use quorate_core::membership::{ClusterFormat, MembershipError as Error};
use quorate_core::raft::{Configuration, MessageBody, Payload};
use quorate_core::store::Store;
use quorate_core::{Config, DiskId, Duration, Index, Input, NodeId, RequestError};

use crate::cluster::Cluster;
use crate::peers::set;
use crate::replica_set::{ReplicaSet, add, identity, reason, urls};

const SETTLE: Duration = Duration::from_secs(3);

/// One configuration that keeps the log, and one with which every lagging member needs a snapshot.
fn configs() -> [Config; 2] {
    let trimming = Config {
        checkpoint_bytes: 1,
        log_bytes_max: 0,
        ..Config::default()
    };
    [Config::default(), trimming]
}

fn format_1(count: u64) -> ReplicaSet {
    let mut cluster = ReplicaSet::with(count, ClusterFormat::V1, Config::default(), &Store::new());
    let leader = cluster.leader();
    cluster.write(leader, set("/old", None)).unwrap();
    cluster
}

fn restart_as(cluster: &mut ReplicaSet, id: NodeId, format: ClusterFormat) {
    cluster.node(id).options.format_max = format;
    cluster.restart(id);
    cluster.run(SETTLE);
}

/// Asserts that exactly these members vote, accept writes, and hold the same state.
fn assert_voters(cluster: &mut ReplicaSet, voters: &[NodeId]) {
    for &id in voters {
        cluster.write(id, set("/check", None)).unwrap();
    }
    let hash = cluster.replica(voters[0]).store().recompute_hash();
    let expected = Configuration::of(voters.iter().copied());
    for &id in voters {
        let replica = cluster.replica(id);
        assert_eq!(*replica.membership().configuration(), expected);
        assert_eq!(replica.peer_directory().peers.len(), voters.len() - 1);
        assert_eq!(replica.store().hash(), hash);
    }
}

#[test]
fn a_new_cluster_activates_the_latest_format_with_its_second_entry() {
    for count in [1, 3] {
        let mut cluster = ReplicaSet::new(count);
        for id in cluster.running() {
            let store = cluster.replica(id).store();
            assert_eq!(store.cluster_format(), ClusterFormat::V3);
            assert_eq!(store.v3_revision(), 1);
            assert_eq!(store.applied().index, Index(2));
        }
    }
}

#[test]
fn activation_waits_until_every_member_runs_the_new_version() {
    let mut cluster = format_1(3);
    let [a, b, c] = cluster.roles();
    restart_as(&mut cluster, a, ClusterFormat::V2);
    restart_as(&mut cluster, b, ClusterFormat::V2);
    // While it is down, b could be rolled back.
    cluster.stop(b);
    cluster.run(SETTLE);
    restart_as(&mut cluster, c, ClusterFormat::V2);
    restart_as(&mut cluster, b, ClusterFormat::V1);
    for (_, _, message) in &cluster.sent {
        let body = &message.body;
        assert!(!matches!(
            body,
            MessageBody::Heartbeat { .. } | MessageBody::Membership(_)
        ));
    }
    for id in [a, b, c] {
        assert_eq!(
            cluster.change(id, add(9, false)),
            Err(Error::UpgradeRequired)
        );
        assert_eq!(cluster.replica(id).required_format(), ClusterFormat::V1);
    }
    restart_as(&mut cluster, b, ClusterFormat::V2);
    assert_eq!(cluster.change(b, add(9, false)), Ok(()));
}

#[test]
fn lost_members_of_a_format_1_cluster_can_be_replaced() {
    let mut cluster = format_1(5);
    let [a, b, c, d, e] = cluster.roles();
    cluster.stop(d);
    cluster.stop(e);
    for id in [a, b, c] {
        restart_as(&mut cluster, id, ClusterFormat::V2);
    }
    let [_, follower, _] = cluster.roles();
    cluster.change(follower, Remove { id: d }).unwrap();
    assert_eq!(cluster.replica(a).required_format(), ClusterFormat::V1);
    cluster.change(follower, Remove { id: e }).unwrap();
    let new = cluster.join(9, false);
    assert_voters(&mut cluster, &[a, b, c, new]);
    assert_eq!(
        cluster.change(new, Remove { id: d }),
        Err(Error::Removed(d))
    );
}

#[test]
fn a_cluster_grows_from_one_member_and_survives_it() {
    for config in configs() {
        let mut cluster = ReplicaSet::with(1, ClusterFormat::V2, config, &Store::new());
        let first = cluster.leader();
        cluster.write(first, set("/kept", None)).unwrap();
        let [a, b, c, d] = [11, 12, 13, 14].map(|number| cluster.join(number, false));
        assert_voters(&mut cluster, &[first, a, b, c, d]);
        let start = cluster.now;
        for id in [a, first] {
            cluster.change(id, Remove { id }).unwrap();
            assert!(cluster.replica(id).is_removed());
            cluster.stop(id);
        }
        assert_voters(&mut cluster, &[b, c, d]);
        assert_eq!(
            cluster.now, start,
            "removing the leader waits for no timeout"
        );
        for id in [b, c, d] {
            cluster.restart(id);
        }
        assert_voters(&mut cluster, &[b, c, d]);
        assert_eq!(cluster.replica(d).store().key_count(), 2);
    }
}

#[test]
fn a_member_rejoins_after_all_the_peers_it_knew_were_replaced() {
    for config in configs() {
        let trims = config.log_bytes_max == 0;
        let mut cluster = ReplicaSet::with(3, ClusterFormat::V2, config, &Store::new());
        let [a, b, stale] = cluster.roles();
        cluster.stop(stale);
        let [c, d] = [11, 12].map(|number| cluster.join(number, false));
        for id in [a, b] {
            cluster.change(c, Remove { id }).unwrap();
            cluster.stop(id);
        }
        cluster.snapshots = 0;
        cluster.restart(stale);
        assert_voters(&mut cluster, &[c, d, stale]);
        assert_eq!(cluster.snapshots > 0, trims);
    }
}

#[test]
fn members_removed_while_down_find_out_without_causing_an_election() {
    let mut cluster = ReplicaSet::new(3);
    let [leader, _, voter] = cluster.roles();
    let term = cluster.replica(leader).status().term;
    for id in [cluster.join(9, true), voter] {
        cluster.stop(id);
        cluster.change(leader, Remove { id }).unwrap();
        cluster.restart(id);
        assert!(!cluster.replica(id).is_removed());
        cluster.run(SETTLE);
        assert!(cluster.replica(id).is_removed());
    }
    assert_eq!(cluster.replica(leader).status().term, term);
}

#[test]
fn a_permanent_learner_is_promoted_only_on_request_and_while_it_runs() {
    let mut cluster = ReplicaSet::new(1);
    let (leader, id) = (cluster.leader(), cluster.join(9, true));
    cluster.run(SETTLE);
    assert!(cluster.replica(id).membership().is_learner(id));
    cluster.stop(id);
    assert_eq!(
        cluster.change(leader, Promote { id }),
        Err(Error::LearnerNotReady(id))
    );
    cluster.restart(id);
    cluster.change(id, Promote { id }).unwrap();
    assert_voters(&mut cluster, &[leader, id]);
}

#[test]
fn invalid_changes_are_refused_with_their_reason() {
    let mut cluster = ReplicaSet::new(1);
    let (leader, learner) = (cluster.leader(), cluster.join(8, true));
    let [gone, id, unknown] = [7, 9, 10].map(NodeId);
    for change in [add(7, false), Remove { id: gone }, add(9, false)] {
        cluster.change(learner, change).unwrap();
    }
    let claim = |id, name, disk| {
        let mut identity = identity(name);
        identity.disk = DiskId(disk);
        Claim { id, identity }
    };
    let update = |id, peer_urls| UpdateUrls { id, peer_urls };
    let url_exists = Error::PeerUrlExists(urls(1).remove(0));
    let before = cluster.replica(leader).membership().clone();
    for (change, error) in [
        (add(0, true), Error::InvalidMember),
        (add(7, true), Error::IdExists(gone)),
        (add(10, false), Error::UnstartedMember(id)),
        (
            Add {
                id: unknown,
                peer_urls: urls(1),
                learner: false,
            },
            url_exists.clone(),
        ),
        (update(id, urls(1)), url_exists),
        (update(id, vec![]), Error::InvalidMember),
        (update(gone, urls(7)), Error::Removed(gone)),
        (claim(learner, 8, 99), Error::AlreadyClaimed(learner)),
        (claim(leader, 1, 99), Error::AlreadyClaimed(leader)),
        (claim(id, 1, 99), Error::NameExists("m1".into())),
        (claim(id, 9, 8), Error::IdExists(learner)),
        (Promote { id }, Error::LearnerNotReady(id)),
        (Promote { id: leader }, Error::NotALearner(leader)),
        (Remove { id: leader }, Error::LastVoter),
        (Remove { id: unknown }, Error::NotFound(unknown)),
    ] {
        assert_eq!(cluster.change(learner, change), Err(error));
    }
    assert_eq!(*cluster.replica(leader).membership(), before);
    assert_eq!(cluster.change(leader, claim(learner, 8, 8)), Ok(()));
}

#[test]
fn a_removal_that_depends_on_a_member_that_just_stopped_is_refused() {
    let mut cluster = ReplicaSet::new(3);
    let [leader, up, down] = cluster.roles();
    cluster.stop(down);
    for id in [leader, up] {
        let unavailable = vec![down];
        assert_eq!(
            cluster.change(up, Remove { id }),
            Err(Error::QuorumAtRisk { unavailable })
        );
    }
    cluster.change(up, Remove { id: down }).unwrap();
    assert_voters(&mut cluster, &[leader, up]);
}

#[test]
fn duplicates_of_decided_requests_have_no_effect() {
    let mut cluster = ReplicaSet::new(3);
    let [leader, id, _] = cluster.roles();
    cluster
        .change(
            id,
            UpdateUrls {
                id,
                peer_urls: urls(9),
            },
        )
        .unwrap();
    cluster.change(id, add(9, true)).unwrap_err();
    cluster
        .change(
            leader,
            UpdateUrls {
                id,
                peer_urls: urls(8),
            },
        )
        .unwrap();
    let before = cluster.replica(leader).membership().clone();
    for (from, to, message) in cluster.sent.clone() {
        cluster.step(to, Input::Receive { from, message });
    }
    cluster.run(SETTLE);
    assert_eq!(*cluster.replica(leader).membership(), before);
    assert_eq!(
        cluster.replica(leader).peer_directory().peers[&id].peer_urls,
        urls(8)
    );
}

#[test]
fn a_removal_completes_whenever_the_leader_crashes() {
    for (steps, removes_leader) in (0..10).flat_map(|steps| [(steps, false), (steps, true)]) {
        let mut cluster = ReplicaSet::new(3);
        let [leader, asked, other] = cluster.roles();
        let (id, kept) = if removes_leader {
            (leader, other)
        } else {
            (other, leader)
        };
        let request = cluster.begin_change(asked, Remove { id });
        for _ in 0..steps {
            cluster.exchange();
        }
        cluster.restart(leader);
        assert_eq!(cluster.reply(request), Ok(()), "after {steps} steps");
        assert_voters(&mut cluster, &[asked, kept]);
    }
}

#[test]
fn the_only_holder_of_its_own_removal_still_campaigns() {
    let mut cluster = ReplicaSet::new(2);
    let [leader, other] = cluster.roles();
    cluster.begin_change(leader, Remove { id: leader });
    assert!((0..20).any(|_| {
        cluster.exchange();
        !cluster
            .replica(leader)
            .raft()
            .configuration()
            .contains(leader)
    }));
    cluster.restart(leader);
    cluster.restart(other);
    assert!(cluster.replica(other).raft().configuration().is_joint());
    assert_voters(&mut cluster, &[other]);
}

#[test]
fn raft_refuses_unsafe_configurations() {
    let mut cluster = Cluster::new(3, 0);
    cluster.elect(1);
    let mut propose = |voters: &[u64], outgoing: &[u64]| {
        let mut next = Configuration::of(voters.iter().copied().map(NodeId));
        next.outgoing.extend(outgoing.iter().copied().map(NodeId));
        cluster.settle();
        let now = cluster.now;
        let raft = cluster.raft_mut(NodeId(1)).unwrap();
        raft.propose(now, Payload::Configuration(next.into()))
            .map(drop)
            .map_err(reason)
    };
    let refused = Err(Error::InvalidTransition);
    assert_eq!(propose(&[1], &[]), refused);
    assert_eq!(propose(&[], &[]), refused);
    assert_eq!(propose(&[], &[1, 2, 3]), refused);
    assert_eq!(propose(&[1], &[1]), refused);
    assert_eq!(propose(&[1], &[1, 2, 3]), Ok(()));
    assert_eq!(propose(&[2], &[]), refused);
    assert_eq!(propose(&[1], &[]), Ok(()));
    assert_eq!(propose(&[], &[]), refused);
}

#[test]
fn a_detached_store_starts_a_new_cluster_that_can_grow() {
    let mut old = ReplicaSet::new(3);
    let [leader, survivor, _] = old.roles();
    old.write(leader, set("/kept", None)).unwrap();
    let mut store = Store::new();
    for entry in &old.node(survivor).saved.entries {
        store.replay(entry);
    }
    assert_eq!(store.hash(), old.replica(leader).store().hash());
    store.detach_from_cluster();
    assert_eq!(
        (store.membership(), store.cluster_format()),
        (None, ClusterFormat::V3)
    );

    let mut cluster = ReplicaSet::with(1, ClusterFormat::V3, Config::default(), &store);
    let voters = [cluster.leader(), cluster.join(9, false)];
    assert_voters(&mut cluster, &voters);
    assert_eq!(cluster.replica(voters[1]).store().key_count(), 2);
}

#[test]
fn leadership_moves_only_to_an_available_voter() {
    let mut cluster = ReplicaSet::new(3);
    let [leader, up, down] = cluster.roles();
    let learner = cluster.join(9, true);
    cluster.stop(down);
    cluster.run(SETTLE);
    let now = cluster.now;
    let progress = cluster.replica(leader).member_progress(now);
    assert!(progress[&up].is_caught_up && !progress[&down].is_active);
    let mut transfer = |at, to| cluster.replica(at).transfer_leadership(now, to);
    assert_eq!(
        transfer(up, up),
        Err(RequestError::NotLeader {
            leader: Some(leader)
        })
    );
    assert_eq!(
        transfer(leader, down).map_err(reason),
        Err(Error::Unavailable(down))
    );
    assert_eq!(
        transfer(leader, learner).map_err(reason),
        Err(Error::NotAVoter(learner))
    );
    assert_eq!(transfer(leader, up), Ok(()));
    assert_eq!(cluster.leader(), up);
}
