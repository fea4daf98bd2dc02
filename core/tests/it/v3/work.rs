//! Tests how the work of requests grows with the data, and that costly transactions are refused.
//!
//! A replica counts its work, so these tests need no clock.

use quorate_core::membership::ClusterFormat;
use quorate_core::replica::{Input, ReplyBody};
use quorate_core::store::v3::{
    Call, Error, Op, Range, Relation, Request, Target, Watch, WatchUpdate,
};
use quorate_core::store::{AuthEdit, Grant, HistoryLost, Operation, Role, User};
use quorate_core::{Config, Policy, RequestError, V2Index, WatchId};

use super::requests::{delete, keys, put, put_with_lease, txn, txn_if};
use super::test_store::TestStore;
use crate::fixtures::command;
use crate::harness::{Completion, Member, Setup};

#[derive(Clone, Debug, PartialEq)]
enum Status {
    Succeeded,
    /// With an error of the v3 API.
    Failed(Error),
    /// With an error of the member, before the request reached the store.
    Refused(RequestError),
}

/// A single member with the production policy. Its checkpoints never complete, so all history stays
/// in memory.
fn production_member() -> Member {
    let mut member = Member::single_with(Setup::with_format(ClusterFormat::MAX));
    member.checkpoint_completion = Completion::Manual;
    member.input(Input::SetPolicy(Policy::production(&Config::default(), 0)));
    member.settle();
    member
}

/// Clears the outputs, lets `submit` pass inputs, and runs the member until it is idle. Returns the
/// units of work that this took.
fn measure(member: &mut Member, submit: impl FnOnce(&mut Member)) -> u64 {
    let before = member.replica.work_done();
    member.outputs.clear();
    submit(member);
    member.settle();
    member.replica.work_done() - before
}

/// Submits all `calls` at once, and returns the work that they take.
fn call_all<C: Into<Call>>(member: &mut Member, calls: impl IntoIterator<Item = C>) -> u64 {
    measure(member, |member| {
        for call in calls {
            member.call(call);
        }
    })
}

fn run_all(member: &mut Member, ops: impl IntoIterator<Item = Op>) -> u64 {
    call_all(member, ops.into_iter().map(Request::Kv))
}

fn statuses(member: &Member) -> Vec<Status> {
    let replies = member.outputs.replies.iter().cloned();
    let status = |body| {
        if let ReplyBody::V3(outcome) = body
            && let (Err(error), _) = outcome.evaluate(|_| Err(HistoryLost))
        {
            return Status::Failed(error);
        }
        Status::Succeeded
    };
    replies
        .map(|(_, result)| result.map_or_else(Status::Refused, |reply| status(reply.body)))
        .collect()
}

/// Key `number`. The keys alternate between `/a/` and `/c/`.
fn key(number: usize) -> String {
    format!("/{}/{number}", ["a", "c"][number % 2])
}

fn put_keys(member: &mut Member, count: usize) {
    run_all(member, (0..count).map(|number| put(&key(number), "v")));
}

/// Opens one v3 watch for each of the first `count` keys, and returns the work that this takes.
fn watch_keys(member: &mut Member, count: usize, start_revision: i64) -> u64 {
    measure(member, |member| {
        for number in 0..count {
            let filter = Watch {
                keys: keys(&key(number), ""),
                start_revision,
                ..Watch::default()
            };
            member.input(Input::WatchV3 {
                stream: 1,
                watch: WatchId(number as u64),
                filter,
                credit: u32::MAX,
            });
        }
    })
}

/// What the v3 watches have received during the last measurement.
#[derive(Default)]
struct Delivered {
    events: usize,
    bytes: u64,
}

fn delivered(member: &Member) -> Delivered {
    let mut total = Delivered::default();
    for update in &member.outputs.v3_updates {
        if let WatchUpdate::Events(batch) = update {
            total.events += batch.events().count();
            total.bytes += u64::from(batch.credit());
        }
    }
    total
}

#[track_caller]
fn assert_linear(work_for_size: impl Fn(usize) -> u64) {
    let (small, large) = (work_for_size(1_000), work_for_size(10_000));
    assert!(
        large <= 15 * small,
        "ten times the size must not raise the work from {small} to {large}"
    );
}

#[test]
fn deleting_watched_keys_takes_linear_work() {
    assert_linear(|size| {
        let mut member = production_member();
        put_keys(&mut member, size);
        watch_keys(&mut member, size, 0);
        let work = call_all(&mut member, [Request::Kv(delete("/", "0"))]);
        let delivered = delivered(&member);
        assert_eq!(delivered.events, size);
        // Count the delivered bytes too. Otherwise the member could pass by sending the whole
        // revision to each watch, and leaving the filtering to the reader.
        work + delivered.bytes / 256
    });
}

#[test]
fn watches_that_resume_together_share_the_scan() {
    assert_linear(|size| {
        let mut member = production_member();
        put_keys(&mut member, size);
        let work = watch_keys(&mut member, size, 1);
        assert_eq!(delivered(&member).events, size);
        work
    });
    assert_linear(|size| {
        let mut member = production_member();
        put_keys(&mut member, size);
        let work = measure(&mut member, |member| {
            for number in 0..size {
                member.watch(WatchId(number as u64), &key(number), Some(V2Index(3)), 10);
            }
        });
        assert_eq!(member.outputs.v2_events.len(), size);
        work
    });
}

#[test]
fn compaction_does_not_cancel_a_watch_whose_events_were_only_deferred() {
    let mut member = production_member();
    put_keys(&mut member, 1_000);
    watch_keys(&mut member, 1_000, 0);
    let last_revision = member.store().v3_revision() + 2;
    let requests = [
        Request::Kv(delete("/", "0")),
        Request::Kv(put("x", "v")),
        Request::Compact(last_revision),
    ];
    call_all(&mut member, requests);
    assert_eq!(member.store().v3_compacted(), last_revision);
    assert_eq!(delivered(&member).events, 1_000);
}

/// Using a lease needs the permission to write all of its keys.
#[test]
fn checking_a_lease_costs_the_same_however_many_keys_it_has() {
    const LEASE: i64 = 1;
    let put_leased = |key: &str| Request::Kv(put_with_lease(key, "v", LEASE));
    let as_user = |request| Call {
        user: Some("user".into()),
        request,
    };
    let work_for_size = |size| {
        let mut member = production_member();
        call_all(&mut member, [Request::Grant { id: LEASE, ttl: 60 }]);
        call_all(
            &mut member,
            (0..size).map(|number| put_leased(&key(number))),
        );
        let user = User {
            password: String::new(),
            roles: Some(vec!["role".into()]),
        };
        let read_write = |key, end| Grant::new(key, end, true, true);
        let edits = vec![
            AuthEdit::User("user".into(), Some(user)),
            AuthEdit::Role("role".into(), Some(Role::default())),
            AuthEdit::Grants(
                "role".into(),
                vec![read_write(b"/a/", b"/a0"), read_write(b"/c/", b"/c0")],
            ),
            AuthEdit::Enabled(true),
        ];
        member.write(command(Operation::Authorize(edits))).unwrap();

        let work = call_all(
            &mut member,
            [Request::KeepAlive(LEASE), put_leased("/a/new")].map(as_user),
        );
        assert_eq!(statuses(&member), [Status::Succeeded, Status::Succeeded]);

        // One key between the user's two ranges is enough for a refusal.
        call_all(&mut member, [put_leased("/b/between")]);
        call_all(&mut member, [as_user(Request::KeepAlive(LEASE))]);
        assert_eq!(statuses(&member), [Status::Failed(Error::PermissionDenied)]);
        work
    };
    assert_eq!(work_for_size(100), work_for_size(10_000));
}

fn compare_all_keys(times: usize) -> Op {
    let compare = txn_if(
        keys("/", "0"),
        Relation::Greater,
        Target::Version(0),
        vec![],
    );
    txn(vec![compare; times].into_iter().chain([put("x", "v")]))
}

#[test]
fn the_directories_of_deep_keys_count_as_work_and_as_cost() {
    let mut member = production_member();
    let mut numbers = 1..;
    // New keys that repeat `segment` 490 times.
    let mut puts = |count: usize, segment: &str| -> Vec<Op> {
        let numbers = numbers.by_ref().take(count);
        numbers
            .map(|number| put(&format!("/{number}{}", segment.repeat(490)), "v"))
            .collect()
    };
    let flat = run_all(&mut member, puts(10, "-a"));
    let deep = run_all(&mut member, puts(10, "/a"));
    assert!(
        deep > 20 * flat,
        "deep keys ({deep}) must take far more work than flat ones ({flat})"
    );

    // 200 deep keys exceed the limit. 128 fit, but not twice at the same time.
    let transactions = [200, 128, 128].map(|count| txn(puts(count, "/a")));
    run_all(&mut member, transactions);
    let expected = [
        Status::Failed(Error::TooCostly),
        Status::Refused(RequestError::Busy),
        Status::Succeeded,
    ];
    assert_eq!(statuses(&member), expected);
}

#[test]
fn costly_transactions_are_refused_before_the_log() {
    let mut member = production_member();
    put_keys(&mut member, 10_000);
    let alternate_puts_and_ranges = |count| {
        let range = Op::Range(keys("/", "/a/2").into());
        txn((0..count).flat_map(|number| [put(&key(number), "w"), range.clone()]))
    };
    let last_entry = member.replica.raft().last();
    let read_all = Op::Range(keys("/", "0").into());
    let many_puts = (0..5_000).map(|number| put(&key(number), "w"));
    let compare_empty_range = txn_if(keys("e", "f"), Relation::Equal, Target::Version(0), vec![]);
    let costly = [
        compare_all_keys(105),
        alternate_puts_and_ranges(600),
        txn([read_all.clone()].into_iter().chain(many_puts)),
        txn(vec![read_all; 10_000].into_iter().chain([put("x", "")])),
        txn(vec![compare_empty_range; 2_000]
            .into_iter()
            .chain([put("x", "")])),
    ];
    run_all(&mut member, costly);
    assert_eq!(statuses(&member), vec![Status::Failed(Error::TooCostly); 5]);
    assert_eq!(member.replica.raft().last(), last_entry);

    // Just below the limit, one at a time fits, and ordinary transactions pass meanwhile.
    let ordinary = txn_if(
        keys("/a/0", "/a/1"),
        Relation::Greater,
        Target::Version(0),
        vec![put("y", "")],
    );
    run_all(
        &mut member,
        [compare_all_keys(100), compare_all_keys(100), ordinary],
    );
    let expected = [
        Status::Refused(RequestError::Busy),
        Status::Succeeded,
        Status::Succeeded,
    ];
    assert_eq!(statuses(&member), expected);
    run_all(
        &mut member,
        [alternate_puts_and_ranges(64), compare_all_keys(80)],
    );
    assert_eq!(statuses(&member), [Status::Succeeded, Status::Succeeded]);
}

#[test]
fn reads_are_served_between_long_entries() {
    let mut member = production_member();
    put_keys(&mut member, 10_000);
    member.outputs.clear();
    for _ in 0..20 {
        member.call(Request::Kv(compare_all_keys(3)));
    }
    member.poll();
    assert!(member.store().is_mid_entry());

    let range = Range {
        serializable: true,
        ..keys("x", "").into()
    };
    let read = member.call(Request::Kv(Op::Range(range)));
    member.settle();
    let first_two = &member.outputs.results()[..2];
    assert!(
        first_two.contains(&(read, Ok(()))),
        "the read waits for at most one write"
    );
}

/// A leader of an older version, which had no cost limit, may have accepted the transaction.
#[test]
fn a_costly_transaction_that_is_in_a_log_still_applies() {
    let mut db = TestStore::new();
    for number in 0..10_000 {
        db.run(put(&key(number), "v")).unwrap();
    }
    let revision = db.store.v3_revision();
    db.run(compare_all_keys(105)).unwrap();
    assert_eq!(db.store.v3_revision(), revision + 1);
}

#[test]
fn one_key_at_an_old_revision_needs_only_the_slices_that_change_it() {
    let mut db = TestStore::new();
    db.configure(|settings| settings.slice_bytes = 1_000);
    db.run(txn([put("changed", "old"), put("deleted", "old")]))
        .unwrap();
    let revision = db.store.v3_revision();
    for number in 0..2_000 {
        db.run(put(&key(number), "v")).unwrap();
    }
    db.run(txn([
        put("changed", "new"),
        delete("deleted", ""),
        put("created", "new"),
    ]))
    .unwrap();
    db.checkpoint();
    assert!(db.tables.slices.len() > 50);

    let assert_reads = |db: &TestStore, key: &str, expected: Option<&str>| {
        let (kv, slices) = db.read_key_at(key, revision);
        assert_eq!(kv.map(|kv| kv.value), expected.map(Into::into));
        assert!(slices <= 3, "{key} must not need {slices} slices");
    };
    assert_reads(&db, "changed", Some("old"));
    assert_reads(&db, "deleted", Some("old"));
    assert_reads(&db, "created", None);
    assert_reads(&db, "missing", None);
    db.restart();
    assert_reads(&db, "changed", Some("old"));
}

#[test]
fn a_list_at_an_old_revision_loads_only_the_first_change_of_each_busy_key() {
    let mut db = TestStore::new();
    db.configure(|settings| settings.slice_bytes = 1_000);
    let names = ["l/busy", "l/late", "l/quiet", "l/recreated"];
    db.run(txn(names.map(|name| put(name, "old")))).unwrap();
    let revision = db.store.v3_revision();
    let (expected, _) = db.list_at(keys("l/", "l0"), revision);
    for _ in 0..500 {
        for name in ["l/new", "l/recreated"] {
            db.run(delete(name, "")).unwrap();
            db.run(put(name, "new")).unwrap();
        }
        db.run(put("l/busy", "new")).unwrap();
    }
    db.run(put("l/late", "new")).unwrap();
    db.checkpoint();
    db.restart();
    assert!(db.tables.slices.len() > 50);

    let (found, slices) = db.list_at(keys("l/", "l0"), revision);
    assert_eq!(found, expected);
    assert!(slices <= 3, "the list must not need {slices} slices");
}
