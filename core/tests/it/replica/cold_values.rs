//! Values that are only on disk: who waits for them, what happens if they are unreadable, and the
//! limits that follow from the members' capacities.

use std::mem;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use quorate_core::membership::ClusterFormat;
use quorate_core::replica::{Impairment, Input, MemoryLimit, ReplyBody};
use quorate_core::store::v3::{Delete, Error, KeyRange, Op, Range, Request};
use quorate_core::store::{Consistency, HistoryLost, Refusal};
use quorate_core::{Config, NodeId, RequestError};
use quorate_core_testing::{Checkpoint, Files};

use crate::fixtures::{refusal, seconds, set, set_sized};
use crate::harness::{Cluster, Member, Setup};

const VALUE_BYTES: usize = 2000;

fn limit_cache(member: &mut Member, bytes: u64) {
    let mut limit = MemoryLimit::new(1 << 30, 0);
    limit.cache_bytes_max = Some(bytes);
    member.update_policy(|policy| policy.memory = Some(limit));
}

/// A lone member with a cache of `cache_bytes`, and cold values at `/0` to `/9`.
fn cold_member(cache_bytes: u64) -> (Member, Arc<Files>) {
    let mut first = Member::single_with(Setup::with_format(ClusterFormat::V6));
    for number in 0..10 {
        let key = format!("/{number}");
        first.write(set_sized(&key, VALUE_BYTES)).unwrap();
    }
    let (store, files) = Checkpoint::of(first.store()).load_cold();
    assert_eq!(store.hash(), first.store().hash());
    assert_eq!(store.recompute_hash(), store.hash());
    let mut member = Member::single_with(Setup {
        config: Config::default(),
        format_max: ClusterFormat::V6,
        store,
    });
    limit_cache(&mut member, cache_bytes);
    (member, files)
}

/// Serves the member's requests for values, until it has no more.
fn serve_reads(member: &mut Member) {
    loop {
        member.settle();
        let requests = mem::take(&mut member.outputs.value_requests);
        if requests.is_empty() {
            return;
        }
        for request in requests {
            member.input(Input::ValuesRead(request.serve()));
        }
    }
}

#[test]
fn a_start_fills_the_cache_and_a_lower_limit_empties_it() {
    let (mut member, _files) = cold_member(1 << 20);
    let hash = member.store().hash();
    assert_eq!(member.store().cold_key_count(), 10);
    serve_reads(&mut member);
    assert_eq!(member.store().cached_bytes(), 10 * VALUE_BYTES as u64);

    let keys_bytes = member.store().memory_bytes();
    // The store is far larger than this limit, so the cache gets half of what the keys leave.
    limit_cache(&mut member, keys_bytes + 4 * VALUE_BYTES as u64);
    serve_reads(&mut member);
    assert_eq!(member.store().cold_key_count(), 9);
    assert_eq!(member.store().hash(), hash);
}

#[test]
fn a_value_that_was_read_stays_longer_than_the_others() {
    let (mut member, _files) = cold_member(1 << 20);
    serve_reads(&mut member);
    let keys_bytes = member.store().memory_bytes();
    let is_cold = |member: &Member| {
        let snapshot = member.store().snapshot();
        let (_, value) = snapshot.stored_key(&"/5".into()).unwrap();
        value.cold().is_some()
    };
    for values in (4..10).rev() {
        limit_cache(&mut member, keys_bytes + values * VALUE_BYTES as u64);
        serve_reads(&mut member);
        member.read("/5", Consistency::Linearizable);
        serve_reads(&mut member);
    }
    assert_eq!(member.store().cold_key_count(), 8);
    assert!(!is_cold(&member));
}

#[test]
fn a_write_that_needs_a_cold_value_delays_no_other() {
    let (mut member, _files) = cold_member(0);
    let overwrite = member.propose(set("/0"));
    member.write(set("/other")).unwrap();
    assert!(member.outputs.reply(overwrite).is_none());

    serve_reads(&mut member);
    let Ok(ReplyBody::Changed(event)) = member.result(overwrite) else {
        panic!("the overwrite must succeed");
    };
    let previous = event.previous.as_ref().and_then(|it| it.value.as_ref());
    assert_eq!(previous.map(|value| value.len()), Some(VALUE_BYTES));
}

#[test]
fn a_range_beyond_half_the_client_budget_is_refused_without_waiting_for_its_memory() {
    let (mut member, _files) = cold_member(0);
    let mut limit = MemoryLimit::new(1 << 30, 10 * VALUE_BYTES as u64).holding(1 << 20);
    limit.cache_bytes_max = Some(0);
    member.update_policy(|policy| {
        (policy.memory, policy.thresholds.inline_read_keys) = (Some(limit), 1);
    });
    for (limit, loaded_values, error) in [(5, 5, None), (6, 0, Some(Error::TooManyValues))] {
        let keys = KeyRange::new(b"/", b"0");
        let read = member.call(Request::Kv(Op::Range(Range {
            limit,
            ..keys.into()
        })));
        member.settle();
        let Ok(ReplyBody::V3(outcome)) = member.result(read) else {
            panic!("a v3 read has an outcome");
        };
        assert_eq!(outcome.evaluation_bytes() / VALUE_BYTES, loaded_values);
        assert_eq!(outcome.loaded_result_bytes(), loaded_values * VALUE_BYTES);
        assert_eq!(outcome.evaluate(|_| Err(HistoryLost)).0.err(), error);
    }
}

#[test]
fn the_record_of_a_deleted_cold_key_has_the_size_of_its_whole_encoding() {
    let (mut member, _files) = cold_member(0);
    member.call(Request::Kv(Op::Delete(Delete {
        keys: KeyRange::new(b"/0", b""),
        prev_kv: false,
    })));
    member.settle();
    let records = member.store().clone().take_changes().history;
    let record = records.last().unwrap();
    assert!(record.shared().is_none() && record.previous_reference().is_some());
    let encoded = record.split().join(member.store().source()).unwrap();
    assert_eq!(record.joined_bytes(), encoded.len());
    assert!(record.resident_bytes() < VALUE_BYTES / 10);
}

#[test]
fn an_unreadable_value_fails_only_the_requests_that_need_it() {
    let (mut member, files) = cold_member(0);
    files.are_corrupt.store(true, Ordering::Relaxed);
    let overwrite = member.propose(set("/0"));
    let read = member.read("/1", Consistency::Linearizable);
    serve_reads(&mut member);

    let read = member.outputs.reply(read).unwrap().unwrap().into_response();
    for error in [member.result(overwrite).unwrap_err(), read.unwrap_err()] {
        let cause = "values/0000000000 is corrupt".to_owned();
        assert_eq!(refusal(error), Refusal::Unreadable(cause));
    }
    member.write(set("/other")).unwrap();
}

#[test]
fn a_follower_that_has_lost_a_value_gets_a_snapshot_and_keeps_its_log() {
    let mut cluster = Cluster::new(3);
    let [leader, victim, other] = cluster.leader_first();
    cluster.update_policy(victim, |policy| policy.steps_aside = true);
    cluster.write(leader, set("/before")).unwrap();
    cluster.run_for(seconds(1));
    let log_start = cluster.replica(victim).raft().log_start();

    // Its log still counts, so the cluster needs no other follower meanwhile.
    cluster.stop(other);
    cluster.input(victim, Input::ValuesLost(true));
    cluster.write(leader, set("/meanwhile")).unwrap();
    let impairment = cluster.replica(victim).impairment();
    assert_eq!(impairment, Some(Impairment::ValueLost));

    cluster.run_for(seconds(3));
    assert_eq!(cluster.snapshots_sent, 1);
    assert!(cluster.replica(victim).is_switching_tables());
    assert_eq!(cluster.replica(victim).raft().log_start(), log_start);
    // Applying resumes with the next step.
    cluster.input(victim, Input::Deadline);
    cluster.write(victim, set("/after")).unwrap();
    assert_eq!(cluster.replica(victim).impairment(), None);
    assert_eq!(cluster.store(victim).hash(), cluster.store(leader).hash());
}

#[test]
fn a_leader_that_has_lost_a_value_hands_over() {
    let mut cluster = Cluster::new(3);
    let [first, ..] = cluster.leader_first::<3>();
    cluster.run_for(seconds(1));
    cluster.input(first, Input::ValuesLost(true));
    cluster.run_for(seconds(5));
    assert_ne!(cluster.leader(), first);
    assert_eq!(cluster.snapshots_sent, 1);
}

#[test]
fn the_default_quota_is_that_of_the_smallest_disk() {
    let is_refused = |result: Result<(), RequestError>| {
        result.is_err_and(|error| matches!(refusal(error), Refusal::QuotaExceeded { .. }))
    };
    let set_disk = |cluster: &mut Cluster, member: NodeId, bytes| {
        cluster.update_policy(member, |policy| {
            (policy.quota_bytes, policy.has_default_quota) = (Some(1000), true);
            policy.disk_bytes = Some(bytes);
        });
        cluster.run_for(seconds(6));
    };
    for (format, fits) in [(ClusterFormat::V5, false), (ClusterFormat::V6, true)] {
        let mut cluster = Cluster::with_format(3, format);
        let [large, small, _] = cluster.leader_first();
        set_disk(&mut cluster, large, 1 << 30);
        set_disk(&mut cluster, small, 10_000);
        assert!(is_refused(cluster.write(large, set_sized("/a", 20_000))));
        set_disk(&mut cluster, small, 30_000);
        let result = cluster.write(large, set_sized("/a", 20_000));
        assert_eq!(is_refused(result), !fits);
    }
}
