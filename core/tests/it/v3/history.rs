//! Activation, compaction, retention, and the flow control of watches.

use super::*;

#[test]
fn old_keys_derive_their_revisions_at_activation() {
    let mut db = Fixture::of(Store::new());
    db.v2(v2_set("/a", "1"));
    db.v2(v2_set("/b", "2"));
    assert_eq!(db.run(all_at(0)), Err(Error::NotCapable));
    db.activate();
    db.watch(1, KeyRange::all(), 3, 1);
    db.v2(v2_set("/a", "3"));
    db.restart();
    assert_eq!(db.updates(), ["created 3", "/a=3@2/4/2"]);
    assert_eq!(show_kvs(&db.kvs(3)), "/a=1@2/2/1 /b=2@3/3/1");
    assert_eq!(db.run(all_at(2)), Err(Error::Compacted));
}

#[test]
fn after_a_restart_only_the_first_read_of_an_absent_key_loads_every_slice() {
    let mut db = Fixture::new();
    db.v2(Operation::Configure(Settings {
        slice_bytes: 1024,
        ..Settings::default()
    }));
    db.run(put("gone", "old")).unwrap();
    let revision = db.store.v3_revision();
    for number in 0..200 {
        db.run(put(&format!("k{number}"), "value")).unwrap();
    }
    db.run(delete("gone", "")).unwrap();
    for number in 0..50 {
        db.run(put(&format!("k{number}"), "other")).unwrap();
    }
    db.restart();
    let read = |key: &str| {
        let range = Range {
            revision,
            ..keys(key, "").into()
        };
        let (call, mut loads) = (Request::Kv(Op::Range(range)).into(), 0);
        let (reply, _) = db.store.read_v3(&call).evaluate(|id| {
            loads += 1;
            Ok(db.slices[&id].clone())
        });
        let Ok(Reply::Kv(OpResult::Range { kvs, .. })) = reply else {
            panic!("{reply:?}")
        };
        (kvs.len(), loads)
    };
    let (found, slices) = read("absent");
    assert!(
        found == 0 && slices >= 10,
        "{found} keys from {slices} slices"
    );
    for (key, expected) in [("absent", 0), ("also absent", 0), ("gone", 1)] {
        let (found, loads) = read(key);
        assert!(
            found == expected && loads <= expected + 1,
            "{key}: {found}, {loads}"
        );
    }
}

#[test]
fn compaction_keeps_the_deletes_of_its_own_revision() {
    let mut db = Fixture::new();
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
    db.watch(1, KeyRange::all(), 2, 1);
    db.watch(2, KeyRange::all(), 3, 1);
    assert_eq!(
        db.updates(),
        ["created 3", "compacted 3", "created 3", "a=@0/3/0"]
    );
    assert_eq!(db.store.oldest().0, 1);
}

#[test]
fn the_newest_revision_outlives_the_age_limit_but_not_endless_refreshes() {
    let mut db = Fixture::new();
    db.v2(Operation::Configure(Settings {
        slice_bytes: 1,
        history_bytes: 1000,
        ..Settings::default()
    }));
    db.run(put("/a", "1")).unwrap();
    db.run(put("/a", "2")).unwrap();
    db.now = db.now + 2 * Settings::default().history_age;
    db.apply(Payload::Empty);
    db.restart();
    assert_eq!((db.store.v3_floor(), db.store.oldest().0), (3, 3));
    db.watch(1, KeyRange::all(), 3, 1);
    assert_eq!(db.updates(), ["created 3", "/a=2@2/3/2"]);
    for _ in 0..100 {
        db.v2(v2_put("/a", v2::Content::Kept, v2::When::Exists, Some(9)));
    }
    assert!(db.store.history_bytes() <= 1000);
    assert_eq!(show_kvs(&db.kvs(3)), "/a=2@2/3/2");
}

#[test]
fn progress_waits_for_a_watch_without_credit() {
    let mut db = Fixture::new();
    db.watch(1, keys("a", "c"), 0, 1);
    for op in [
        txn([put("a", ""), put("b", "")]),
        put("a", ""),
        put("z", ""),
    ] {
        db.run(op).unwrap();
    }
    db.watches.request_progress_v3(0);
    db.watches.progress(&db.store, WatchId(1));
    assert_eq!(db.updates(), ["created 1", "a=@2/2/1 b=@2/2/1"]);
    db.watches.credit(&db.store, WatchId(1), 1 << 20);
    assert_eq!(db.updates(), ["a=@2/3/2", "progress 4"]);
    db.watch(2, keys("a", ""), 6, 1);
    db.watches.request_progress_v3(0);
    assert_eq!(db.updates(), ["created 4"]);
}

#[test]
fn a_large_revision_reaches_the_watchers_of_both_apis() {
    let mut db = Fixture::new();
    for number in 0..20_000 {
        db.run(put(&format!("/{number:05}"), "")).unwrap();
    }
    db.watch_v2();
    db.watch(1, keys("/00007", "/00009"), 0, 1);
    db.store.defer_removals(1.try_into().ok());
    db.run(when(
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
        db.updates(),
        ["created 20001", "/00007=@0/20002/0 /00008=@0/20002/0"]
    );
    assert!(
        db.v2_events
            .iter()
            .map(|it| it.id.index().0)
            .eq(20_001..=40_000)
    );
}
