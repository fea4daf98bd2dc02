//! Keys, transactions, leases and imports on one store. [`super::requests::format_reply`]
//! explains the expected strings.

use quorate_core::WatchId;
use quorate_core::codec::{decode_frame, encode_frame};
use quorate_core::raft::Payload;
use quorate_core::store::v3::{
    DEPTH_MAX, Error, KEY_BYTES_MAX, KeyRange, KeyValue, Op, Put, Range, Relation, Reply, Request,
    SortBy, Target,
};
use quorate_core::store::{ClientRequest, Command, Content, When};

use super::requests::{
    delete, format_kvs, keys, put, put_with_lease, read_all_at, txn, txn_if, v3_command,
};
use super::test_store::TestStore;
use crate::fixtures::{millis, seconds, v2_put};
use crate::golden::{assert_golden, testdata};

/// The command for a client's request number `sequence`, whose response the store caches.
fn numbered_command(sequence: u64, request: Request) -> Command {
    let id = ClientRequest::Numbered {
        client: 7,
        sequence,
        acked: 0,
    };
    Command {
        client: Some(id),
        ..v3_command(request)
    }
}

#[test]
fn requests_create_the_same_revisions_as_in_etcd() {
    let is_new = |key| txn_if(keys(key, ""), Relation::Equal, Target::Create(0), vec![]);
    let first_key = |sort_by, descending, max_create_revision| {
        Op::Range(Range {
            limit: 1,
            sort_by,
            descending,
            max_create_revision,
            ..KeyRange::all().into()
        })
    };
    let mut db = TestStore::new();
    for (op, expected) in [
        (put("b", "1"), "put 2"),
        (put("b", "1"), "put 3"),
        (delete("z", "a"), "delete 3 []"),
        (
            txn([put("/a", "2"), is_new("/a"), read_all_at(0), read_all_at(2)]),
            "true(put 4, true(), [/a=2@4/4/1 b=1@2/3/2] of 2, [b=1@2/2/1] of 1)",
        ),
        (is_new("/a"), "false()"),
        (
            txn_if(
                keys("x", ""),
                Relation::NotEqual,
                Target::Value("1".into()),
                vec![],
            ),
            "false()",
        ),
        (
            txn_if(KeyRange::all(), Relation::Less, Target::Version(2), vec![]),
            "false()",
        ),
        (first_key(SortBy::Key, false, 0), "[/a=2@4/4/1]+ of 2"),
        (first_key(SortBy::Key, true, 0), "[b=1@2/3/2]+ of 2"),
        (first_key(SortBy::Create, true, 3), "[b=1@2/3/2] of 2"),
        (delete("\0", "\0"), "delete 5 [/a=2@4/4/1 b=1@2/3/2]"),
        (
            txn([put("b", "3"), read_all_at(0)]),
            "true(put 6, [b=3@6/6/1] of 1)",
        ),
    ] {
        assert_eq!(db.run(op).unwrap(), expected);
    }
}

#[test]
fn a_refused_transaction_changes_nothing() {
    let mut db = TestStore::new();
    for (second, error) in [
        (put("a", ""), Error::DuplicateKey),
        (txn([delete("0", "b")]), Error::DuplicateKey),
        (put("", ""), Error::EmptyKey),
        (put(&"k".repeat(KEY_BYTES_MAX + 1), ""), Error::KeyTooLong),
        (txn(vec![read_all_at(0); 127]), Error::TooManyOps),
        (put_with_lease("b", "", 9), Error::LeaseNotFound),
        (
            Op::Put(Put {
                key: "b".into(),
                ignore_value: true,
                ..Put::default()
            }),
            Error::KeyNotFound,
        ),
        (read_all_at(2), Error::FutureRevision),
    ] {
        assert_eq!(db.run(txn([put("a", "1"), second])), Err(error));
        assert_eq!((db.store.v3_revision(), db.store.key_count()), (1, 0));
    }
}

#[test]
fn repeated_ranges_in_one_transaction_cannot_exceed_the_response_limit() {
    let mut db = TestStore::new();
    let value = "v".repeat(1 << 20);
    // Cover both paths: a write evaluates a range of 30 keys while it is applied, but one of 40
    // keys only later, from a snapshot.
    for count in [30, 40] {
        for key in 0..count {
            db.run(put(&key.to_string(), &value)).unwrap();
        }
        let mut call = |ops| db.call(Request::Kv(txn(ops))).map(drop);
        let (few, many) = (vec![read_all_at(0); 7], vec![read_all_at(0); 10]);
        let write = vec![put("written", "")];
        assert_eq!(call(few.clone()), Ok(()));
        assert_eq!(call([few, write.clone()].concat()), Ok(()));
        assert_eq!(call(many.clone()), Err(Error::ResponseTooLarge));
        assert_eq!(call([many, write].concat()), Err(Error::ResultLost));
    }
    assert_eq!(db.kvs_at(0).pop().unwrap().version, 4);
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
fn revoking_a_lease_deletes_only_the_keys_still_attached_to_it() {
    let mut db = TestStore::new();
    // This ID has the same bits as the internal ID of a v2 key's TTL, and must not be confused with
    // it.
    let id = i64::MIN + 4;
    db.call(Request::Grant { id, ttl: 5 }).unwrap();
    assert_eq!(
        db.call(Request::Grant { id, ttl: 5 }),
        Err(Error::LeaseExists)
    );
    db.run(txn(
        ["/a", "/b", "c"].map(|key| put_with_lease(key, "1", id))
    ))
    .unwrap();
    db.write(v2_put("/b", Content::Kept, When::Exists, Some(seconds(9))));
    db.restart();
    db.now = db.now + millis(1500);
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
    assert_eq!(format_kvs(&db.kvs_at(4)), "/b=1@2/3/2");
    assert_eq!(db.call(Request::Revoke(id)), Err(Error::LeaseNotFound));
}

#[test]
fn a_retry_gets_the_original_result_unless_it_contained_values() {
    let mut db = TestStore::new();
    let create = txn_if(
        keys("a", ""),
        Relation::Equal,
        Target::Version(0),
        vec![put("a", "1")],
    );
    let create = numbered_command(1, Request::Kv(create));
    let original = db.write(create.clone()).unwrap().unwrap();
    db.restart();
    assert_eq!(db.write(create), Some(Ok(original)));

    // This result has the deleted value, which the store does not cache.
    let delete = numbered_command(2, Request::Kv(delete("a", "")));
    db.write(delete.clone()).unwrap().unwrap();
    db.restart();
    assert_eq!(db.write(delete), Some(Err(Error::ResultLost)));
    assert_eq!(db.store.v3_revision(), 3);
}

#[test]
fn an_import_keeps_revisions_and_ends_open_watches() {
    let mut db = TestStore::new();
    db.watch(WatchId(1), KeyRange::all(), 0, 1);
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
    assert_eq!(db.watch_updates(), ["created 1", "compacted 101"]);
    db.restart();
    db.run(put("/a/b", "x")).unwrap();
    assert_eq!(db.kvs_at(101), [kv]);
    assert_eq!(format_kvs(&db.kvs_at(0)), "/a/b=x@40/102/10");
}

#[test]
fn stored_encodings_do_not_change() {
    let mut db = TestStore::new();
    db.configure(|settings| settings.slice_bytes = 150);
    let targets = [
        Target::Version(1),
        Target::Create(2),
        Target::Mod(3),
        Target::Value("v".into()),
        Target::Lease(4),
    ];
    let compares = targets.map(|target| txn_if(keys("a", "b"), Relation::Less, target, vec![]));
    let mut text = String::new();
    for (sequence, request) in (1..).zip([
        Request::Import {
            revision: 5,
            kvs: vec![],
        },
        Request::Grant { id: -1, ttl: 9 },
        Request::Kv(txn([
            put_with_lease("/a/b", "1", -1),
            put("\0v3", "2"),
            put("c", "3"),
            txn(compares),
        ])),
        Request::Kv(txn([delete("c", "d"), read_all_at(7)])),
        Request::Renew(vec![-1, 2]),
        Request::Revoke(2),
        Request::Compact(7),
        Request::Kv(put("\0v3", "4")),
    ]) {
        let command = numbered_command(sequence, request);
        text += &format!("command {}\n", encode_frame(0, &command).escape_ascii());
        db.write(command);
    }
    assert_golden(&testdata("v3.txt"), &(text + &db.format_rows()));
}
