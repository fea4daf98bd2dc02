//! The work that requests cause under production's policy, and the refusal of too much.

use quorate_core::membership::{ClusterOptions, ClusterSecret};
use quorate_core::replica::{Input, Output, ReplyBody};
use quorate_core::store::{AuthEdit, Grant, HistoryLost, Role, User};
use quorate_core::{
    BootstrapRecord, Config, DiskId, HardState, Instant, MemberIdentity, Policy, RecoveredState,
    Replica, RequestError, RequestId, V2Index, WriteSeq,
};

use super::*;

/// A one-member cluster whose clock stands still.
struct Member {
    replica: Replica,
    replies: Vec<Result<Result<Reply, Error>, RequestError>>,
    updates: Vec<WatchUpdate>,
    events: usize,
    ids: u64,
    /// Arrives between two steps of the next long entry.
    interruption: Option<Input>,
}

pub(super) fn sole_voter(config: Config) -> Replica {
    let identity = MemberIdentity {
        name: "a".into(),
        peer_urls: vec!["http://a:2380".into()],
        disk: DiskId(1),
        key: [0; 32],
    };
    let record = BootstrapRecord::new("test".into(), vec![identity]);
    let recovered = RecoveredState {
        node: record.node_of(DiskId(1)).unwrap(),
        birth: record,
        hard_state: HardState::default(),
        store: Store::new(),
        log_start: LogId::ZERO,
        entries: Vec::new(),
        persisted: WriteSeq::ZERO,
        held: None,
        seed: 1,
    };
    let options = ClusterOptions::new(ClusterSecret([0; 32]));
    Replica::with_cluster(config, recovered, options, Instant(0))
}

impl Member {
    fn new() -> Self {
        let config = Config::default();
        let policy = Policy::production(&config, 0);
        let mut member = Self {
            replica: sole_voter(config),
            replies: Vec::new(),
            updates: Vec::new(),
            events: 0,
            ids: 0,
            interruption: None,
        };
        member.run([Input::SetPolicy(policy), Input::Deadline]);
        member
    }

    /// Passes `inputs` at once, and runs until the member is idle. Returns the work done.
    #[expect(clippy::wildcard_enum_match_arm, reason = "the rest need no action")]
    fn run(&mut self, inputs: impl IntoIterator<Item = Input>) -> u64 {
        let (now, before) = (Instant(0), self.replica.work_done());
        self.replies.clear();
        for input in inputs {
            self.replica.handle_input(now, input);
        }
        loop {
            match self.replica.poll_output(now) {
                Some(Output::Persist(write)) => {
                    let through = write.seq;
                    self.replica.handle_input(now, Input::Persisted { through });
                }
                Some(Output::Reply { result, .. }) => {
                    self.replies.push(result.map(|reply| match reply.body {
                        ReplyBody::V3(outcome) => outcome.evaluate(|_| Err(HistoryLost)).0,
                        _ => Ok(Reply::Done),
                    }));
                }
                Some(Output::Notify { watches, .. }) => self.events += watches.len(),
                Some(Output::WatchUpdate(notification)) => {
                    if let WatchUpdate::Events(batch) = &notification.update {
                        self.events += batch.events().count();
                    }
                    self.updates.push(notification.update);
                }
                Some(_) => {}
                None if self.replica.has_deferred_work() => {
                    let is_mid_entry = self.replica.store().is_mid_entry();
                    if let Some(input) = self.interruption.take_if(|_| is_mid_entry) {
                        self.replica.handle_input(now, input);
                    }
                    self.replica.handle_input(now, Input::Deadline);
                }
                None => return self.replica.work_done() - before,
            }
        }
    }

    fn next_id(&mut self) -> u64 {
        self.ids += 1;
        self.ids
    }

    fn calls<C: Into<Call>>(&mut self, calls: impl IntoIterator<Item = C>) -> u64 {
        let inputs = calls.into_iter().map(|call| Input::Call {
            request: RequestId(self.next_id()),
            call: call.into(),
            admitted: None,
        });
        let inputs: Vec<_> = inputs.collect();
        self.run(inputs)
    }

    fn put_keys(&mut self, count: usize, lease: i64) {
        self.calls((0..count).map(|n| Request::Kv(leased(&key(n), "v", lease))));
    }

    fn watch_keys(&mut self, count: usize, start_revision: i64) -> u64 {
        self.run((0..count).map(|n| Input::WatchV3 {
            stream: 1,
            watch: WatchId(n as u64),
            filter: Watch {
                keys: keys(&key(n), ""),
                start_revision,
                ..Watch::default()
            },
            credit: u32::MAX,
        }))
    }
}

fn key(n: usize) -> String {
    format!("/{}/{n}", ["a", "c"][n % 2])
}

#[track_caller]
fn check_linear(work_at: impl Fn(usize) -> u64) {
    let (small, large) = (work_at(1_000), work_at(10_000));
    assert!(large <= 15 * small, "{small} units, then {large}");
}

#[test]
fn deleting_watched_keys_takes_linear_work() {
    check_linear(|size| {
        let mut member = Member::new();
        member.put_keys(size, 0);
        member.watch_keys(size, 0);
        let work = member.calls([Request::Kv(delete("/", "0"))]);
        assert_eq!(member.events, size);
        let sizes = member.updates.iter().filter_map(|update| {
            let WatchUpdate::Events(batch) = update else {
                return None;
            };
            Some(u64::from(batch.credit()))
        });
        // Readers must not be left to filter the whole revision either.
        work + sizes.sum::<u64>() / 256
    });
}

#[test]
fn watches_that_resume_together_share_the_scan() {
    check_linear(|size| {
        let mut member = Member::new();
        member.put_keys(size, 0);
        let work = member.watch_keys(size, 1);
        assert_eq!(member.events, size);
        work
    });
    check_linear(|size| {
        let mut member = Member::new();
        member.put_keys(size, 0);
        let work = member.run((0..size).map(|n| Input::Watch {
            watch: WatchId(n as u64),
            filter: v2::Filter {
                path: path(&key(n)),
                recursive: true,
            },
            since: Some(V2Index(3)),
            credit: 10,
        }));
        assert_eq!(member.events, size);
        work
    });
}

#[test]
fn compaction_spares_a_watch_with_deferred_events() {
    let mut member = Member::new();
    member.put_keys(1_000, 0);
    member.watch_keys(1_000, 0);
    let last = member.replica.store().v3_revision() + 2;
    let (delete, put) = (delete("/", "0"), put("x", "v"));
    member.calls([
        Request::Kv(delete),
        Request::Kv(put),
        Request::Compact(last),
    ]);
    assert_eq!(member.replica.store().v3_compacted(), last);
    assert_eq!(member.events, 1_000);
}

#[test]
fn checking_a_lease_costs_the_same_however_many_keys_it_has() {
    let work_at = |size| {
        let mut member = Member::new();
        member.calls([Request::Grant { id: 1, ttl: 60 }]);
        member.put_keys(size, 1);
        let (password, roles) = (String::new(), Some(vec!["r".into()]));
        let (read, write) = (None, None);
        let grant = |key, end| Grant::new(key, end, true, true);
        let edits = vec![
            AuthEdit::User("u".into(), Some(User { password, roles })),
            AuthEdit::Role("r".into(), Some(Role { read, write })),
            AuthEdit::Grants(
                "r".into(),
                vec![grant(b"/a/", b"/a0"), grant(b"/c/", b"/c0")],
            ),
            AuthEdit::Enabled(true),
        ];
        let (request, command) = (RequestId(0), command(Operation::Authorize(edits)));
        member.run([Input::Propose { request, command }]);
        let call = |request| Call {
            user: Some("u".into()),
            request,
        };
        let put = Request::Kv(leased("/a/new", "v", 1));
        let work = member.calls([call(Request::KeepAlive(1)), call(put)]);
        assert!(member.replies.iter().all(|it| matches!(it, Ok(Ok(_)))));

        member.calls([Request::Kv(leased("/b/between", "v", 1))]);
        member.calls([call(Request::KeepAlive(1))]);
        assert_eq!(member.replies, [Ok(Err(Error::PermissionDenied))]);
        work
    };
    assert_eq!(work_at(100), work_at(10_000));
}

/// Compares all keys `times` times, and writes a key if they exist.
fn comparing(times: usize) -> Op {
    let once = || {
        when(
            keys("/", "0"),
            Relation::Greater,
            Target::Version(0),
            vec![],
        )
    };
    txn((0..times).map(|_| once()).chain([put("x", "v")]))
}

#[test]
fn the_directories_of_deep_keys_count_as_work_and_as_cost() {
    let mut member = Member::new();
    let mut number = 0;
    let mut puts = |count: usize, part: &str| {
        let next = |_| {
            number += 1;
            put(&format!("/{number}{}", part.repeat(490)), "v")
        };
        (0..count).map(next).collect::<Vec<_>>()
    };
    let flat = member.calls(puts(10, "-a").into_iter().map(Request::Kv));
    let deep = member.calls(puts(10, "/a").into_iter().map(Request::Kv));
    assert!(deep > 20 * flat, "{deep} and {flat}");
    member.calls([200, 128, 128].map(|count| Request::Kv(txn(puts(count, "/a")))));
    assert!(matches!(
        member.replies[..],
        [
            Ok(Err(Error::TooCostly)),
            Err(RequestError::Busy),
            Ok(Ok(_))
        ]
    ));
}

#[test]
fn costly_transactions_are_refused_before_the_log() {
    let mut member = Member::new();
    member.put_keys(10_000, 0);
    let pairs = |count| {
        let range = Op::Range(keys("/", "/a/2").into());
        txn((0..count).flat_map(|n| [put(&key(n), "w"), range.clone()]))
    };
    let last = member.replica.raft().last();
    let range = Op::Range(keys("/", "0").into());
    let scattered = (0..5_000).map(|n| put(&key(n), "w"));
    let of_empty_range = when(keys("e", "f"), Relation::Equal, Target::Version(0), vec![]);
    let costly = [
        comparing(105),
        pairs(600),
        txn([range.clone()].into_iter().chain(scattered)),
        txn(vec![range; 10_000].into_iter().chain([put("x", "")])),
        txn(vec![of_empty_range; 2_000]
            .into_iter()
            .chain([put("x", "")])),
    ];
    member.calls(costly.map(Request::Kv));
    assert_eq!(member.replies, vec![Ok(Err(Error::TooCostly)); 5]);
    assert_eq!(member.replica.raft().last(), last);

    // One at a time fits, and ordinary transactions pass meanwhile.
    let small = when(
        keys("/a/0", "/a/1"),
        Relation::Greater,
        Target::Version(0),
        vec![put("y", "")],
    );
    member.calls([comparing(100), comparing(100), small].map(Request::Kv));
    assert!(matches!(
        member.replies[..],
        [Err(RequestError::Busy), Ok(Ok(_)), Ok(Ok(_))]
    ));
    member.calls([Request::Kv(pairs(64)), Request::Kv(comparing(80))]);
    assert!(matches!(member.replies[..], [Ok(Ok(_)), Ok(Ok(_))]));
}

#[test]
fn reads_are_served_between_long_entries() {
    let mut member = Member::new();
    member.put_keys(10_000, 0);
    let read = Range {
        serializable: true,
        ..keys("x", "").into()
    };
    member.interruption = Some(Input::Call {
        request: RequestId(0),
        call: Request::Kv(Op::Range(read)).into(),
        admitted: None,
    });
    member.calls(vec![Request::Kv(comparing(3)); 20]);
    let is_read = |it: &_| matches!(it, Ok(Ok(Reply::Kv(OpResult::Range { .. }))));
    assert!(
        member
            .replies
            .iter()
            .position(is_read)
            .is_some_and(|at| at <= 1)
    );
}

#[test]
fn a_costly_transaction_that_is_in_a_log_still_applies() {
    let mut db = Fixture::new();
    for n in 0..10_000 {
        db.run(put(&key(n), "v")).unwrap();
    }
    let revision = db.store.v3_revision();
    db.run(comparing(105)).unwrap();
    assert_eq!(db.store.v3_revision(), revision + 1);
}

#[test]
fn one_key_at_an_old_revision_needs_only_the_slices_that_change_it() {
    let mut db = Fixture::new();
    db.v2(Operation::Configure(Settings {
        slice_bytes: 1_000,
        ..Settings::default()
    }));
    db.run(txn([put("changed", "old"), put("deleted", "old")]))
        .unwrap();
    let revision = db.store.v3_revision();
    for n in 0..2_000 {
        db.run(put(&key(n), "v")).unwrap();
    }
    db.run(txn([
        put("changed", "new"),
        delete("deleted", ""),
        put("created", "new"),
    ]))
    .unwrap();
    let changes = db.store.clone().take_changes();
    let closed = changes.closed.iter();
    db.slices = closed.map(|it| (it.info.id, it.events.clone())).collect();
    assert!(db.slices.len() > 50);
    let read = |db: &Fixture, key: &str, expected: Option<&str>| {
        let range = Range {
            revision,
            ..keys(key, "").into()
        };
        let mut loads = 0;
        let outcome = db.store.read_v3(&Request::Kv(Op::Range(range)).into());
        let (reply, _) = outcome.evaluate(|id| {
            loads += 1;
            Ok(db.slices[&id].clone())
        });
        let Ok(Reply::Kv(OpResult::Range { kvs, .. })) = reply else {
            panic!("{reply:?}");
        };
        assert_eq!(
            kvs.first().map(|kv| kv.value.clone()),
            expected.map(Into::into)
        );
        assert!(loads <= 3, "{key} took {loads} slices");
    };

    let mut cold = Fixture::of(db.store.clone());
    cold.slices = db.slices.clone();
    let _ = cold.store.take_changes();
    cold.store.checkpointed(db.store.applied(), 0);
    read(&cold, "changed", Some("old"));
    read(&cold, "deleted", Some("old"));
    read(&cold, "created", None);
    read(&cold, "missing", None);
    db.restart();
    read(&db, "changed", Some("old"));
}
