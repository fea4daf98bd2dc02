//! Purges in the replicated state, and the activation of cluster format 4.

use quorate_core::codec::encode_frame;
use quorate_core::membership::{ClusterFormat, MembershipChange, MembershipError};
use quorate_core::{Config, Index};

use super::*;

const RAISE: MembershipChange = MembershipChange::RaiseFormat {
    format: ClusterFormat::V4,
};

impl Fixture {
    fn with_purges() -> Self {
        let mut cluster = ReplicaSet::with(1, ClusterFormat::MAX, Config::default(), &Store::new());
        let [leader] = cluster.roles();
        cluster.change(leader, RAISE).unwrap();
        let mut db = Self::of(Store::new());
        db.apply(Payload::Membership(
            cluster.replica(leader).membership().clone(),
        ));
        db
    }

    /// Whether the checkpoint or a slice that it lists contains `text`.
    fn saves(&mut self, text: &str) -> bool {
        self.restart();
        let events = self.store.slices().flat_map(|it| &*self.slices[&it.id]);
        let events = events.map(|event| v2::Row::Event(event.clone()).encode());
        let mut rows = self.tables.values().cloned().chain(events);
        rows.any(|row| row.windows(text.len()).any(|it| it == text.as_bytes()))
    }
}

fn with_id(id: &str, operation: Operation) -> Command {
    Command {
        client: Some(v2::ClientRequest::Opaque(id.into())),
        ..command(operation)
    }
}

#[test]
fn only_a_request_activates_format_4_and_only_if_all_members_offer_it() {
    let mut cluster = ReplicaSet::with(3, ClusterFormat::MAX, Config::default(), &Store::new());
    let [leader, follower, old] = cluster.roles();
    cluster.run(Duration::from_secs(5));
    assert_eq!(cluster.replica(leader).required_format(), ClusterFormat::V3);
    let last = cluster.replica(leader).raft().last();
    let purge = command(Operation::V3(Box::new(Request::Purge(1).into())));
    cluster.write(follower, purge).unwrap();
    assert_eq!(cluster.replica(leader).raft().last(), last, "it is refused");

    cluster.node(old).options.format_max = ClusterFormat::V3;
    cluster.restart(old);
    let refusal = MembershipError::FormatUnsupported { members: vec![old] };
    assert_eq!(cluster.change(follower, RAISE), Err(refusal));

    cluster.node(old).options.format_max = ClusterFormat::MAX;
    cluster.restart(old);
    cluster.stop(old);
    assert_eq!(cluster.change(follower, RAISE), Ok(()));
    assert_eq!(
        cluster.replica(follower).store().cluster_format(),
        ClusterFormat::V4
    );
}

#[test]
fn a_leader_without_format_4_never_receives_the_request() {
    let mut cluster = ReplicaSet::new(3);
    let [leader, follower, _] = cluster.roles();
    let sent = cluster.sent.len();
    let members = vec![leader];
    let refusal = MembershipError::FormatUnsupported { members };
    assert_eq!(cluster.change(follower, RAISE), Err(refusal));
    assert!(!format!("{:?}", &cluster.sent[sent..]).contains("RaiseFormat"));
}

#[test]
fn the_open_slice_is_cut_exactly_and_current_watches_continue() {
    let mut db = Fixture::with_purges();
    db.watch(1, KeyRange::all(), 0, 1);
    db.watch(2, keys("b", ""), 0, u32::MAX);
    db.run(put("a", "secret")).unwrap();
    assert_eq!(db.updates(), ["created 1", "created 1", "a=secret@2/2/1"]);
    db.run(put("a", "new")).unwrap();
    db.run(put("a", "newer")).unwrap();
    db.updates();
    assert_eq!(db.call(Request::Purge(0)), Err(Error::Compacted));
    assert_eq!(db.call(Request::Purge(5)), Err(Error::FutureRevision));
    db.call(Request::Purge(2)).unwrap();
    assert!(db.saves("secret"), "the overwriting event holds it");
    db.updates();

    db.call(Request::Purge(3)).unwrap();
    db.run(put("b", "1")).unwrap();
    assert_eq!(db.updates(), ["b=1@5/5/1"]);
    db.watches.credit(&db.store, WatchId(1), 1 << 20);
    assert_eq!(db.updates(), ["compacted 4"]);
    assert!(!db.saves("secret"));
    assert_eq!(db.run(all_at(3)), Err(Error::Compacted));
    assert_eq!(show_kvs(&db.kvs(4)), "a=newer@2/4/3");
}

#[test]
fn a_closed_slice_goes_as_a_whole_but_only_once() {
    let mut db = Fixture::with_purges();
    db.v2(Operation::Configure(Settings {
        slice_bytes: 500,
        ..Settings::default()
    }));
    db.run(put("a", "secret")).unwrap();
    for _ in 0..40 {
        db.run(put("a", "new")).unwrap();
    }
    assert!(db.saves("secret"));
    let (slices, through) = (db.store.slices().count(), db.store.purge_extent(3));
    assert!(slices > 2 && through > 3);
    for _ in 0..2 {
        db.call(Request::Purge(3)).unwrap();
        assert!(!db.saves("secret"));
        assert_eq!(db.store.slices().count(), slices - 1);
        assert_eq!(db.store.last_purge().unwrap().revision, through);
    }
    assert_eq!(db.kvs(through + 1)[0].mod_revision, through + 1);
    assert_eq!(db.run(all_at(through)), Err(Error::Compacted));
}

#[test]
fn a_retry_after_a_purge_is_refused_and_steps_do_not_change_the_result() {
    let run = |step: usize| {
        let mut db = Fixture::with_purges();
        db.store.defer_removals(step.try_into().ok());
        for number in 0..100 {
            let write = with_id(&number.to_string(), v2_set("/a", "secret"));
            db.apply(Payload::Command(write.into()));
        }
        db.v2(v2_set("/a", "new"));
        let purge = Request::Purge(db.store.v3_revision());
        let last = db.store.applied();
        let entry = Entry {
            id: LogId {
                index: last.index.next(),
                ..last
            },
            stamp: db.now,
            payload: payload(Operation::V3(Box::new(purge.into()))),
        };
        db.store.finish_backlog();
        let steps = from_fn(|| (!db.store.prepare(&entry)).then_some(())).count();
        db.store.replay(&entry);
        assert!(!db.saves("secret"));
        (db, steps)
    };
    let ((mut db, _), (stepped, steps)) = (run(0), run(10));
    assert_eq!(db.store.hash(), stepped.store.hash());
    assert!(steps >= 20, "{steps} steps");
    let id = LogId {
        index: db.store.applied().index.next(),
        ..db.store.applied()
    };
    let retry = db
        .store
        .apply(id, db.now, &with_id("7", v2_set("/a", "secret")));
    assert_eq!(retry.unwrap_err().reason, v2::Refusal::Expired);
    assert!(!db.saves("secret"));
}

#[test]
fn the_stored_encodings_of_a_purge_do_not_change() {
    let mut db = Fixture::with_purges();
    db.apply(Payload::Command(with_id("id", v2_set("/a", "1")).into()));
    db.v2(v2_set("/a", "2"));
    let purge = command(Operation::V3(Box::new(Request::Purge(2).into())));
    let members = vec![quorate_core::NodeId(7)];
    let mut text = String::new();
    for (kind, frame) in [
        ("change", encode_frame(0, &RAISE)),
        (
            "refusal",
            encode_frame(0, &MembershipError::FormatUnsupported { members }),
        ),
        ("command", encode_frame(0, &purge)),
    ] {
        text += &format!("{kind} {}\n", frame.escape_ascii());
    }
    db.apply(Payload::Command(purge.into()));
    assert_eq!(db.store.last_purge().unwrap().index, Index(4));
    for (key, row) in db.store.encode() {
        text += &format!("row {} {}\n", key.escape_ascii(), row.escape_ascii());
    }
    let file = concat!(env!("CARGO_MANIFEST_DIR"), "/testdata/purge.txt");
    if std::env::var_os("UPDATE_EXPECT").is_some() {
        std::fs::write(file, &text).unwrap();
    }
    assert_eq!(text, std::fs::read_to_string(file).unwrap());
}
