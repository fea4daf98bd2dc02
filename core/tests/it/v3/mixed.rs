//! Both APIs on the same keys: all views of the store must agree.

use quorate_core::rng::Rng;
use quorate_core::store::backup;

use super::*;

const PATHS: [&str; 7] = ["/a", "/a/b", "/a/b/c", "/a/b/d", "/a/c", "/a!", "/b/c"];
const OTHERS: [&str; 6] = ["\0", "\0cluster", "/", "/a/", "/a//b", "z"];

fn pick<T: Clone>(rng: &mut Rng, items: &[T]) -> T {
    items[usize::try_from(rng.below(items.len() as u64)).unwrap()].clone()
}

fn random_op(rng: &mut Rng) -> Op {
    let names = [&PATHS[..], &PATHS, &OTHERS].concat();
    let key = pick(rng, &names);
    match rng.below(12) {
        0 => delete(key, pick(rng, &names)),
        1 | 2 => delete(key, ""),
        3 => Op::Put(Put {
            key: key.into(),
            ignore_lease: true,
            ..Put::default()
        }),
        4 => all_at(rng.below(20).cast_signed()),
        _ => leased(key, &rng.below(99).to_string(), pick(rng, &[0, 0, 1, -1])),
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
        1 | 2 => return payload(v2_delete(key)),
        3..=6 => {
            let content = pick(
                rng,
                &[
                    v2::Content::Value("v2".into()),
                    v2::Content::Directory,
                    v2::Content::Kept,
                ],
            );
            let when = pick(rng, &[v2::When::Always, v2::When::Exists]);
            return payload(v2_put(key, content, when, pick(rng, &[None, Some(3)])));
        }
        7 | 8 => Request::Grant { id, ttl: 20 },
        9 => pick(rng, &[Request::Revoke(id), Request::Renew(vec![id])]),
        10..=13 => Request::Kv(txn([random_op(rng), random_op(rng), random_op(rng)])),
        _ => Request::Kv(random_op(rng)),
    };
    payload(Operation::V3(Box::new(request.into())))
}

/// Replays a watch and compares the result with the state at every revision.
fn check_v3_watch(
    events: Vec<WatchEvent>,
    range: &KeyRange,
    states: &BTreeMap<i64, Vec<KeyValue>>,
) {
    let (mut mirror, mut events) = (BTreeMap::new(), events.into_iter().peekable());
    for (&revision, state) in states {
        while let Some(event) = events.next_if(|it| it.kv.mod_revision <= revision) {
            let old = match event.is_delete {
                true => mirror.remove(&event.kv.key),
                false => mirror.insert(event.kv.key.clone(), event.kv),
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

fn check_v2_watch(db: &Fixture) {
    let mut mirror = BTreeMap::<Path, _>::new();
    for event in &db.v2_events {
        assert_eq!(event.audience, v2::Audience::Everyone);
        mirror.remove(&event.path);
        if event.action.removes() {
            mirror.retain(|path, _| path.below(&event.path).is_none());
        } else if let Some(value) = &event.node.value {
            mirror.insert(event.path.clone(), value.clone());
        }
    }
    let listing = db.store.list(&Path::root(), true).unwrap().1.unwrap();
    assert_eq!(
        mirror,
        listing
            .filter_map(|it| Some((it.path, it.node.value?)))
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
        let [mut db, mut stepped] = [(); 2].map(|()| {
            let mut db = Fixture::new();
            db.v2(Operation::Configure(Settings {
                slice_bytes: 600,
                ..Settings::default()
            }));
            db.watch_v2();
            db
        });
        stepped.store.defer_removals(1.try_into().ok());
        for (id, range) in (0..).zip(&ranges) {
            stepped.watch(id, range.clone(), 0, u32::MAX);
        }
        let mut states = BTreeMap::new();
        for step in 1..=150 {
            db.now = db.now + Duration::from_secs(1);
            stepped.now = db.now;
            let payload = random_payload(&mut rng, db.now);
            assert_eq!(
                db.apply(payload.clone()),
                stepped.apply(payload),
                "seed {seed}"
            );
            let state = db.kvs(0);
            assert_eq!(
                *states
                    .entry(db.store.v3_revision())
                    .or_insert(state.clone()),
                state
            );
            if step % 10 == 0 {
                db.restart();
                db.notifications();
                check_v2_watch(&db);
            }
        }
        stepped.restart();
        assert_eq!(db.tables, stepped.tables, "seed {seed}");
        for (&revision, state) in &states {
            assert_eq!(db.kvs(revision), *state, "seed {seed}");
        }
        for (id, range) in (0..).zip(&ranges) {
            db.watch(id, range.clone(), 1, u32::MAX);
        }
        for notifications in [db.notifications(), stepped.notifications()] {
            for (id, range) in (0..).zip(&ranges) {
                let mut events = Vec::new();
                for notification in notifications
                    .iter()
                    .filter(|it| it.watch == Some(WatchId(id)))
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

fn check_restore(db: &mut Fixture) {
    let (index, revision) = (db.store.revision().0, db.store.v3_revision());
    let records = Vec::from_iter(db.store.snapshot().into_backup());
    let mut restored = Fixture::of(backup::load(index, records.clone()).unwrap());
    assert_eq!(
        Vec::from_iter(restored.store.snapshot().into_backup()),
        records
    );
    for _ in 0..2 {
        restored.store.advance_restored(index + 1000);
        restored.restart();
        assert_eq!(restored.store.v3_revision(), revision + 1000);
    }
    assert_eq!(restored.kvs(0), db.kvs(0));
    assert_eq!(restored.run(all_at(revision + 999)), Err(Error::Compacted));
}

#[test]
fn a_directory_shadows_a_key_until_it_vanishes() {
    let mut db = Fixture::new();
    db.watch_v2();
    db.v2(v2_set("/a", "1"));
    db.run(put("/a/b/c", "2")).unwrap();
    db.run(put("/a", "3")).unwrap();
    db.run(delete("/a/b/c", "")).unwrap();
    db.notifications();
    let events = db
        .v2_events
        .iter()
        .map(|it| format!("{} {} {}", it.id.index(), it.action, it.path));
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
    assert_eq!(show_kvs(&db.kvs(5)), "/a=3@2/4/2");
}

#[test]
fn v2_keeps_the_directories_it_writes_into_and_spares_keys_without_a_path() {
    let mut db = Fixture::new();
    db.run(txn([put("/a/b/c", ""), put("/a//c", "")])).unwrap();
    db.v2(v2_set("/a/b/c", ""));
    db.run(delete("/a/b/c", "")).unwrap();
    assert!(db.store.get(&path("/a/b"), false).is_ok());
    db.v2(v2_delete("/a"));
    assert_eq!(
        (db.store.v3_revision(), &*show_kvs(&db.kvs(0))),
        (4, "/a//c=@2/2/1")
    );
}
