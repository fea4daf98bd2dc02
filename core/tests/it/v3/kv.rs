//! Keys, transactions, leases and imports on one store.

use quorate_core::codec::{decode_frame, encode_frame};

use super::*;

#[test]
fn requests_take_the_revisions_of_etcd() {
    let is_new = |key| when(keys(key, ""), Relation::Equal, Target::Create(0), vec![]);
    let page = |sort_by, descending, max_create_revision| {
        Op::Range(Range {
            limit: 1,
            sort_by,
            descending,
            max_create_revision,
            ..KeyRange::all().into()
        })
    };
    let mut db = Fixture::new();
    for (op, expected) in [
        (put("b", "1"), "put 2"),
        (put("b", "1"), "put 3"),
        (delete("z", "a"), "delete 3 []"),
        (
            txn([put("/a", "2"), is_new("/a"), all_at(0), all_at(2)]),
            "true(put 4, true(), [/a=2@4/4/1 b=1@2/3/2] of 2, [b=1@2/2/1] of 1)",
        ),
        (is_new("/a"), "false()"),
        (
            when(
                keys("x", ""),
                Relation::NotEqual,
                Target::Value("1".into()),
                vec![],
            ),
            "false()",
        ),
        (
            when(KeyRange::all(), Relation::Less, Target::Version(2), vec![]),
            "false()",
        ),
        (page(SortBy::Key, false, 0), "[/a=2@4/4/1]+ of 2"),
        (page(SortBy::Key, true, 0), "[b=1@2/3/2]+ of 2"),
        (page(SortBy::Create, true, 3), "[b=1@2/3/2] of 2"),
        (delete("\0", "\0"), "delete 5 [/a=2@4/4/1 b=1@2/3/2]"),
        (
            txn([put("b", "3"), all_at(0)]),
            "true(put 6, [b=3@6/6/1] of 1)",
        ),
    ] {
        assert_eq!(db.run(op).unwrap(), expected);
    }
}

#[test]
fn a_refused_transaction_changes_nothing() {
    let mut db = Fixture::new();
    for (second, error) in [
        (put("a", ""), Error::DuplicateKey),
        (txn([delete("0", "b")]), Error::DuplicateKey),
        (put("", ""), Error::EmptyKey),
        (put(&"k".repeat(KEY_BYTES_MAX + 1), ""), Error::KeyTooLong),
        (txn(vec![all_at(0); 127]), Error::TooManyOps),
        (leased("b", "", 9), Error::LeaseNotFound),
        (
            Op::Put(Put {
                key: "b".into(),
                ignore_value: true,
                ..Put::default()
            }),
            Error::KeyNotFound,
        ),
        (all_at(2), Error::FutureRevision),
    ] {
        assert_eq!(db.run(txn([put("a", "1"), second])), Err(error));
        assert_eq!((db.store.v3_revision(), db.store.key_count()), (1, 0));
    }
}

#[test]
fn overlapping_ranges_cannot_multiply_the_store() {
    let mut db = Fixture::new();
    let value = "v".repeat(1 << 20);
    // The first size is read while a write is applied, and the second afterwards.
    for count in [30, 40] {
        for key in 0..count {
            db.run(put(&key.to_string(), &value)).unwrap();
        }
        let mut call = |ops| db.call(Request::Kv(txn(ops))).map(drop);
        let (few, many) = (vec![all_at(0); 7], vec![all_at(0); 10]);
        let write = vec![put("written", "")];
        assert_eq!(call(few.clone()), Ok(()));
        assert_eq!(call([few, write.clone()].concat()), Ok(()));
        assert_eq!(call(many.clone()), Err(Error::ResponseTooLarge));
        assert_eq!(call([many, write].concat()), Err(Error::ResultLost));
    }
    assert_eq!(db.kvs(0).pop().unwrap().version, 4);
}

#[test]
fn nesting_is_limited_in_validation_and_in_decoding() {
    for depth in [DEPTH_MAX, DEPTH_MAX + 1] {
        let request = Request::Kv((0..depth).fold(put("a", ""), |op, _| txn([op])));
        let decoded = decode_frame(0, &encode_frame(0, &request)).ok();
        assert_eq!(request.validate(usize::MAX).is_ok(), depth == DEPTH_MAX);
        assert_eq!(decoded, (depth == DEPTH_MAX).then_some(request));
    }
}

#[test]
fn a_lease_takes_only_its_current_keys_along() {
    let mut db = Fixture::new();
    // The same bits as the ID of a v2 TTL.
    let id = i64::MIN + 4;
    db.call(Request::Grant { id, ttl: 5 }).unwrap();
    assert_eq!(
        db.call(Request::Grant { id, ttl: 5 }),
        Err(Error::LeaseExists)
    );
    db.run(txn(["/a", "/b", "c"].map(|key| leased(key, "1", id))))
        .unwrap();
    db.v2(v2_put("/b", v2::Content::Kept, v2::When::Exists, Some(9)));
    db.restart();
    db.now = db.now + Duration::from_millis(1500);
    db.apply(Payload::Empty);
    let keys = vec!["/a".into(), "c".into()];
    assert_eq!(
        db.call(Request::TimeToLive { id, keys: true }),
        Ok(Reply::TimeToLive {
            ttl: 3,
            granted: 5,
            keys
        })
    );
    db.call(Request::Revoke(id)).unwrap();
    assert_eq!(show_kvs(&db.kvs(4)), "/b=1@2/3/2");
    assert_eq!(db.call(Request::Revoke(id)), Err(Error::LeaseNotFound));
}

#[test]
fn a_retry_gets_the_first_branch_and_revision() {
    let mut db = Fixture::new();
    let create = when(
        keys("a", ""),
        Relation::Equal,
        Target::Version(0),
        vec![put("a", "1")],
    );
    for (sequence, op, is_kept) in [(1, create, true), (2, delete("a", ""), false)] {
        let mut command = command(Operation::V3(Box::new(Request::Kv(op).into())));
        command.client = Some(v2::ClientRequest::Numbered {
            client: 7,
            sequence,
            acked: 0,
        });
        let payload = Payload::Command(command.into());
        let first = db.apply(payload.clone()).unwrap().unwrap();
        db.restart();
        assert_eq!(
            db.apply(payload).unwrap(),
            is_kept.then_some(first).ok_or(Error::ResultLost)
        );
    }
    assert_eq!(db.store.v3_revision(), 3);
}

#[test]
fn an_import_keeps_revisions_and_ends_open_watches() {
    let mut db = Fixture::new();
    db.watch(1, KeyRange::all(), 0, 1);
    let kv = KeyValue {
        key: "/a/b".into(),
        create_revision: 40,
        mod_revision: 70,
        version: 9,
        ..KeyValue::default()
    };
    let import = |revision| Request::Import {
        revision,
        kvs: vec![kv.clone()],
    };
    assert_eq!(db.call(import(69)), Err(Error::InvalidImport));
    db.call(import(100)).unwrap();
    assert_eq!(db.updates(), ["created 1", "compacted 101"]);
    db.restart();
    db.run(put("/a/b", "x")).unwrap();
    assert_eq!(db.kvs(101), [kv]);
    assert_eq!(show_kvs(&db.kvs(0)), "/a/b=x@40/102/10");
}

#[test]
fn stored_encodings_do_not_change() {
    let mut db = Fixture::new();
    db.v2(Operation::Configure(Settings {
        slice_bytes: 150,
        ..Settings::default()
    }));
    let targets = [
        Target::Version(1),
        Target::Create(2),
        Target::Mod(3),
        Target::Value("v".into()),
        Target::Lease(4),
    ];
    let compares = targets.map(|it| when(keys("a", "b"), Relation::Less, it, vec![]));
    let mut text = String::new();
    for (sequence, request) in (1..).zip([
        Request::Import {
            revision: 5,
            kvs: vec![],
        },
        Request::Grant { id: -1, ttl: 9 },
        Request::Kv(txn([
            leased("/a/b", "1", -1),
            put("\0v3", "2"),
            put("c", "3"),
            txn(compares),
        ])),
        Request::Kv(txn([delete("c", "d"), all_at(7)])),
        Request::Renew(vec![-1, 2]),
        Request::Revoke(2),
        Request::Compact(7),
        Request::Kv(put("\0v3", "4")),
    ]) {
        let mut command = command(Operation::V3(Box::new(request.into())));
        command.client = Some(v2::ClientRequest::Numbered {
            client: 7,
            sequence,
            acked: 0,
        });
        text += &format!("command {}\n", encode_frame(0, &command).escape_ascii());
        db.apply(Payload::Command(command.into()));
    }
    for (key, row) in db.store.encode() {
        text += &format!("row {} {}\n", key.escape_ascii(), row.escape_ascii());
    }
    let file = concat!(env!("CARGO_MANIFEST_DIR"), "/testdata/v3.txt");
    if std::env::var_os("UPDATE_EXPECT").is_some() {
        std::fs::write(file, &text).unwrap();
    }
    assert_eq!(text, std::fs::read_to_string(file).unwrap());
}
