//! Tests v3 history: revisions of older v2 keys, compaction, retention, and the flow control of
//! watches.
//!
//! Keys are written as `key=value@create_revision/mod_revision/version`.

use std::iter::from_fn;

use quorate_core::raft::Payload;
use quorate_core::store::v3::{Error, KeyRange, Relation, Reply, Request, Target, WatchUpdate};
use quorate_core::store::{Content, Filter, Settings, Store, WatchOutput, When};
use quorate_core::{V2Index, WatchId};

use super::requests::{delete, format_kvs, keys, put, read_all_at, txn, txn_if};
use super::test_store::{STREAM, TestStore};
use crate::fixtures::{path, seconds, set_value, v2_put};

#[test]
fn existing_v2_keys_get_revisions_when_v3_is_activated() {
    let mut db = TestStore::from_store(Store::new());
    db.write(set_value("/a", "1"));
    db.write(set_value("/b", "2"));
    assert_eq!(db.run(read_all_at(0)), Err(Error::NotCapable));
    db.activate_v3();
    db.watch(WatchId(1), KeyRange::all(), 3, 1);
    db.write(set_value("/a", "3"));
    db.restart();
    assert_eq!(db.watch_updates(), ["created 3", "/a=3@2/4/2"]);
    assert_eq!(format_kvs(&db.kvs_at(3)), "/a=1@2/2/1 /b=2@3/3/1");
    assert_eq!(db.run(read_all_at(2)), Err(Error::Compacted));
}

#[test]
fn compaction_keeps_the_deletes_of_its_own_revision() {
    let mut db = TestStore::new();
    db.run(put("a", "1")).unwrap();
    db.run(delete("a", "")).unwrap();
    for (revision, expected) in [
        (4, Err(Error::FutureRevision)),
        (3, Ok(Reply::Done)),
        (3, Err(Error::Compacted)),
    ] {
        assert_eq!(db.call(Request::Compact(revision)), expected);
        db.restart();
    }
    db.watch(WatchId(1), KeyRange::all(), 2, 1);
    db.watch(WatchId(2), KeyRange::all(), 3, 1);
    assert_eq!(
        db.watch_updates(),
        ["created 3", "compacted 3", "created 3", "a=@0/3/0"]
    );
    assert_eq!(
        db.store.oldest().0,
        1,
        "v3 compaction leaves v2 history alone"
    );
}

/// The event of the newest revision is exempt from the age limit of history, but not from its size
/// limit. TTL refreshes add v2 events without creating a revision.
#[test]
fn the_newest_revision_outlives_the_age_limit_but_not_endless_refreshes() {
    let mut db = TestStore::new();
    db.configure(|settings| {
        settings.slice_bytes = 1;
        settings.history_bytes = 1000;
    });
    db.run(put("/a", "1")).unwrap();
    db.run(put("/a", "2")).unwrap();
    db.now = db.now + 2 * Settings::default().history_age;
    db.apply(Payload::Empty);
    db.restart();
    assert_eq!((db.store.v3_floor(), db.store.oldest().0), (3, 3));
    db.watch(WatchId(1), KeyRange::all(), 3, 1);
    assert_eq!(db.watch_updates(), ["created 3", "/a=2@2/3/2"]);
    for _ in 0..100 {
        db.write(v2_put("/a", Content::Kept, When::Exists, Some(seconds(9))));
    }
    assert!(db.store.history_bytes() <= 1000);
    assert_eq!(format_kvs(&db.kvs_at(3)), "/a=2@2/3/2");
}

#[test]
fn progress_waits_for_a_watch_without_credit() {
    let mut db = TestStore::new();
    db.watch(WatchId(1), keys("a", "c"), 0, 1);
    for op in [
        txn([put("a", ""), put("b", "")]),
        put("a", ""),
        put("z", ""),
    ] {
        db.run(op).unwrap();
    }
    db.watches.request_progress_v3(STREAM);
    db.watches.progress(&db.store, WatchId(1));
    assert_eq!(db.watch_updates(), ["created 1", "a=@2/2/1 b=@2/2/1"]);
    db.watches.credit(&db.store, WatchId(1), 1 << 20);
    assert_eq!(db.watch_updates(), ["a=@2/3/2", "progress 4"]);
    db.watch(WatchId(2), keys("a", ""), 6, 1);
    db.watches.request_progress_v3(STREAM);
    assert_eq!(db.watch_updates(), ["created 4"]);
}

#[test]
fn a_batch_tells_whether_its_watch_has_caught_up() {
    let mut db = TestStore::new();
    // A row costs a little over 256 bytes of credit.
    db.watch(WatchId(1), keys("a", ""), 0, 400);
    for key in ["a", "a", "a", "a", "z"] {
        db.run(put(key, "")).unwrap();
    }
    // The added credit, and the batches that follow: each with its revision and `caught_up_at`.
    let steps = [
        (0, vec![(2, Some(2)), (3, None)]),
        (200, vec![(4, None)]),
        (1 << 20, vec![(5, Some(6))]),
    ];
    for (credit, expected) in steps {
        db.watches.credit(&db.store, WatchId(1), credit);
        let mut batches = Vec::new();
        for notification in db.poll_watches() {
            if let WatchUpdate::Events(batch) = notification.update {
                batches.push((batch.revision(), batch.caught_up_at()));
            }
        }
        assert_eq!(batches, expected, "after a credit of {credit}");
    }
}

#[test]
fn a_large_revision_reaches_the_watchers_of_both_apis() {
    let mut db = TestStore::new();
    for number in 0..20_000 {
        db.run(put(&format!("/{number:05}"), "")).unwrap();
    }
    db.watch_v2();
    db.watch(WatchId(1), keys("/00007", "/00009"), 0, 1);
    db.store.defer_removals(1.try_into().ok());
    db.run(txn_if(
        KeyRange::all(),
        Relation::Less,
        Target::Mod(20_001),
        vec![delete("/", "0")],
    ))
    .unwrap();
    assert_eq!(
        db.store.key_count(),
        20_000,
        "the last key fails the comparison"
    );
    db.run(delete("/", "0")).unwrap();
    db.store.finish_backlog();
    assert_eq!(
        db.watch_updates(),
        ["created 20001", "/00007=@0/20002/0 /00008=@0/20002/0"]
    );
    assert!(
        db.v2_events
            .iter()
            .map(|event| event.id.index().0)
            .eq(20_001..=40_000)
    );
}

/// An import makes all watches scan history again. Reads in flight still count against the limit.
#[test]
fn an_import_does_not_repeat_the_history_reads_in_flight() {
    let new_reads = |db: &mut TestStore| {
        from_fn(|| db.watches.poll(&db.store))
            .filter(|output| matches!(output, WatchOutput::ReadHistory { .. }))
            .count()
    };
    let mut db = TestStore::new();
    db.configure(|settings| settings.slice_bytes = 1);
    db.write(set_value("/a", "1"));
    db.run(delete("/a", "")).unwrap();
    db.restart();
    let filter = Filter {
        path: path("/"),
        recursive: true,
    };
    db.watches
        .open(&db.store, WatchId(1), filter, Some(V2Index(1)), 100);
    db.watch(WatchId(2), KeyRange::all(), 0, u32::MAX);
    assert_eq!(new_reads(&mut db), 1);

    let import = Request::Import {
        revision: 100,
        kvs: Vec::new(),
    };
    db.call(import).unwrap();
    assert_eq!(new_reads(&mut db), 0);
    assert_eq!(db.watches.slices_needed(), 1);
}
