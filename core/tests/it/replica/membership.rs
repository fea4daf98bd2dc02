//! Tests membership changes, and upgrades of the cluster format, in clusters of complete replicas.

use quorate_core::membership::MembershipChange::{Add, Claim, Promote, Remove, UpdateUrls};
use quorate_core::membership::{ClusterFormat, MembershipError as Error};
use quorate_core::raft::{Configuration, Payload};
use quorate_core::replica::Input;
use quorate_core::store::Store;
use quorate_core::{Config, DiskId, Duration, Index, NodeId, RequestError};

use crate::fixtures::{
    add_learner, add_voter, identity, membership_error, millis, path, peer_urls, set, set_sized,
};
use crate::harness::{Cluster, Completion, SentMessage, Setup};

/// Long enough for an election, and for every member to learn its result.
const SETTLE_TIME: Duration = Duration::from_secs(3);

/// Two setups for cluster format 2: in the first, lagging members catch up from the log, and in the
/// second they need a snapshot.
fn log_and_snapshot_setups() -> [Setup; 2] {
    let keeps_no_log = Config {
        checkpoint_bytes: 1,
        log_bytes_max: 0,
        ..Config::default()
    };
    [Config::default(), keeps_no_log].map(|config| Setup {
        config,
        ..Setup::with_format(ClusterFormat::V2)
    })
}

/// A cluster of an old release, with one key.
fn old_cluster(size: u64, format: ClusterFormat) -> Cluster {
    let mut cluster = Cluster::with_format(size, format);
    let leader = cluster.leader();
    cluster.write(leader, set("/old")).unwrap();
    cluster
}

/// Stops all members, and starts this version on the disks of `started`.
fn upgrade(cluster: &mut Cluster, started: &[NodeId]) {
    for id in cluster.running() {
        cluster.member(id).options.format_max = ClusterFormat::MAX;
        cluster.stop(id);
    }
    for &id in started {
        cluster.restart(id);
    }
}

/// Asserts that the current leader has appended the activation, and no command before it.
fn assert_activated_before_writes(cluster: &mut Cluster) {
    let leader = cluster.leader();
    let raft = cluster.replica(leader).raft();
    let first = (1..=raft.last().index.0)
        .filter_map(|index| raft.entry(Index(index)))
        .filter(|entry| entry.id.term == raft.hard_state().term)
        .find_map(|entry| {
            if let Payload::Membership(membership) = &entry.payload {
                return (membership.format() >= ClusterFormat::MIN).then_some("the activation");
            }
            matches!(entry.payload, Payload::Command(_)).then_some("a command")
        });
    assert_eq!(first, Some("the activation"));
}

fn restart_as(cluster: &mut Cluster, id: NodeId, format: ClusterFormat) {
    cluster.member(id).options.format_max = format;
    cluster.restart(id);
    cluster.run_for(SETTLE_TIME);
}

/// Asserts that exactly these members vote, accept writes, and hold the same state.
fn assert_voters(cluster: &mut Cluster, voters: &[NodeId]) {
    for &id in voters {
        cluster.write(id, set("/check")).unwrap();
    }
    let hash = cluster.store(voters[0]).recompute_hash();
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
    for size in [1, 3] {
        let cluster = Cluster::new(size);
        for id in cluster.running() {
            let store = cluster.store(id);
            assert_eq!(store.cluster_format(), ClusterFormat::MAX);
            assert_eq!(store.v3_revision(), 1);
            assert_eq!(store.applied().index, Index(2));
        }
    }
}

/// A format above `ClusterFormat::MIN` is activated in the same way.
#[test]
fn the_step_to_the_next_format_waits_until_every_member_runs_the_new_version() {
    let (old, new) = (ClusterFormat::V3, ClusterFormat::V4);
    let mut cluster = old_cluster(3, old);
    let [a, b, c] = cluster.leader_first();
    restart_as(&mut cluster, a, new);
    restart_as(&mut cluster, b, new);
    // While it is down, b could be rolled back.
    cluster.stop(b);
    cluster.run_for(SETTLE_TIME);
    restart_as(&mut cluster, c, new);
    restart_as(&mut cluster, b, old);
    for id in [a, b, c] {
        assert_eq!(cluster.replica(id).required_format(), old);
    }
    restart_as(&mut cluster, b, new);
    for id in [a, b, c] {
        assert_eq!(cluster.store(id).cluster_format(), new);
    }
}

#[test]
fn a_majority_of_a_stopped_cluster_activates_format_5_before_any_write() {
    for format in (1..=4).map(ClusterFormat) {
        let mut cluster = old_cluster(3, format);
        let [a, b, c] = cluster.leader_first();
        upgrade(&mut cluster, &[b, c]);
        // These wait for the election, at the future leader and at its follower.
        let writes = [b, c].map(|id| cluster.submit(id, |it| it.propose(set("/new"))));
        for write in writes {
            assert_eq!(cluster.result(write), Ok(()), "format {format}");
        }
        assert_activated_before_writes(&mut cluster);
        assert_eq!(cluster.store(b).cluster_format(), ClusterFormat::MIN);
        cluster.restart(a);
        assert_voters(&mut cluster, &[a, b, c]);
        assert_eq!(cluster.store(a).cluster_format(), ClusterFormat::MAX);
        assert!(cluster.store(a).get(&path("/old"), false).is_ok());
    }
}

#[test]
fn writes_wait_while_an_inherited_joint_configuration_delays_the_activation() {
    for format in (1..=4).map(ClusterFormat) {
        let mut cluster = old_cluster(3, format);
        let [a, b, c] = cluster.leader_first();
        let removal = |request| Input::ChangeMembership {
            request,
            change: Remove { id: c },
        };
        cluster.member(b).write_completion = Completion::Manual;
        cluster.submit(a, |it| it.request(removal));
        cluster.run_for(millis(200));
        assert!(cluster.replica(a).raft().configuration().is_joint());
        upgrade(&mut cluster, &[a, b]);
        let writes = [a, b].map(|id| cluster.submit(id, |it| it.propose(set("/new"))));
        for write in writes {
            assert_eq!(cluster.result(write), Ok(()), "format {format}");
        }
        assert_activated_before_writes(&mut cluster);
        assert_voters(&mut cluster, &[a, b]);
    }
}

#[test]
fn lost_members_of_a_format_1_cluster_can_be_replaced() {
    let mut cluster = old_cluster(5, ClusterFormat::V1);
    let [a, b, c, d, e] = cluster.leader_first();
    assert_eq!(cluster.change(b, add_voter(9)), Err(Error::UpgradeRequired));
    upgrade(&mut cluster, &[a, b, c]);
    let [_, follower, _] = cluster.leader_first();
    cluster.change(follower, Remove { id: d }).unwrap();
    cluster.change(follower, Remove { id: e }).unwrap();
    let new = cluster.join(add_voter(9));
    assert_voters(&mut cluster, &[a, b, c, new]);
    assert_eq!(
        cluster.change(new, Remove { id: d }),
        Err(Error::Removed(d))
    );
}

#[test]
fn a_cluster_grows_from_one_member_and_survives_its_removal() {
    for setup in log_and_snapshot_setups() {
        let mut cluster = Cluster::with_setup(1, &setup);
        let first = cluster.leader();
        cluster.write(first, set("/kept")).unwrap();
        let [a, b, c, d] = [11, 12, 13, 14].map(|number| cluster.join(add_voter(number)));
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
        assert_eq!(cluster.store(d).key_count(), 2);
    }
}

#[test]
fn a_member_rejoins_after_all_the_peers_it_knew_were_replaced() {
    for setup in log_and_snapshot_setups() {
        let needs_snapshot = setup.config.log_bytes_max == 0;
        let mut cluster = Cluster::with_setup(3, &setup);
        let [a, b, stale] = cluster.leader_first();
        cluster.stop(stale);
        let [c, d] = [11, 12].map(|number| cluster.join(add_voter(number)));
        for id in [a, b] {
            cluster.change(c, Remove { id }).unwrap();
            cluster.stop(id);
        }
        cluster.snapshots_sent = 0;
        cluster.restart(stale);
        assert_voters(&mut cluster, &[c, d, stale]);
        assert_eq!(cluster.snapshots_sent > 0, needs_snapshot);
    }
}

#[test]
fn members_removed_while_down_find_out_without_causing_an_election() {
    let mut cluster = Cluster::new(3);
    let [leader, _, voter] = cluster.leader_first();
    let term = cluster.replica(leader).status().term;
    for id in [cluster.join(add_learner(9)), voter] {
        cluster.stop(id);
        cluster.change(leader, Remove { id }).unwrap();
        cluster.restart(id);
        assert!(!cluster.replica(id).is_removed());
        cluster.run_for(SETTLE_TIME);
        assert!(cluster.replica(id).is_removed());
    }
    assert_eq!(cluster.replica(leader).status().term, term);
}

#[test]
fn a_permanent_learner_is_promoted_only_on_request_and_while_it_runs() {
    let mut cluster = Cluster::new(1);
    let (leader, id) = (cluster.leader(), cluster.join(add_learner(9)));
    cluster.run_for(SETTLE_TIME);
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
    let mut cluster = Cluster::new(1);
    let (leader, learner) = (cluster.leader(), cluster.join(add_learner(8)));
    let [removed, unstarted, unknown] = [7, 9, 10].map(NodeId);
    for change in [add_voter(7), Remove { id: removed }, add_voter(9)] {
        cluster.change(learner, change).unwrap();
    }
    // A claim of `id` by a process with the name of member `number`, and the given disk.
    let claim = |id, number, disk| {
        let mut identity = identity(number);
        identity.disk = DiskId(disk);
        Claim { id, identity }
    };
    let update = |id, peer_urls| UpdateUrls { id, peer_urls };
    let url_exists = Error::PeerUrlExists(peer_urls(1).remove(0));
    let before = cluster.replica(leader).membership().clone();
    for (change, error) in [
        (add_learner(0), Error::InvalidMember),
        (add_learner(7), Error::IdExists(removed)),
        (add_voter(10), Error::UnstartedMember(unstarted)),
        (
            Add {
                id: unknown,
                peer_urls: peer_urls(1),
                learner: false,
            },
            url_exists.clone(),
        ),
        (update(unstarted, peer_urls(1)), url_exists),
        (update(unstarted, vec![]), Error::InvalidMember),
        (update(removed, peer_urls(7)), Error::Removed(removed)),
        (claim(learner, 8, 99), Error::AlreadyClaimed(learner)),
        (claim(leader, 1, 99), Error::AlreadyClaimed(leader)),
        (claim(unstarted, 1, 99), Error::NameExists("m1".into())),
        (claim(unstarted, 9, 8), Error::IdExists(learner)),
        (Promote { id: unstarted }, Error::LearnerNotReady(unstarted)),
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
    let mut cluster = Cluster::new(3);
    let [leader, up, down] = cluster.leader_first();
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
    let mut cluster = Cluster::new(3);
    let [leader, id, _] = cluster.leader_first();
    let use_urls_of = |number| UpdateUrls {
        id,
        peer_urls: peer_urls(number),
    };
    cluster.change(id, use_urls_of(9)).unwrap();
    // This is refused only because the URL is taken, which the next change undoes.
    cluster.change(id, add_learner(9)).unwrap_err();
    cluster.change(leader, use_urls_of(8)).unwrap();
    let before = cluster.replica(leader).membership().clone();
    for SentMessage { from, to, message } in cluster.sent.clone() {
        cluster.receive(from, to, message);
    }
    cluster.run_for(SETTLE_TIME);
    assert_eq!(*cluster.replica(leader).membership(), before);
    assert_eq!(
        cluster.replica(leader).peer_directory().peers[&id].peer_urls,
        peer_urls(8)
    );
}

#[test]
fn a_removal_completes_whenever_the_leader_crashes() {
    for (steps, removes_leader) in (0..10).flat_map(|steps| [(steps, false), (steps, true)]) {
        let mut cluster = Cluster::new(3);
        let [leader, requester, other] = cluster.leader_first();
        let (id, kept) = if removes_leader {
            (leader, other)
        } else {
            (other, leader)
        };
        let request = cluster.submit_change(requester, Remove { id });
        for _ in 0..steps {
            cluster.exchange_messages();
        }
        cluster.restart(leader);
        assert_eq!(cluster.result(request), Ok(()), "after {steps} steps");
        assert_voters(&mut cluster, &[requester, kept]);
    }
}

#[test]
fn a_member_campaigns_if_only_its_own_log_has_the_end_of_its_removal() {
    let mut cluster = Cluster::new(2);
    let [leader, other] = cluster.leader_first();
    cluster.submit_change(leader, Remove { id: leader });
    let has_appended_removal = (0..20).any(|_| {
        cluster.exchange_messages();
        !cluster
            .replica(leader)
            .raft()
            .configuration()
            .contains(leader)
    });
    assert!(has_appended_removal);
    cluster.restart(leader);
    cluster.restart(other);
    assert!(cluster.replica(other).raft().configuration().is_joint());
    assert_voters(&mut cluster, &[other]);
}

/// A *detached* store has forgotten the membership of its old cluster.
#[test]
fn a_detached_store_starts_a_new_cluster_that_can_grow() {
    let mut old = Cluster::new(3);
    let [leader, survivor, _] = old.leader_first();
    old.write(leader, set("/kept")).unwrap();
    let mut store = Store::new();
    for entry in &old.member(survivor).disk.log.entries {
        store.replay(entry);
    }
    assert_eq!(store.hash(), old.replica(leader).store().hash());
    store.detach_from_cluster();
    assert_eq!(
        (store.membership(), store.cluster_format()),
        (None, ClusterFormat::MAX)
    );

    let mut cluster = Cluster::with_setup(
        1,
        &Setup {
            store,
            ..Setup::with_format(ClusterFormat::MAX)
        },
    );
    let voters = [cluster.leader(), cluster.join(add_voter(9))];
    assert_voters(&mut cluster, &voters);
    assert_eq!(cluster.store(voters[1]).key_count(), 2);
}

#[test]
fn leadership_moves_only_to_an_available_voter() {
    let mut cluster = Cluster::new(3);
    let [leader, up, down] = cluster.leader_first();
    let learner = cluster.join(add_learner(9));
    cluster.stop(down);
    cluster.run_for(SETTLE_TIME);
    let now = cluster.now;
    let progress = cluster.replica(leader).member_progress(now);
    assert!(progress[&up].is_caught_up && !progress[&down].is_active);
    let mut transfer = |member, to| cluster.transfer_leadership(member, to);
    assert_eq!(
        transfer(up, up),
        Err(RequestError::NotLeader {
            leader: Some(leader)
        })
    );
    assert_eq!(
        transfer(leader, down).map_err(membership_error),
        Err(Error::Unavailable(down))
    );
    assert_eq!(
        transfer(leader, learner).map_err(membership_error),
        Err(Error::NotAVoter(learner))
    );
    assert_eq!(transfer(leader, up), Ok(()));
    assert_eq!(cluster.leader(), up);
}

/// Under lasting overload, writes take any space that a commit frees.
#[test]
fn a_change_is_appended_although_writes_fill_the_uncommitted_log() {
    let mut setup = Setup::with_format(ClusterFormat::MAX);
    setup.config.uncommitted_bytes_max = 10_000;
    let mut cluster = Cluster::with_setup(3, &setup);
    let [leader, first, second] = cluster.leader_first();
    cluster.run_for(SETTLE_TIME);
    for follower in [first, second] {
        cluster.member(follower).write_completion = Completion::Manual;
    }
    cluster.member(leader).propose(set_sized("/big", 10_000));
    cluster.member(leader).poll();
    let write = cluster.replica(leader).raft().last().index;
    cluster.submit_change(leader, add_learner(4));
    cluster.run_for(Duration::from_millis(500));
    let status = cluster.replica(leader).status();
    assert!(status.committed < write);
    assert_eq!(status.last.index, write.next());
}
