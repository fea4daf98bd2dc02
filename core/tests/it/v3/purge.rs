//! Tests purges, which erase history through a revision so that no copy of an old value remains.
//!
//! Keys are written as `key=value@create_revision/mod_revision/version`.

use quorate_core::codec::encode_frame;
use quorate_core::membership::{ClusterFormat, MembershipChange};
use quorate_core::raft::Payload;
use quorate_core::store::v3::{Error, KeyRange, Request};
use quorate_core::store::{DecodedRow, Loader, Refusal, RowKey, Store};
use quorate_core::{Index, WatchId};

use super::requests::{format_kvs, keys, put, read_all_at, v3_command};
use super::test_store::TestStore;
use crate::fixtures::{next_id, set_value, with_id};
use crate::golden::{assert_golden, testdata};
use crate::harness::Cluster;

/// Earlier releases sent this before a purge, and the golden rows hold its token.
const RAISE_TO_FORMAT_4: MembershipChange = MembershipChange::RaiseFormat {
    format: ClusterFormat::V4,
};

impl TestStore {
    fn at_format_4() -> Self {
        let mut cluster = Cluster::with_format(1, ClusterFormat::V4);
        let [leader] = cluster.leader_first();
        cluster.change(leader, RAISE_TO_FORMAT_4).unwrap();
        let mut db = Self::from_store(Store::new());
        db.apply(Payload::Membership(
            cluster.replica(leader).membership().clone(),
        ));
        db
    }

    /// Takes a checkpoint and loads it, without the events that have the value `lost`.
    fn restart_without(&mut self, lost: &[u8]) {
        self.tables.write(&self.store.take_changes());
        let mut loader = Loader::default();
        for (key, bytes) in &self.tables.rows {
            let row = DecodedRow::new(key, bytes, &mut Vec::new()).unwrap();
            let is_event = matches!(RowKey::decode(key), Some(RowKey::Event(_)));
            if is_event && bytes.windows(lost.len()).any(|window| window == lost) {
                loader.add_without_values(row, bytes.len() as u64).unwrap();
            } else {
                loader.add(row).unwrap();
            }
        }
        *self = Self {
            tables: self.tables.clone(),
            ..Self::from_store(loader.finish().unwrap())
        };
    }

    /// Restarts, and returns whether the checkpoint or a slice that it lists contains `text`.
    fn disk_contains(&mut self, text: &str) -> bool {
        self.restart();
        let events = self
            .store
            .slices()
            .flat_map(|slice| &*self.tables.slices[&slice.id]);
        let events = events.map(|it| it.split().join(self.store.source()).unwrap());
        let mut rows = self.tables.rows.values().cloned().chain(events);
        rows.any(|row| {
            row.windows(text.len())
                .any(|window| window == text.as_bytes())
        })
    }
}

#[test]
fn a_purge_gets_no_log_entry_before_format_4() {
    let mut cluster = Cluster::with_format(3, ClusterFormat::V3);
    let [leader, follower, _] = cluster.leader_first();
    let last = cluster.replica(leader).raft().last();
    let purge = v3_command(Request::Purge(1));
    cluster.write(follower, purge).unwrap();
    assert_eq!(cluster.replica(leader).raft().last(), last);
}

#[test]
fn a_purge_trims_the_open_slice_exactly_and_caught_up_watches_continue() {
    let mut db = TestStore::at_format_4();
    db.watch(WatchId(1), KeyRange::all(), 0, 1);
    db.watch(WatchId(2), keys("b", ""), 0, u32::MAX);
    db.run(put("a", "secret")).unwrap();
    assert_eq!(
        db.watch_updates(),
        ["created 1", "created 1", "a=secret@2/2/1"]
    );
    db.run(put("a", "new")).unwrap();
    db.run(put("a", "newer")).unwrap();
    db.watch_updates();
    assert_eq!(db.call(Request::Purge(0)), Err(Error::Compacted));
    assert_eq!(db.call(Request::Purge(5)), Err(Error::FutureRevision));
    db.call(Request::Purge(2)).unwrap();
    assert!(
        db.disk_contains("secret"),
        "the event at revision 3 has the previous value"
    );
    db.watch_updates();

    db.call(Request::Purge(3)).unwrap();
    db.run(put("b", "1")).unwrap();
    assert_eq!(db.watch_updates(), ["b=1@5/5/1"]);
    db.watches.credit(&db.store, WatchId(1), 1 << 20);
    assert_eq!(db.watch_updates(), ["compacted 4"]);
    assert!(!db.disk_contains("secret"));
    assert_eq!(db.run(read_all_at(3)), Err(Error::Compacted));
    assert_eq!(format_kvs(&db.kvs_at(4)), "a=newer@2/4/3");
}

#[test]
fn a_purge_removes_a_whole_closed_slice_and_repeating_it_removes_no_more() {
    let mut db = TestStore::at_format_4();
    db.configure(|settings| settings.slice_bytes = 500);
    db.run(put("a", "secret")).unwrap();
    for _ in 0..40 {
        db.run(put("a", "new")).unwrap();
    }
    assert!(db.disk_contains("secret"));
    let (slices, through) = (db.store.slices().count(), db.store.purge_extent(3));
    assert!(slices > 2 && through > 3);
    for _ in 0..2 {
        db.call(Request::Purge(3)).unwrap();
        assert!(!db.disk_contains("secret"));
        assert_eq!(db.store.slices().count(), slices - 1);
        assert_eq!(db.store.last_purge().unwrap().revision, through);
    }
    assert_eq!(db.kvs_at(through + 1)[0].mod_revision, through + 1);
    assert_eq!(db.run(read_all_at(through)), Err(Error::Compacted));
}

#[test]
fn a_retry_after_a_purge_is_refused_and_steps_do_not_change_the_result() {
    // Returns the purged store, and how many steps the purge took. A step size of 0 is unlimited.
    let purge_in_steps = |step: usize| {
        let mut db = TestStore::at_format_4();
        db.store.defer_removals(step.try_into().ok());
        for number in 0..100 {
            let write = with_id(&number.to_string(), set_value("/a", "secret"));
            db.write(write);
        }
        db.write(set_value("/a", "new"));
        let purge = Request::Purge(db.store.v3_revision());
        let entry = db.next_entry(Payload::Command(v3_command(purge).into()));
        db.store.finish_backlog();
        let mut steps = 0;
        while !db.store.prepare(&entry) {
            steps += 1;
        }
        db.store.replay(&entry);
        assert!(!db.disk_contains("secret"));
        (db, steps)
    };
    let (mut db, _) = purge_in_steps(0);
    let (stepped, steps) = purge_in_steps(10);
    assert_eq!(db.store.hash(), stepped.store.hash());
    assert!(steps >= 20, "the purge must take more than {steps} steps");
    let id = next_id(db.store.applied());
    let retry = db
        .store
        .apply(id, db.now, &with_id("7", set_value("/a", "secret")));
    assert_eq!(retry.unwrap_err().reason, Refusal::Expired);
    assert!(!db.disk_contains("secret"));
}

#[test]
fn the_stored_encodings_of_a_purge_do_not_change() {
    let mut db = TestStore::at_format_4();
    db.write(with_id("id", set_value("/a", "1")));
    db.write(set_value("/a", "2"));
    let purge = v3_command(Request::Purge(2));
    let mut text = String::new();
    for (kind, frame) in [
        ("change", encode_frame(0, &RAISE_TO_FORMAT_4)),
        ("command", encode_frame(0, &purge)),
    ] {
        text += &format!("{kind} {}\n", frame.escape_ascii());
    }
    db.write(purge);
    assert_eq!(db.store.last_purge().unwrap().index, Index(4));
    assert_golden(&testdata("purge.txt"), &(text + &db.format_rows()));
}

/// The lost value is written at revision 3 and overwritten at 5, so only a purge through 3 or 4
/// divides its events.
#[test]
fn a_member_with_lost_events_purges_like_the_others() {
    for (revision, lost_again) in (1..=7).flat_map(|it| [(it, &b"LOST"[..]), (it, b"none")]) {
        let [mut intact, mut db] = [(); 2].map(|()| TestStore::at_format_4());
        for it in [&mut intact, &mut db] {
            for (key, value) in [
                ("a", "1"),
                ("b", "LOST"),
                ("a", "2"),
                ("b", "3"),
                ("a", "4"),
            ] {
                it.run(put(key, value)).unwrap();
            }
        }
        db.restart_without(b"LOST");
        assert!(db.store.encode_redacted().is_err());
        assert_eq!(db.run(read_all_at(4)), Err(Error::Compacted));
        for it in [&mut intact, &mut db] {
            it.run(put("a", "5")).unwrap();
            it.call(Request::Purge(revision)).unwrap();
            it.run(put("a", "6")).unwrap();
        }
        let check = |db: &TestStore, intact: &TestStore, is_comparable| {
            let (store, expected) = (&db.store, &intact.store);
            assert_eq!(store.is_hash_comparable(), is_comparable, "{revision}");
            assert_eq!(store.hash() == expected.hash(), is_comparable, "{revision}");
            assert_eq!(store.history_bytes(), expected.history_bytes());
            assert_eq!(store.oldest(), expected.oldest());
            assert_eq!(store.last_purge(), expected.last_purge());
        };
        let is_comparable = !(3..=4).contains(&revision);
        check(&db, &intact, is_comparable);
        db.restart_without(lost_again);
        check(&db, &intact, is_comparable);

        for it in [&mut intact, &mut db] {
            it.configure(|settings| settings.slice_bytes = 1);
        }
        let image = Vec::from_iter(
            db.store
                .clone()
                .encode_redacted()
                .unwrap()
                .map(Result::unwrap),
        );
        Store::load(image).unwrap();
        db.restart_without(b"LOST");
        check(&db, &intact, is_comparable);
        for it in [&mut intact, &mut db] {
            it.call(Request::Purge(8)).unwrap();
        }
        check(&db, &intact, true);
    }
}
