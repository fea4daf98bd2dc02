//! v3 requests through replicas.

use quorate_core::membership::ClusterFormat;
use quorate_core::{AutoCompaction, Config, Input, NodeId, Policy, RequestError, RequestId};

use super::*;

impl ReplicaSet {
    fn submit(&mut self, at: NodeId, request: Request) -> RequestId {
        let (now, id) = (self.now, self.next_request());
        self.replica(at).submit_v3(now, id, request.into(), None);
        id
    }

    fn outcome(&mut self, at: NodeId, id: RequestId) -> Outcome {
        self.reply(id).unwrap();
        self.replica(at).take_v3(id).unwrap()
    }

    fn call(&mut self, at: NodeId, request: Request) -> Result<Reply, Error> {
        let id = self.submit(at, request);
        in_memory(self.outcome(at, id)).0
    }

    fn enable(&mut self, at: NodeId, change: impl FnOnce(&mut Policy)) {
        let mut policy = Policy::default();
        change(&mut policy);
        self.replica(at).set_policy(policy);
    }

    fn fill(&mut self, at: NodeId, value: &str) {
        let puts = (0..100).map(|number| put(&format!("k{number:02}"), value));
        self.call(at, Request::Kv(txn(puts))).unwrap();
    }
}

fn in_memory(outcome: Outcome) -> (Result<Reply, Error>, Option<View>) {
    outcome.evaluate(|id| panic!("slice {id} is in memory"))
}

#[test]
fn nothing_enters_the_log_before_activation() {
    let mut cluster = ReplicaSet::with(1, ClusterFormat::V2, Config::default(), &Store::new());
    let [leader] = cluster.roles();
    let last = cluster.replica(leader).raft().last();
    for request in [
        Request::Kv(put("a", "")),
        Request::KeepAlive(1),
        Request::Leases,
    ] {
        assert_eq!(cluster.call(leader, request), Err(Error::NotCapable));
    }
    assert_eq!(cluster.replica(leader).raft().last(), last);
}

#[test]
fn keepalives_share_an_entry_and_outlast_the_leader() {
    let mut cluster = ReplicaSet::new(3);
    let [leader, follower, _] = cluster.roles();
    assert_eq!(
        cluster.call(follower, Request::Grant { id: 2, ttl: 0 }),
        Ok(Reply::Lease { id: 2, ttl: 2 })
    );
    cluster
        .call(follower, Request::Grant { id: 1, ttl: 10 })
        .unwrap();
    cluster
        .call(follower, Request::Kv(leased("a", "", 1)))
        .unwrap();
    cluster.run(Duration::from_secs(8));
    let last = cluster.replica(leader).raft().last().index;
    let requests = [(1, 10), (2, 0), (1, 10)].map(|(id, ttl)| {
        (
            cluster.submit(follower, Request::KeepAlive(id)),
            Reply::Lease { id, ttl },
        )
    });
    for (request, expected) in requests {
        assert_eq!(
            in_memory(cluster.outcome(follower, request)).0,
            Ok(expected)
        );
    }
    assert_eq!(cluster.replica(leader).raft().last().index, last.next());
    cluster.stop(leader);
    for (seconds, keys) in [(10, 1), (2, 0)] {
        cluster.run(Duration::from_secs(seconds));
        assert_eq!(cluster.replica(follower).store().key_count(), keys);
    }
}

#[test]
fn a_keepalive_waits_at_most_ten_milliseconds_behind_a_batch() {
    let mut cluster = ReplicaSet::new(3);
    let [leader, ..] = cluster.roles::<3>();
    let (start, last) = (cluster.now, cluster.replica(leader).raft().last().index);
    let proposed_by = |cluster: &mut ReplicaSet, millis| {
        let replica = cluster.replica(leader);
        while replica
            .poll(start + Duration::from_millis(millis))
            .is_some()
        {}
        replica.raft().last().index.0 - last.0
    };
    cluster.submit(leader, Request::KeepAlive(1));
    assert_eq!(proposed_by(&mut cluster, 0), 1);
    cluster.submit(leader, Request::KeepAlive(2));
    assert_eq!(proposed_by(&mut cluster, 9), 1);
    assert_eq!(proposed_by(&mut cluster, 10), 2);
}

#[test]
fn a_cancelled_keepalive_does_not_fail_the_others_in_its_batch() {
    let mut cluster = ReplicaSet::new(3);
    let [leader, follower, _] = cluster.roles();
    cluster
        .call(leader, Request::Grant { id: 1, ttl: 10 })
        .unwrap();
    for at in [leader, follower] {
        let [first, second] = [1, 1].map(|id| cluster.submit(at, Request::KeepAlive(id)));
        cluster.exchange();
        cluster.step(at, Input::Cancel { request: first });
        assert_eq!(cluster.reply(first), Err(RequestError::Dropped));
        let renewed = in_memory(cluster.outcome(at, second)).0;
        assert_eq!(renewed, Ok(Reply::Lease { id: 1, ttl: 10 }));
    }
}

#[test]
fn a_long_delete_keeps_the_leader_and_shows_no_partial_state() {
    let mut cluster = ReplicaSet::new(3);
    let [leader, ..] = cluster.roles::<3>();
    cluster.fill(leader, "");
    cluster.enable(leader, |it| it.removal_step = 2.try_into().ok());
    let term = cluster.replica(leader).status().term;
    cluster.submit(leader, Request::Kv(delete("k", "l")));
    cluster.run(Duration::from_secs(5));
    assert!(cluster.replica(leader).store().is_mid_entry());
    let reads = [(0, "[] of 0"), (2, "[] of 100")].map(|(revision, expected)| {
        let range = Range {
            revision,
            serializable: true,
            count_only: true,
            ..KeyRange::all().into()
        };
        (
            cluster.submit(leader, Request::Kv(Op::Range(range))),
            expected,
        )
    });
    while cluster.replica(leader).store().has_backlog() {
        cluster.step(leader, Input::Deadline);
        cluster.run(Duration::from_millis(100));
    }
    for (read, expected) in reads {
        assert_eq!(
            show_reply(&in_memory(cluster.outcome(leader, read)).0.unwrap()),
            expected
        );
    }
    assert_eq!(cluster.replica(leader).status().term, term);
}

#[test]
fn a_read_announces_the_memory_of_its_result() {
    let mut cluster = ReplicaSet::new(1);
    let [leader] = cluster.roles();
    // A small read of the current keys would be evaluated at once.
    (0..2).for_each(|_| cluster.fill(leader, "v"));
    for (limit, returned) in [(0, 100), (10, 10)] {
        let range = Range {
            revision: 2,
            limit,
            ..keys("k", "l").into()
        };
        let request = cluster.submit(leader, Request::Kv(Op::Range(range)));
        let announced = cluster.outcome(leader, request).evaluation_bytes();
        let needed = returned * size_of::<KeyValue>();
        assert!((needed..2 * needed).contains(&announced), "{announced}");
    }
}

#[test]
fn sorted_ranges_in_one_transaction_share_their_temporary_memory() {
    let mut cluster = ReplicaSet::new(1);
    let [leader] = cluster.roles();
    (0..2).for_each(|_| cluster.fill(leader, "v"));
    let oldest = Op::Range(Range {
        revision: 2,
        limit: 1,
        sort_by: SortBy::Create,
        ..keys("k", "l").into()
    });
    let [one, many] = [1, 50].map(|count| {
        let txn = Txn {
            success: vec![oldest.clone(); count],
            ..Txn::default()
        };
        let request = cluster.submit(leader, Request::Kv(Op::Txn(txn)));
        cluster.outcome(leader, request).evaluation_bytes()
    });
    assert_eq!(many - one, 49 * size_of::<KeyValue>());
}

#[test]
fn later_pages_need_no_history() {
    let mut cluster = ReplicaSet::new(1);
    let [leader] = cluster.roles();
    cluster.fill(leader, "old");
    for (idle, from, revision, is_cached) in [
        (0, 0, 0, true),
        (0, 10, 2, true),
        (7, 20, 2, false),
        (0, 30, 2, true),
        (0, 5, 2, false),
    ] {
        (0..idle).for_each(|_| cluster.run(Duration::from_secs(10)));
        let range = Range {
            revision,
            limit: 1,
            ..keys(&format!("k{from:02}"), "l").into()
        };
        let request = cluster.submit(leader, Request::Kv(Op::Range(range)));
        let outcome = cluster.outcome(leader, request);
        assert_eq!(outcome.is_cheap(), is_cached, "from {from}");
        cluster.fill(leader, "new");
        let ((reply, view), now) = (in_memory(outcome), cluster.now);
        assert_eq!(
            show_reply(&reply.unwrap()),
            format!("[k{from:02}=old@2/2/1]+ of {}", 100 - from)
        );
        if let Some(view) = view {
            cluster.replica(leader).cache_v3(now, view);
        }
    }
}

#[test]
fn cleanup_works_on_a_full_disk_and_over_the_quota() {
    for is_full in [true, false] {
        let mut cluster = ReplicaSet::new(1);
        let [leader] = cluster.roles();
        cluster.fill(leader, "");
        cluster
            .call(leader, Request::Grant { id: 1, ttl: 60 })
            .unwrap();
        cluster.step(leader, Input::DiskFull(is_full));
        cluster.enable(leader, |it| it.quota_bytes = (!is_full).then_some(1));
        for request in [
            Request::Kv(txn([put("a", "")])),
            Request::Grant { id: 2, ttl: 60 },
        ] {
            let id = cluster.submit(leader, request);
            assert_eq!(
                cluster.reply(id).unwrap_err() == RequestError::DiskFull,
                is_full
            );
        }
        for request in [
            Request::KeepAlive(1),
            Request::Revoke(1),
            Request::Compact(2),
            Request::Kv(txn([delete("k", "l")])),
        ] {
            cluster.call(leader, request).unwrap();
        }
    }
}

#[test]
fn automatic_compaction_keeps_the_configured_history() {
    let periodic = AutoCompaction::Periodic(Duration::from_secs(10));
    for (mode, floors) in [(periodic, [0, 4]), (AutoCompaction::Revisions(1), [3, 3])] {
        let mut cluster = ReplicaSet::new(3);
        let [leader, follower, _] = cluster.roles();
        (0..3).for_each(|_| cluster.fill(leader, ""));
        cluster.enable(leader, |it| it.auto_compaction = Some(mode));
        for floor in floors {
            cluster.run(Duration::from_secs(9));
            assert_eq!(cluster.replica(follower).store().v3_floor(), floor);
            cluster.fill(leader, "");
        }
    }
}

#[test]
fn one_view_may_exceed_the_cache_limit() {
    let mut cluster = ReplicaSet::new(1);
    let [leader] = cluster.roles();
    let (now, mut db) = (cluster.now, Fixture::new());
    let value = v2::Value::from(vec![0; 2 << 20]);
    db.run(txn((0..70).map(|key| {
        Op::Put(Put {
            key: vec![key].into(),
            value: value.clone(),
            ..Put::default()
        })
    })))
    .unwrap();
    db.run(delete("\0", "\0")).unwrap();
    let (_, view) = in_memory(db.store.read_v3(&Request::Kv(all_at(2)).into()));
    (0..2).for_each(|_| cluster.fill(leader, ""));
    cluster.replica(leader).cache_v3(now, view.unwrap());
    let request = cluster.submit(leader, Request::Kv(all_at(2)));
    assert!(cluster.outcome(leader, request).is_cheap());
}

#[test]
fn before_activation_a_guarded_refresh_reaches_a_key_but_not_a_directory() {
    let mut cluster = ReplicaSet::with(1, ClusterFormat::V2, Config::default(), &Store::new());
    let [leader] = cluster.roles();
    let mut write = |operation| {
        let command = Command {
            client: None,
            admitted: None,
            operation,
        };
        cluster.write(leader, command)
    };
    let put = |path: &str, content, when| v2::Put {
        path: Path::new(path.as_bytes()).unwrap(),
        content,
        when,
        ttl: Some(Duration::from_secs(60)),
    };
    let refresh = |path| Operation::Guarded {
        directory: false,
        write: v2::GuardedWrite::Put(put(path, v2::Content::Kept, v2::When::Exists)),
    };
    let create = put("/cfg/k", v2::Content::Value("v".into()), v2::When::Always);
    write(Operation::Put(create)).unwrap();
    write(refresh("/cfg/k")).unwrap();
    let Err(RequestError::Store { error, .. }) = write(refresh("/cfg")) else {
        panic!("the directory got a TTL");
    };
    assert_eq!(error.reason, v2::Refusal::NotAKey(Path::new(b"/cfg")));
}
