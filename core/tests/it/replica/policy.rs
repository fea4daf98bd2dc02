//! Tests the settings in a member's local `Policy`: dividing large removals into steps, the storage
//! quota, watch credit, the eviction of history when disk space is short, and reserving the first
//! v2 indexes.

use std::num::NonZeroUsize;

use quorate_core::raft::MessageBody;
use quorate_core::replica::{Input, MemoryLimit, ReplyBody};
use quorate_core::store::{
    Append, Command, Consistency, Content, Operation, Publish, Refusal, When, slices_to_evict,
};
use quorate_core::{
    ClusterTime, Config, Duration, EndReason, Index, LogId, NodeId, V2Index, WatchId,
};

use crate::fixtures::{
    PRE_VOTE_GRANTED, VOTE_GRANTED, command, delete_tree, millis, path, refusal, seconds, set,
    set_sized, set_slice_bytes, v2_put, with_id,
};
use crate::harness::{EndedWatch, Member};

const TTL: Duration = seconds(1);

#[derive(Clone, Copy, PartialEq)]
enum Removal {
    Delete,
    Expiry,
}

fn mkdir(key: &str, ttl: Option<Duration>) -> Command {
    v2_put(key, Content::Directory, When::Missing, ttl)
}

#[track_caller]
fn assert_over_quota(member: &mut Member, command: Command) {
    let error = member
        .write(command)
        .expect_err("the write exceeds the quota");
    assert!(matches!(refusal(error), Refusal::QuotaExceeded { .. }));
}

#[test]
fn writes_complete_while_a_large_removal_is_being_recorded() {
    for removal in [Removal::Delete, Removal::Expiry] {
        let mut member = Member::single(Config::default());
        member.update_policy(|policy| policy.removal_step = NonZeroUsize::new(10));
        member.write(mkdir("/big", Some(TTL))).unwrap();
        for number in 0..1000 {
            member.write(set(&format!("/big/{number}"))).unwrap();
        }
        let (before_removal, during_removal) = (WatchId(1), WatchId(2));
        member.watch(before_removal, "/big/999", None, 9);
        member.settle();
        match removal {
            Removal::Delete => _ = member.propose(delete_tree("/big")),
            Removal::Expiry => {
                member.advance_clock(TTL + millis(50));
                member.input(Input::Deadline);
            }
        }
        member.poll();
        assert_eq!(member.store().key_count(), 0);

        member.watch(during_removal, "/big", None, 9);
        member.poll();
        let write = member.propose(set("/big/999"));
        member.poll();
        assert_eq!(member.changed_index(write), V2Index(1003));
        assert!(member.store().has_backlog());

        let steps = member.settle();
        assert!(
            steps >= 90,
            "1000 keys must take about 100 steps, not {steps}"
        );
        let expected = [
            (before_removal, V2Index(1002)),
            (before_removal, V2Index(1003)),
            (during_removal, V2Index(1003)),
        ];
        assert_eq!(member.outputs.v2_events, expected);
        assert_eq!(member.store().hash(), member.store().recompute_hash());
    }
}

/// The TTLs below a removed directory stay queued until an expiry discards them.
#[test]
fn expiry_discards_the_ttls_of_removed_keys_in_steps_with_the_same_result() {
    let queued_ttls = |member: &Member| member.store().due_from(ClusterTime::ZERO).count();
    for removal in [Removal::Delete, Removal::Expiry] {
        let [in_steps, at_once] = [NonZeroUsize::new(10), None].map(|removal_step| {
            let mut member = Member::single(Config::default());
            member.update_policy(|policy| policy.removal_step = removal_step);
            member.write(mkdir("/big", Some(TTL))).unwrap();
            for number in 0..2500 {
                member
                    .write(mkdir(&format!("/big/{number}"), Some(TTL)))
                    .unwrap();
            }
            member.write(mkdir("/big0", Some(TTL))).unwrap();
            if removal == Removal::Delete {
                member.propose(delete_tree("/big"));
                member.poll();
            }

            member.advance_clock(TTL + millis(50));
            for _ in 0..2 {
                let before = queued_ttls(&member);
                member.step();
                let skipped = before - queued_ttls(&member);
                assert!(
                    removal_step.is_none() || (1000..1100).contains(&skipped),
                    "a step must skip about 1000 TTLs, not {skipped}"
                );
            }
            member
                .write(mkdir("/big0", None))
                .expect("the old directory has expired first");
            assert_eq!(queued_ttls(&member), 0);
            let store = member.store();
            (store.applied(), store.revision(), store.hash())
        });
        assert_eq!(in_steps, at_once);
    }
}

#[test]
fn a_listing_is_unaffected_by_later_writes() {
    let mut member = Member::single(Config::default());
    for key in ["/d/a/x", "/d/a!", "/d/_hidden/x", "/d/`", "/d0"] {
        member.write(set(key)).unwrap();
    }
    let read = member.read("/d", Consistency::Linearizable);
    member.settle();
    let Ok(ReplyBody::Found {
        children: Some(listing),
        ..
    }) = member.result(read)
    else {
        panic!("expected a directory listing");
    };
    member.write(delete_tree("/d")).unwrap();
    let paths: Vec<_> = listing.map(|node| node.unwrap().path.to_string()).collect();
    assert_eq!(paths, ["/d/`", "/d/a", "/d/a!"]);
}

#[test]
fn above_the_quota_only_growth_is_refused() {
    let mut member = Member::single(Config::default());
    let first_write = with_id("id", set_sized("/a", 9000));
    member.write(first_write.clone()).unwrap();
    member.update_policy(|policy| policy.quota_bytes = Some(2000));
    for growth in [set_sized("/b", 0), set_sized("/a", 9001), mkdir("/d", None)] {
        assert_over_quota(&mut member, growth);
    }
    member
        .write(set_sized("/a", 9000))
        .expect("a value of the same size is accepted");
    member
        .write(set_sized("/a", 5000))
        .expect("a smaller value is accepted");
    let retry = member.propose(first_write);
    member.settle();
    assert_eq!(
        member.changed_index(retry),
        V2Index(1),
        "a retry gets its stored response"
    );
    member.write(delete_tree("/a")).unwrap();

    // The root, the implied parent and the key cost 128 bytes each, plus their paths.
    let largest_value = 2000 - 3 * 128 - "/".len() - "/d".len() - "/d/k".len();
    assert_over_quota(&mut member, set_sized("/d/k", largest_value + 1));
    member.write(set_sized("/d/k", largest_value)).unwrap();
    assert_eq!(member.store().live_bytes(), 2000);
}

#[test]
fn an_in_order_key_in_the_root_may_fill_the_quota_exactly() {
    let post = |bytes| {
        command(Operation::Append(Append {
            directory: path("/"),
            value: Some(vec![b'x'; bytes].into()),
            ttl: None,
        }))
    };
    let mut member = Member::single(Config::default());
    member.update_policy(|policy| policy.quota_bytes = Some(2000));
    let largest_value = 2000 - 2 * 128 - "/".len() - "/00000000000000000001".len();
    assert_over_quota(&mut member, post(largest_value + 1));
    member.write(post(largest_value)).unwrap();
    assert_eq!(member.store().live_bytes(), 2000);
}

#[test]
fn writes_in_flight_count_against_the_quota() {
    let mut member = Member::single(Config::default());
    member.update_policy(|policy| policy.quota_bytes = Some(2000));
    member.propose(set_sized("/a", 1000));
    assert_over_quota(&mut member, set_sized("/b", 1000));
    member
        .write(set_sized("/b", 500))
        .expect("a completed write is not counted twice");
}

#[test]
fn large_events_use_more_watch_credit() {
    let mut member = Member::single(Config::default());
    member.update_policy(|policy| policy.watch_credit_bytes = NonZeroUsize::new(100));
    member.watch(WatchId(1), "/", None, 8);
    for key in ["/a", "/b", "/c", "/d"] {
        member.write(set_sized(key, 500)).unwrap();
    }
    assert_eq!(member.outputs.v2_events.len(), 2);
    member.input(Input::Credit {
        watch: WatchId(1),
        events: 6,
    });
    member.settle();
    assert_eq!(member.outputs.v2_events.len(), 3);
}

#[test]
fn evicted_history_is_reported_as_cleared() {
    let mut member = Member::single(Config {
        history_hot_bytes: 0,
        ..Config::default()
    });
    member.write(set_slice_bytes(1)).unwrap();
    for _ in 0..5 {
        member.write(set("/a")).unwrap();
    }
    member.run_for(Config::default().checkpoint_interval);
    assert_eq!(member.outputs.checkpoints.len(), 1);
    let hash = member.store().hash();

    member.input(Input::HistoryEvicted {
        through: V2Index(3),
    });
    member.watch(WatchId(1), "/", Some(V2Index(3)), 9);
    member.settle();
    let expected = EndedWatch {
        watch: WatchId(1),
        reason: EndReason::Cleared { oldest: V2Index(4) },
        resume: V2Index(3),
    };
    assert_eq!(member.outputs.ended_watches, [expected]);
    assert_eq!(
        member.store().hash(),
        hash,
        "eviction does not change the replicated state"
    );
}

#[test]
fn under_disk_pressure_a_large_delete_is_checkpointed_at_once() {
    let mut member = Member::single(Config {
        checkpoint_bytes: 10_000,
        ..Config::default()
    });
    // With this limit, a large delete would make a checkpoint due on any disk.
    member.update_policy(|policy| policy.checkpoint_backlog_max = None);
    member.write(set_sized("/a", 10_000)).unwrap();
    member.write(delete_tree("/a")).unwrap();
    assert_eq!(member.outputs.checkpoints.len(), 1);
    member.input(Input::DiskPressure(true));
    member.settle();
    assert_eq!(member.outputs.checkpoints.len(), 2);
    member.write(set("/a")).unwrap();
    assert_eq!(
        member.outputs.checkpoints.len(),
        2,
        "small changes still wait"
    );
}

#[test]
fn no_more_history_is_evicted_than_needed() {
    let (slice_bytes, needed_bytes) = ([10, 20, 30], 100);
    for (free_bytes, expected) in [(100, 0), (99, 1), (90, 1), (89, 2), (0, 3)] {
        let evicted = slices_to_evict(slice_bytes, free_bytes, needed_bytes);
        assert_eq!(evicted, expected, "with {free_bytes} bytes free");
    }
}

/// The reservation creates and deletes a hidden directory, so that clients start at index 3.
#[test]
fn only_a_new_cluster_reserves_the_first_indexes() {
    let publish = command(Operation::Publish(Publish {
        member: NodeId(1),
        name: "m1".into(),
        client_urls: vec![],
    }));
    let interrupted_reservation = mkdir("/_quorate_bootstrap", None);
    for (earlier_write, expected_index) in [
        (None, 3),
        (Some(interrupted_reservation), 3),
        (Some(publish), 1),
        (Some(set("/a")), 2),
    ] {
        let mut member = Member::single(Config::default());
        if let Some(command) = earlier_write {
            member.write(command).unwrap();
        }
        member.update_policy(|policy| policy.reserve_first_indexes = true);
        let write = member.propose(set("/a"));
        member.settle();
        assert_eq!(member.changed_index(write), V2Index(expected_index));
        let records = member.store().snapshot().into_blank_backup();
        let paths = Vec::from_iter(records.filter_map(|it| Some(it.node()?.path.to_string())));
        assert_eq!(paths, ["/a"], "no other key or directory exists");
    }
}

/// The next input may be one that must have no effect, such as a disruptive vote request.
#[test]
fn the_first_indexes_are_reserved_by_the_input_that_elects_the_leader() {
    let mut member = Member::first_of(3);
    member.update_policy(|policy| policy.reserve_first_indexes = true);
    member.start_campaign();
    member.deliver(2, 1, PRE_VOTE_GRANTED);
    member.receive(2, 1, VOTE_GRANTED);
    let last = member.replica.raft().last();
    assert_eq!(last.index, Index(3), "an empty entry and two commands");
    let vote = MessageBody::Vote {
        last: LogId::ZERO,
        transfer: false,
    };
    member.receive(3, 2, vote);
    assert_eq!(member.replica.raft().last(), last);
}

/// Fills a member whose quota of `QUOTA` bytes just fits in its memory, and returns the live bytes.
fn fill_memory(member: &mut Member, value_bytes: usize) -> u64 {
    const QUOTA: u64 = 200_000;
    member.update_policy(|policy| {
        policy.quota_bytes = Some(QUOTA);
        policy.memory = Some(MemoryLimit::new(0, 0).holding(QUOTA));
    });
    let write = |number| set_sized(&format!("/keys/{number}"), value_bytes);
    let count = (0..)
        .take_while(|&it| member.write(write(it)).is_ok())
        .count();
    assert_over_quota(member, write(count));
    member.replica.store().live_bytes()
}

#[test]
fn small_keys_are_refused_when_they_fill_the_memory_and_large_ones_at_the_quota() {
    let mut member = Member::single(Config::default());
    assert!(fill_memory(&mut member, 2048) > 197_000);
    assert_eq!(member.replica.quota_bytes(), Some(200_000));
    member.write(delete_tree("/keys")).unwrap();

    let live_bytes = fill_memory(&mut member, 32);
    assert!((130_000..150_000).contains(&live_bytes), "{live_bytes}");
    let shown = member.replica.quota_bytes().unwrap();
    assert!((live_bytes..live_bytes + 300).contains(&shown), "{shown}");
}

#[test]
fn a_member_with_more_keys_than_memory_takes_overwrites_and_deletes() {
    let mut member = Member::single(Config::default());
    fill_memory(&mut member, 32);
    let limit = MemoryLimit::new(0, 0).holding(1_000);
    member.update_policy(|policy| policy.memory = Some(limit));
    assert_over_quota(&mut member, set("/new"));
    member.write(set_sized("/keys/0", 32)).unwrap();
    member.write(delete_tree("/keys")).unwrap();
    member.write(set("/new")).unwrap();
}
