//! Tests v3 requests in a cluster: keepalives, long deletes, paged reads and compaction.
//!
//! Keys are written as `key=value@create_revision/mod_revision/version`.

use quorate_core::membership::ClusterFormat;
use quorate_core::replica::{Input, ReplyBody};
use quorate_core::store::v3::{
    Error, KeyRange, KeyValue, Op, Outcome, Put, Range, Reply, Request, SortBy, View,
};
use quorate_core::store::{self as v2, Operation};
use quorate_core::{AutoCompaction, Duration, NodeId, RequestError};

use super::requests::{delete, format_reply, keys, put, put_with_lease, read_all_at, txn};
use super::test_store::TestStore;
use crate::fixtures::{command, millis, path, set};
use crate::harness::{Cluster, Completion, Member, PendingRequest, Setup};

impl Cluster {
    fn submit_v3(&mut self, member: NodeId, request: Request) -> PendingRequest {
        self.submit(member, |member| member.call(request))
    }

    /// Waits for the reply to a v3 request, which still has to be evaluated.
    fn outcome(&mut self, request: PendingRequest) -> Outcome {
        let body = self.reply(request).unwrap().body;
        let ReplyBody::V3(outcome) = body else {
            panic!("expected a v3 outcome: {body:?}");
        };
        outcome
    }

    fn v3_result(&mut self, request: PendingRequest) -> Result<Reply, Error> {
        let (result, _view) = evaluate(self.outcome(request));
        result
    }

    fn call(&mut self, member: NodeId, request: Request) -> Result<Reply, Error> {
        let request = self.submit_v3(member, request);
        self.v3_result(request)
    }

    fn grant(&mut self, member: NodeId, id: i64, ttl: i64) {
        self.call(member, Request::Grant { id, ttl }).unwrap();
    }

    fn put_100_keys(&mut self, member: NodeId, value: &str) {
        let puts = (0..100).map(|number| put(&format!("k{number:02}"), value));
        self.call(member, Request::Kv(txn(puts))).unwrap();
    }
}

fn page(from: &str, revision: i64, limit: i64) -> Request {
    Request::Kv(Op::Range(Range {
        revision,
        limit,
        ..keys(from, "l").into()
    }))
}

fn evaluate(outcome: Outcome) -> (Result<Reply, Error>, Option<View>) {
    outcome.evaluate(|id| panic!("slice {id} must be in memory"))
}

#[test]
fn before_v3_is_activated_its_requests_are_refused_without_a_log_entry() {
    let mut cluster = Cluster::with_format(1, ClusterFormat::V2);
    let [leader] = cluster.leader_first();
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
    let mut cluster = Cluster::new(3);
    let [leader, follower, _] = cluster.leader_first();
    assert_eq!(
        cluster.call(follower, Request::Grant { id: 2, ttl: 0 }),
        Ok(Reply::Lease { id: 2, ttl: 2 })
    );
    cluster.grant(follower, 1, 10);
    cluster
        .call(follower, Request::Kv(put_with_lease("a", "", 1)))
        .unwrap();
    cluster.run_for(Duration::from_secs(8));
    let last = cluster.replica(leader).raft().last().index;
    // Lease 2 has expired, so its keepalive reports a TTL of 0.
    let requests = [
        (Request::KeepAlive(1), Reply::Lease { id: 1, ttl: 10 }),
        (
            Request::Renew(vec![2, 1]),
            Reply::Renewed(vec![Ok(0), Ok(10)]),
        ),
        (Request::Renew(vec![]), Reply::Renewed(vec![])),
        (Request::KeepAlive(2), Reply::Lease { id: 2, ttl: 0 }),
        (Request::KeepAlive(1), Reply::Lease { id: 1, ttl: 10 }),
    ]
    .map(|(request, expected)| (cluster.submit_v3(follower, request), expected));
    for (request, expected) in requests {
        assert_eq!(cluster.v3_result(request), Ok(expected));
    }
    assert_eq!(cluster.replica(leader).raft().last().index, last.next());
    cluster.stop(leader);
    for (seconds, key_count) in [(10, 1), (2, 0)] {
        cluster.run_for(Duration::from_secs(seconds));
        assert_eq!(cluster.store(follower).key_count(), key_count);
    }
}

#[test]
fn a_keepalive_waits_at_most_ten_milliseconds_behind_a_batch() {
    let mut cluster = Cluster::new(3);
    let [leader, ..] = cluster.leader_first::<3>();
    // Only the leader runs, so its first batch stays uncommitted.
    let member = cluster.member(leader);
    member.write_completion = Completion::Manual;
    let start = member.replica.raft().last().index;
    let entries_after = |member: &mut Member, wait| {
        member.advance_clock(wait);
        member.poll();
        member.replica.raft().last().index.0 - start.0
    };
    member.call(Request::KeepAlive(1));
    assert_eq!(entries_after(member, millis(0)), 1);
    member.call(Request::KeepAlive(2));
    assert_eq!(entries_after(member, millis(9)), 1);
    assert_eq!(entries_after(member, millis(1)), 2);
}

#[test]
fn routine_keepalives_of_all_members_are_proposed_together() {
    let mut cluster = Cluster::new(3);
    let members @ [leader, ..] = cluster.leader_first::<3>();
    cluster.grant(leader, 1, 60);
    cluster.run_for(millis(200));
    let start = cluster.replica(leader).raft().last().index;
    let mut requests = Vec::new();
    for _ in 0..50 {
        for member in members {
            cluster.member(member).stream.idle = Duration::from_secs(20);
            requests.push(cluster.submit_v3(member, Request::KeepAlive(1)));
        }
        cluster.run_for(millis(20));
    }
    for request in requests {
        let renewed = cluster.v3_result(request);
        assert_eq!(renewed, Ok(Reply::Lease { id: 1, ttl: 60 }));
    }
    let entries = cluster.replica(leader).raft().last().index.0 - start.0;
    assert!(entries <= 3 * 5, "{entries} entries in a second");
}

#[test]
fn only_a_routine_keepalive_is_held_and_no_longer_than_its_stream_allows() {
    // The TTL, its age and the stream's idle time, and the longest hold in milliseconds.
    for (ttl, age, idle, expected) in [
        (60, 20_000, 20_000, 250),
        (60, 20_000, 499, 125),
        (60, 20_000, 100, 31),
        (60, 20_000, 30, 0),
        (60, 30_100, 20_000, 0),
        (5, 1_700, 1_700, 250),
        (5, 2_100, 1_700, 0),
        (2, 700, 700, 0),
    ] {
        let mut cluster = Cluster::new(1);
        let [leader] = cluster.leader_first();
        cluster.grant(leader, 1, ttl);
        cluster.run_for(millis(age));
        let member = cluster.member(leader);
        member.stream.idle = millis(idle);
        let holds = (0..250).map(|_| {
            let request = member.call(Request::KeepAlive(1));
            let until = member.replica.holdings().keepalives_held_until;
            member.input(Input::Cancel { request });
            let hold = until.map_or(Duration::ZERO, |it| it.since(member.now));
            member.advance_clock(millis(1));
            hold
        });
        let longest = holds.max().unwrap();
        let is_expected = longest.abs_diff(millis(expected)) < millis(1);
        assert!(is_expected, "{longest:?} for {:?}", (ttl, age, idle));
    }
}

#[test]
fn a_stream_that_renews_in_turn_is_held_only_while_no_lease_could_suffer() {
    // The TTL of another lease, and the age of both.
    for (other_ttl, age, is_held) in [(60, 5, true), (60, 7, false), (30, 0, false)] {
        let mut cluster = Cluster::new(1);
        let [leader] = cluster.leader_first();
        cluster.grant(leader, 1, 60);
        cluster.grant(leader, 2, other_ttl);
        cluster.run_for(Duration::from_secs(age));
        let member = cluster.member(leader);
        (member.stream.idle, member.stream.is_in_turn) = (millis(1_000), true);
        member.call(Request::KeepAlive(1));
        let until = member.replica.holdings().keepalives_held_until;
        assert_eq!(until.is_some(), is_held, "{other_ttl} s, after {age} s");
    }
}

#[test]
fn a_write_or_an_urgent_keepalive_ends_a_hold() {
    for next in [Request::Kv(put("a", "")), Request::KeepAlive(2)] {
        let mut cluster = Cluster::new(1);
        let [leader] = cluster.leader_first();
        cluster.grant(leader, 1, 60);
        let member = cluster.member(leader);
        member.stream.idle = Duration::from_secs(20);
        member.call(Request::KeepAlive(1));
        member.poll();
        assert_eq!(member.replica.holdings().keepalives, 1);
        member.call(next);
        member.poll();
        assert_eq!(member.replica.holdings().keepalives, 0);
    }
}

#[test]
fn a_cancelled_keepalive_does_not_fail_the_others_in_its_batch() {
    let mut cluster = Cluster::new(3);
    let [leader, follower, _] = cluster.leader_first();
    cluster.grant(leader, 1, 10);
    for member in [leader, follower] {
        let [first, second] = [1, 1].map(|id| cluster.submit_v3(member, Request::KeepAlive(id)));
        let third = cluster.submit_v3(member, Request::Renew(vec![2, 1]));
        cluster.exchange_messages();
        assert_eq!(cluster.replica(member).holdings().keepalives, 4);
        cluster.input(member, Input::Cancel { request: first.id });
        assert_eq!(cluster.result(first), Err(RequestError::Dropped));
        let renewed = cluster.v3_result(second);
        assert_eq!(renewed, Ok(Reply::Lease { id: 1, ttl: 10 }));
        let renewed = cluster.v3_result(third);
        assert_eq!(renewed, Ok(Reply::Renewed(vec![Ok(0), Ok(10)])));
        assert_eq!(cluster.replica(member).holdings().keepalives, 0);
    }
}

#[test]
fn a_long_delete_keeps_the_leader_and_shows_no_partial_state() {
    let mut cluster = Cluster::new(3);
    let [leader, ..] = cluster.leader_first::<3>();
    cluster.put_100_keys(leader, "");
    cluster.update_policy(leader, |policy| policy.removal_step = 2.try_into().ok());
    let term = cluster.replica(leader).status().term;
    cluster.submit_v3(leader, Request::Kv(delete("k", "l")));
    cluster.run_for(Duration::from_secs(5));
    assert!(cluster.store(leader).is_mid_entry());
    let reads = [(0, "[] of 0"), (2, "[] of 100")].map(|(revision, expected)| {
        let range = Range {
            revision,
            serializable: true,
            count_only: true,
            ..KeyRange::all().into()
        };
        (
            cluster.submit_v3(leader, Request::Kv(Op::Range(range))),
            expected,
        )
    });
    while cluster.store(leader).has_backlog() {
        cluster.input(leader, Input::Deadline);
        cluster.run_for(Duration::from_millis(100));
    }
    for (read, expected) in reads {
        assert_eq!(format_reply(&cluster.v3_result(read).unwrap()), expected);
    }
    assert_eq!(cluster.replica(leader).status().term, term);
}

#[test]
fn a_read_estimates_the_memory_of_its_result_before_it_is_evaluated() {
    let mut cluster = Cluster::new(1);
    let [leader] = cluster.leader_first();
    // Write twice and read the older revision, since a small read of the current one would be
    // evaluated at once.
    (0..2).for_each(|_| cluster.put_100_keys(leader, "v"));
    for (limit, returned) in [(0, 100), (10, 10)] {
        let request = cluster.submit_v3(leader, page("k", 2, limit));
        let estimate = cluster.outcome(request).evaluation_bytes();
        let needed = returned * size_of::<KeyValue>();
        assert!(
            (needed..2 * needed).contains(&estimate),
            "{estimate} must be close to {needed}"
        );
    }
}

#[test]
fn sorted_ranges_in_one_transaction_share_their_temporary_memory() {
    let mut cluster = Cluster::new(1);
    let [leader] = cluster.leader_first();
    (0..2).for_each(|_| cluster.put_100_keys(leader, "v"));
    let oldest = Op::Range(Range {
        revision: 2,
        limit: 1,
        sort_by: SortBy::Create,
        ..keys("k", "l").into()
    });
    let [one, many] = [1, 50].map(|count| {
        let ranges = txn(vec![oldest.clone(); count]);
        let request = cluster.submit_v3(leader, Request::Kv(ranges));
        cluster.outcome(request).evaluation_bytes()
    });
    assert_eq!(many - one, 49 * size_of::<KeyValue>());
}

#[test]
fn later_pages_are_served_from_a_cached_view() {
    let mut cluster = Cluster::new(1);
    let [leader] = cluster.leader_first();
    cluster.put_100_keys(leader, "old");
    for (idle_seconds, from, revision, is_cheap) in [
        // The first page reads the current revision, and leaves a view for the second.
        (0, 0, 0, true),
        (0, 10, 2, true),
        // An unused view expires, and is rebuilt from history.
        (70, 20, 2, false),
        (0, 30, 2, true),
        // The rebuilt view does not cover earlier keys.
        (0, 5, 2, false),
    ] {
        cluster.run_for(Duration::from_secs(idle_seconds));
        let request = cluster.submit_v3(leader, page(&format!("k{from:02}"), revision, 1));
        let outcome = cluster.outcome(request);
        assert_eq!(outcome.is_cheap(), is_cheap, "from {from}");
        cluster.put_100_keys(leader, "new");
        let (reply, view) = evaluate(outcome);
        assert_eq!(
            format_reply(&reply.unwrap()),
            format!("[k{from:02}=old@2/2/1]+ of {}", 100 - from)
        );
        if let Some(view) = view {
            cluster.input(leader, Input::CacheView(Box::new(view)));
        }
    }
}

#[test]
fn a_view_lasts_until_an_eighth_of_a_large_store_is_overwritten() {
    let mut cluster = Cluster::new(1);
    let [leader] = cluster.leader_first();
    let value = "x".repeat(10_000);
    cluster.update_policy(leader, |policy| policy.thresholds.view_bytes_max = 1);
    cluster.put_100_keys(leader, &value);
    cluster.call(leader, page("k", 0, 1)).unwrap();
    for (overwritten, is_cached) in [(0..5, true), (5..15, false)] {
        let puts = overwritten.map(|number| put(&format!("k{number:02}"), &value));
        cluster.call(leader, Request::Kv(txn(puts))).unwrap();
        cluster.run_for(millis(500));
        let request = cluster.submit_v3(leader, page("k", 2, 1));
        assert_eq!(cluster.outcome(request).is_cheap(), is_cached);
        let freed = cluster.member(leader).outputs.freed_views;
        assert_eq!(freed, usize::from(!is_cached));
    }
}

#[test]
fn cleanup_works_on_a_full_disk_and_over_the_quota() {
    // The member has either a full disk or a quota of one byte.
    for is_disk_full in [true, false] {
        let mut cluster = Cluster::new(1);
        let [leader] = cluster.leader_first();
        cluster.put_100_keys(leader, "");
        cluster.grant(leader, 1, 60);
        cluster.input(leader, Input::DiskFull(is_disk_full));
        cluster.update_policy(leader, |policy| {
            policy.quota_bytes = (!is_disk_full).then_some(1);
        });
        for request in [
            Request::Kv(txn([put("a", "")])),
            Request::Grant { id: 2, ttl: 60 },
        ] {
            let id = cluster.submit_v3(leader, request);
            assert_eq!(
                cluster.reply(id).unwrap_err() == RequestError::DiskFull,
                is_disk_full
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
    // For each mode, the oldest readable revision after 9 s and after 18 s.
    for (mode, oldest_revisions) in [(periodic, [0, 4]), (AutoCompaction::Revisions(1), [3, 3])] {
        let mut cluster = Cluster::new(3);
        let [leader, follower, _] = cluster.leader_first();
        (0..3).for_each(|_| cluster.put_100_keys(leader, ""));
        cluster.update_policy(leader, |policy| policy.auto_compaction = Some(mode));
        for oldest in oldest_revisions {
            cluster.run_for(Duration::from_secs(9));
            assert_eq!(cluster.store(follower).v3_floor(), oldest);
            cluster.put_100_keys(leader, "");
        }
    }
}

#[test]
fn one_view_may_exceed_the_cache_limit() {
    let mut cluster = Cluster::new(1);
    let [leader] = cluster.leader_first();
    // A separate store builds a view of 140 MiB at revision 2.
    let mut db = TestStore::new();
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
    let (_, view) = evaluate(db.store.read_v3(&Request::Kv(read_all_at(2)).into()));
    (0..2).for_each(|_| cluster.put_100_keys(leader, ""));
    cluster.input(leader, Input::CacheView(Box::new(view.unwrap())));
    let request = cluster.submit_v3(leader, Request::Kv(read_all_at(2)));
    assert!(cluster.outcome(request).is_cheap());
}

#[test]
fn a_list_that_is_given_up_again_and_again_loads_each_slice_once() {
    let mut db = TestStore::new();
    db.configure(|settings| settings.slice_bytes = 1);
    let put_all = |value| (0..20).map(move |number| put(&format!("k{number}"), value));
    db.run(txn(put_all("old"))).unwrap();
    let revision = db.store.v3_revision();
    let list = Request::Kv(read_all_at(revision));
    let expected = db.call(list.clone()).unwrap();
    for op in put_all("new") {
        db.run(op).unwrap();
    }
    db.restart();

    let mut member = Member::single_with(Setup {
        store: db.store.clone(),
        ..Setup::with_format(ClusterFormat::V3)
    });
    let mut loaded = Vec::new();
    let found = (1..=20).find_map(|attempt| {
        let request = member.call(list.clone());
        member.settle();
        let Ok(ReplyBody::V3(outcome)) = member.result(request) else {
            panic!("the list must be accepted");
        };
        let (result, view) = outcome.evaluate(|id| {
            if loaded.len() == 3 * attempt {
                return Err(v2::HistoryLost);
            }
            assert!(!loaded.contains(&id), "slice {id} is loaded again");
            loaded.push(id);
            Ok(db.tables.slices[&id].clone())
        });
        member.input(Input::CacheView(Box::new(view.unwrap())));
        result.ok()
    });
    assert!(loaded.len() > 10, "the list must need several attempts");
    assert_eq!(format_reply(&found.unwrap()), format_reply(&expected));
}

/// A *guarded* write is permitted only on a key or only on a directory.
#[test]
fn before_v3_is_activated_a_guarded_write_must_be_retried() {
    let mut cluster = Cluster::with_format(1, ClusterFormat::V2);
    let [leader] = cluster.leader_first();
    let put = v2::Put {
        path: path("/cfg/k"),
        content: v2::Content::Kept,
        when: v2::When::Exists,
        ttl: Some(Duration::from_secs(60)),
    };
    let refresh = command(Operation::Guarded {
        directory: false,
        write: v2::GuardedWrite::Put(put),
    });
    cluster.write(leader, set("/cfg/k")).unwrap();
    assert_eq!(cluster.write(leader, refresh), Err(RequestError::Busy));
}
