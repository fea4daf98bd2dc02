//! Tests the v2 and v3 APIs on the same keys: reads, watches, checkpoints and backups must all
//! agree.

use std::collections::BTreeMap;

use quorate_core::raft::Payload;
use quorate_core::rng::Rng;
use quorate_core::store::v3::{
    Error, KeyRange, KeyValue, Op, Put, Request, WatchEvent, WatchUpdate,
};
use quorate_core::store::{Audience, Content, Path, When, backup};
use quorate_core::{ClusterTime, WatchId};

use super::requests::{
    delete, format_kvs, keys, put, put_with_lease, read_all_at, txn, v3_command,
};
use super::test_store::TestStore;
use crate::fixtures::{delete_tree, path, random_index, seconds, set_value, v2_put};

/// Keys that are also v2 paths.
const PATHS: [&str; 7] = ["/a", "/a/b", "/a/b/c", "/a/b/d", "/a/c", "/a!", "/b/c"];
const V3_ONLY_KEYS: [&str; 6] = ["\0", "\0cluster", "/", "/a/", "/a//b", "z"];

fn pick<T: Clone>(rng: &mut Rng, items: &[T]) -> T {
    items[random_index(rng, items.len())].clone()
}

fn random_op(rng: &mut Rng) -> Op {
    let names = [&PATHS[..], &PATHS, &V3_ONLY_KEYS].concat();
    let key = pick(rng, &names);
    match rng.below(12) {
        0 => delete(key, pick(rng, &names)),
        1 | 2 => delete(key, ""),
        3 => Op::Put(Put {
            key: key.into(),
            ignore_lease: true,
            ..Put::default()
        }),
        4 => read_all_at(rng.below(20).cast_signed()),
        _ => put_with_lease(key, &rng.below(99).to_string(), pick(rng, &[0, 0, 1, -1])),
    }
}

fn random_payload(rng: &mut Rng, now: ClusterTime) -> Payload {
    let (id, key) = (pick(rng, &[1, -1]), pick(rng, &PATHS));
    let request = match rng.below(20) {
        0 => {
            return Payload::Expire {
                limit: 2,
                until: now,
            };
        }
        1 | 2 => return Payload::Command(delete_tree(key).into()),
        3..=6 => {
            let content = pick(
                rng,
                &[
                    Content::Value("v2".into()),
                    Content::Directory,
                    Content::Kept,
                ],
            );
            let when = pick(rng, &[When::Always, When::Exists]);
            let ttl = pick(rng, &[None, Some(seconds(3))]);
            return Payload::Command(v2_put(key, content, when, ttl).into());
        }
        7 | 8 => Request::Grant { id, ttl: 20 },
        9 => pick(rng, &[Request::Revoke(id), Request::Renew(vec![id])]),
        10..=13 => Request::Kv(txn([random_op(rng), random_op(rng), random_op(rng)])),
        _ => Request::Kv(random_op(rng)),
    };
    Payload::Command(v3_command(request).into())
}

/// Replays a watch and compares the result with the state at every revision.
fn check_v3_watch(
    events: Vec<WatchEvent>,
    range: &KeyRange,
    states: &BTreeMap<i64, Vec<KeyValue>>,
) {
    let (mut mirror, mut events) = (BTreeMap::new(), events.into_iter().peekable());
    for (&revision, state) in states {
        while let Some(event) = events.next_if(|event| event.kv.mod_revision <= revision) {
            let old = if event.is_delete {
                mirror.remove(&event.kv.key)
            } else {
                mirror.insert(event.kv.key.clone(), event.kv)
            };
            assert_eq!(old, event.prev_kv);
        }
        assert!(
            mirror
                .values()
                .eq(state.iter().filter(|kv| range.contains(&kv.key)))
        );
    }
}

/// Replays the v2 watch and compares the result with a listing.
fn check_v2_watch(db: &TestStore) {
    let mut mirror = BTreeMap::<Path, _>::new();
    for event in &db.v2_events {
        assert_eq!(event.audience, Audience::Everyone);
        mirror.remove(&event.path);
        if event.action.removes() {
            mirror.retain(|path, _| path.below(&event.path).is_none());
        } else if let Some(value) = &event.node.value {
            mirror.insert(event.path.clone(), value.clone());
        }
    }
    let (_, listing) = db.store.list(&Path::root(), true).unwrap();
    let listing = listing.unwrap();
    assert_eq!(
        mirror,
        listing
            .map(Result::unwrap)
            .filter_map(|child| Some((child.path, child.node.value?)))
            .collect()
    );
}

#[test]
fn reads_watches_checkpoints_and_backups_agree_however_the_work_is_divided() {
    let ranges = [
        KeyRange::all(),
        keys("/a/", "/a0"),
        keys("/a/b", ""),
        keys("/a", "/a/c"),
    ];
    for seed in 0..100 {
        let mut rng = Rng::new(seed);
        // Both stores apply the same entries: `db` at once, and `stepped` in the smallest steps.
        let [mut db, mut stepped] = [(); 2].map(|()| {
            let mut db = TestStore::new();
            db.configure(|settings| settings.slice_bytes = 600);
            db.watch_v2();
            db
        });
        stepped.store.defer_removals(1.try_into().ok());
        for (id, range) in (0..).zip(&ranges) {
            stepped.watch(WatchId(id), range.clone(), 0, u32::MAX);
        }
        // The keys at each revision.
        let mut states = BTreeMap::new();
        for step in 1..=150 {
            db.now = db.now + seconds(1);
            stepped.now = db.now;
            let payload = random_payload(&mut rng, db.now);
            assert_eq!(
                db.apply(payload.clone()),
                stepped.apply(payload),
                "seed {seed}"
            );
            let state = db.kvs_at(0);
            assert_eq!(
                *states
                    .entry(db.store.v3_revision())
                    .or_insert(state.clone()),
                state
            );
            if step % 10 == 0 {
                db.restart();
                db.poll_watches();
                check_v2_watch(&db);
            }
        }
        stepped.restart();
        assert_eq!(db.tables.rows, stepped.tables.rows, "seed {seed}");
        for (&revision, state) in &states {
            assert_eq!(db.kvs_at(revision), *state, "seed {seed}");
        }
        for (id, range) in (0..).zip(&ranges) {
            db.watch(WatchId(id), range.clone(), 1, u32::MAX);
        }
        for notifications in [db.poll_watches(), stepped.poll_watches()] {
            for (id, range) in (0..).zip(&ranges) {
                let mut events = Vec::new();
                for notification in notifications
                    .iter()
                    .filter(|notification| notification.watch == Some(WatchId(id)))
                {
                    if let WatchUpdate::Events(batch) = &notification.update {
                        events.extend(batch.events());
                    }
                }
                check_v3_watch(events, range, &states);
            }
        }
        assert_eq!(db.v2_events, stepped.v2_events);
        check_restore(&mut db);
    }
}

/// Restores a backup of `db`, and checks its keys and its raised revision.
fn check_restore(db: &mut TestStore) {
    let (index, revision) = (db.store.revision().0, db.store.v3_revision());
    let records = Vec::from_iter(db.store.snapshot().into_backup().map(Result::unwrap));
    let mut restored = TestStore::from_store(backup::load(index, records.clone()).unwrap());
    assert_eq!(
        Vec::from_iter(restored.store.snapshot().into_backup().map(Result::unwrap)),
        records
    );
    // Raising the index a second time changes nothing.
    for _ in 0..2 {
        restored.store.advance_restored(index + 1000);
        restored.restart();
        assert_eq!(restored.store.v3_revision(), revision + 1000);
    }
    assert_eq!(restored.kvs_at(0), db.kvs_at(0));
    assert_eq!(
        restored.run(read_all_at(revision + 999)),
        Err(Error::Compacted)
    );
}

#[test]
fn a_directory_hides_a_key_with_the_same_path_from_v2_while_it_exists() {
    let mut db = TestStore::new();
    db.watch_v2();
    db.write(set_value("/a", "1"));
    db.run(put("/a/b/c", "2")).unwrap();
    db.run(put("/a", "3")).unwrap();
    db.run(delete("/a/b/c", "")).unwrap();
    db.poll_watches();
    let events = db
        .v2_events
        .iter()
        .map(|event| format!("{} {} {}", event.id.index(), event.action, event.path));
    assert_eq!(
        Vec::from_iter(events),
        [
            "1 set /a",
            "2 delete /a",
            "3 set /a/b/c",
            "5 delete /a/b/c",
            "6 set /a"
        ]
    );
    assert_eq!(format_kvs(&db.kvs_at(5)), "/a=3@2/4/2");
}

#[test]
fn a_v2_write_makes_its_parents_permanent_and_a_v2_delete_spares_v3_only_keys() {
    let mut db = TestStore::new();
    db.run(txn([put("/a/b/c", ""), put("/a//c", "")])).unwrap();
    db.write(set_value("/a/b/c", ""));
    db.run(delete("/a/b/c", "")).unwrap();
    assert!(db.store.get(&path("/a/b"), false).is_ok());
    db.write(delete_tree("/a"));
    assert_eq!(
        (db.store.v3_revision(), &*format_kvs(&db.kvs_at(0))),
        (4, "/a//c=@2/2/1")
    );
}
