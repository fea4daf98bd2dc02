//! Tests the black-box v3 checker. Each rule has a history that is just legal and one that breaks
//! it. Times are in milliseconds.

use std::time::Duration;

use quorate_core::store::v3::{
    Compare, Error, KeyRange, KeyValue, Op, OpResult, Range, Relation, Reply, Request, Target, Txn,
    Watch,
};

use super::{Call, Event, History, Response, check};
use crate::check::testing::id_of;
use crate::env::clock::Time;
use crate::make;

const LEASE: i64 = 7;

fn at(millis: u64) -> Time {
    Time(millis * 1_000_000)
}

fn created(key: &str, value: &str, revision: i64, lease: i64) -> KeyValue {
    KeyValue {
        key: key.into(),
        value: value.into(),
        create_revision: revision,
        mod_revision: revision,
        version: 1,
        lease,
    }
}

fn creation(kv: &KeyValue) -> Event {
    Event::new(false, kv.clone(), None)
}

fn deletion(old: &KeyValue, revision: i64) -> Event {
    let kv = KeyValue {
        key: old.key.clone(),
        mod_revision: revision,
        ..KeyValue::default()
    };
    Event::new(true, kv, Some(old.clone()))
}

fn put(kv: &KeyValue) -> Op {
    make::v3_put(kv.key.clone(), kv.value.clone(), kv.lease)
}

fn put_result(revision: i64) -> OpResult {
    let prev_kv = None;
    OpResult::Put { revision, prev_kv }
}

fn kv_call(op: Op) -> Call {
    Call::V3(Request::Kv(op))
}

fn lease_reply(ttl: i64) -> Response {
    Response::V3(1, Reply::Lease { id: LEASE, ttl })
}

struct Script(History);

impl Script {
    fn new() -> Self {
        Self(History::new(KeyRange::all(), 1))
    }

    /// A call that takes a millisecond.
    fn call(mut self, sent: u64, call: Call, response: Response) -> Self {
        self.0.call(at(sent), call, Some((at(sent + 1), response)));
        self
    }

    fn unanswered(mut self, sent: u64, call: Call) -> Self {
        self.0.call(at(sent), call, None);
        self
    }

    fn put(self, sent: u64, kv: &KeyValue) -> Self {
        let reply = Reply::Kv(put_result(kv.mod_revision));
        self.call(sent, kv_call(put(kv)), Response::V3(kv.mod_revision, reply))
    }

    fn read(self, sent: u64, serializable: bool, revision: i64, kvs: &[&KeyValue]) -> Self {
        let range = Range {
            serializable,
            ..KeyRange::all().into()
        };
        let result = OpResult::Range {
            revision,
            kvs: kvs.iter().copied().cloned().collect(),
            more: false,
            count: kvs.len() as i64,
        };
        let response = Response::V3(revision, Reply::Kv(result));
        self.call(sent, kv_call(Op::Range(range)), response)
    }

    /// Grants a lease of one second at time 0.
    fn grant(self) -> Self {
        let grant = Request::Grant { id: LEASE, ttl: 1 };
        self.call(0, Call::V3(grant), lease_reply(1))
    }

    /// A watch that receives these responses at time `now`, and then progress to revision 9.
    fn watch(mut self, now: u64, responses: &[&[Event]]) -> Self {
        let watch = self.0.watch(Watch {
            keys: KeyRange::all(),
            start_revision: 2,
            ..Watch::default()
        });
        for events in responses {
            self.0.events(at(now), watch, events.to_vec());
        }
        self.0.progress(at(1_000_000), watch, 9);
        self
    }

    fn verdict(&self) -> &'static str {
        id_of(&check(&self.0))
    }
}

#[test]
fn a_read_reflects_earlier_responses_unless_it_is_serializable() {
    let a = created("a", "1", 2, 0);
    let script = || Script::new().put(10, &a).watch(50, &[&[creation(&a)]]);
    assert_eq!(script().read(10, false, 1, &[]).verdict(), "holds");
    assert_eq!(script().read(12, false, 2, &[&a]).verdict(), "holds");
    assert_eq!(script().read(12, true, 1, &[]).verdict(), "holds");
    assert_eq!(script().read(12, false, 1, &[]).verdict(), "L3");
    // Old data under a current header.
    assert_eq!(script().read(12, false, 2, &[]).verdict(), "A1");
    // Data that had not been sent yet.
    assert_eq!(script().read(5, false, 2, &[&a]).verdict(), "L3");
}

#[test]
fn a_read_reflects_earlier_events() {
    let a = created("a", "1", 2, 0);
    let script = || Script::new().unanswered(10, kv_call(put(&a)));
    let script = || script().watch(20, &[&[creation(&a)]]);
    assert_eq!(script().read(19, false, 1, &[]).verdict(), "holds");
    assert_eq!(script().read(21, false, 1, &[]).verdict(), "L3");
}

#[test]
fn a_watch_delivers_each_event_once_and_in_order() {
    let (a, b) = (created("a", "1", 2, 0), created("b", "2", 3, 0));
    let script = || Script::new().put(10, &a).put(20, &b);
    let (a, b) = (&[creation(&a)][..], &[creation(&b)][..]);
    let second =
        |responses: &[&[Event]]| script().watch(50, &[a, b]).watch(50, responses).verdict();
    assert_eq!(second(&[a, b]), "holds");
    assert_eq!(second(&[b]), "A4");
    assert_eq!(second(&[b, a]), "A4");
    assert_eq!(second(&[a, a, b]), "A4");
    assert_eq!(second(&[a]), "A5");
    // Every watch misses the write, as after its loss.
    assert_eq!(script().watch(50, &[b]).verdict(), "A4");
    assert_eq!(script().verdict(), "A4");
}

#[test]
fn a_revision_is_not_reused() {
    let (a, b) = (created("a", "1", 2, 0), created("b", "2", 2, 0));
    let script = Script::new().put(10, &a).watch(15, &[&[creation(&a)]]);
    let script = script.put(20, &b).watch(25, &[&[creation(&b)]]);
    assert_eq!(script.verdict(), "A4");
}

#[test]
fn a_transaction_takes_the_right_branch_in_one_revision() {
    let (a, b) = (created("a", "1", 2, 0), created("b", "2", 2, 0));
    let script = |version| {
        let txn = Txn {
            compare: vec![Compare {
                keys: KeyRange::new(b"a", b""),
                relation: Relation::Equal,
                target: Target::Version(version),
            }],
            success: vec![put(&a), put(&b)],
            failure: Vec::new(),
        };
        let result = OpResult::Txn {
            succeeded: true,
            results: vec![put_result(2), put_result(2)],
        };
        Script::new().call(
            10,
            kv_call(Op::Txn(txn)),
            Response::V3(2, Reply::Kv(result)),
        )
    };
    let events = [creation(&a), creation(&b)];
    assert_eq!(script(0).watch(50, &[&events]).verdict(), "holds");
    assert_eq!(script(1).watch(50, &[&events]).verdict(), "A1");
    assert_eq!(script(0).watch(50, &[&events[..1]]).verdict(), "A4");
    let split = [&events[..1], &events[1..]];
    assert_eq!(script(0).watch(50, &split).verdict(), "A4");
}

#[test]
fn a_write_without_a_response_takes_effect_at_most_once_and_not_before_it_is_sent() {
    let (a, again) = (created("a", "1", 2, 0), created("a", "1", 4, 0));
    let script = || Script::new().unanswered(10, kv_call(put(&a)));
    let script = || script().unanswered(10, kv_call(make::v3_delete(KeyRange::all())));
    let events = [creation(&a), deletion(&a, 3), creation(&again)];
    assert_eq!(script().watch(50, &[]).verdict(), "holds");
    assert_eq!(script().watch(50, &[&events[..2]]).verdict(), "holds");
    assert_eq!(script().watch(50, &[&events]).verdict(), "L5");
    assert_eq!(script().watch(5, &[&events[..1]]).verdict(), "L5");
}

#[test]
fn a_lease_lasts_from_its_last_keepalive_unless_it_is_revoked() {
    let a = created("a", "1", 2, LEASE);
    let events = [creation(&a), deletion(&a, 3)];
    let ends = |now| Script::new().grant().put(10, &a).watch(now, &[&events]);
    assert_eq!(ends(1000).verdict(), "holds");
    assert_eq!(ends(999).verdict(), "T1");
    let keepalive = || Call::V3(Request::KeepAlive(LEASE));
    let renewed = |now| ends(now).call(500, keepalive(), lease_reply(1));
    assert_eq!(renewed(1500).verdict(), "holds");
    assert_eq!(renewed(1499).verdict(), "T1");
    assert_eq!(ends(1000).unanswered(500, keepalive()).verdict(), "holds");
    let revoked = || ends(100).unanswered(50, Call::V3(Request::Revoke(LEASE)));
    assert_eq!(revoked().verdict(), "holds");
    assert_eq!(
        revoked().call(200, keepalive(), lease_reply(1)).verdict(),
        "L3"
    );
}

#[test]
fn in_a_calm_period_a_lease_ends_in_time_unless_there_is_an_election() {
    let alive = |sent, election: Option<u64>| {
        let (id, keys) = (LEASE, Vec::new());
        let call = Call::V3(Request::TimeToLive { id, keys: false });
        let (ttl, granted) = (0, 1);
        let response = Response::V3(1, Reply::TimeToLive { ttl, granted, keys });
        let mut script = Script::new()
            .grant()
            .watch(0, &[])
            .call(sent, call, response);
        script.0.calm_until = at(20_000);
        script.0.elections.extend(election.map(at));
        script.verdict()
    };
    assert_eq!([1_503, 1_504].map(|it| alive(it, None)), ["holds", "T2"]);
    assert_eq!(
        [8_500, 8_501].map(|it| alive(it, Some(500))),
        ["holds", "T2"]
    );
    assert_eq!(alive(20_000, None), "holds");
}

#[test]
fn any_v2_write_explains_one_revision_below_its_path_and_a_later_expiry() {
    let a = created("/dir/a", "1", 2, 0);
    let verdict = |path: &str, now| {
        let (path, ttl) = (path.into(), Some(Duration::from_secs(1)));
        let script = Script::new().unanswered(10, Call::V2Write { path, ttl });
        script
            .watch(now, &[&[creation(&a), deletion(&a, 3)]])
            .verdict()
    };
    assert_eq!(verdict("/dir", 1_010), "holds");
    assert_eq!(verdict("/dir", 1_009), "L5");
    assert_eq!(verdict("/di", 1_010), "L5");
}

#[test]
fn a_lease_is_reported_missing_only_after_its_end() {
    let missing = |sent| {
        let call = kv_call(put(&created("a", "1", 2, LEASE)));
        let script = Script::new().grant().watch(0, &[]);
        script.call(sent, call, Response::Rejected(Error::LeaseNotFound))
    };
    assert_eq!(missing(1000).verdict(), "holds");
    assert_eq!(missing(900).verdict(), "T1");
}

#[test]
fn a_lease_ends_with_all_its_keys() {
    let (a, b) = (created("a", "1", 2, LEASE), created("b", "2", 3, LEASE));
    let script = || Script::new().grant().put(10, &a).put(20, &b);
    let events = [creation(&a), creation(&b), deletion(&a, 4), deletion(&b, 4)];
    assert_eq!(script().watch(2000, &[&events]).verdict(), "holds");
    assert_eq!(script().watch(2000, &[&events[..3]]).verdict(), "L5");
    let revoke = Call::V3(Request::Revoke(LEASE));
    let revoked = script().call(30, revoke, Response::V3(3, Reply::Done));
    assert_eq!(revoked.watch(2000, &[&events[..2]]).verdict(), "A2");
}

#[test]
fn only_the_oldest_key_holds_a_lock() {
    let (a, b) = (created("m/1", "", 2, 1), created("m/2", "", 3, 2));
    let lock = |lease| Call::Lock {
        name: "m".into(),
        lease,
    };
    let script = |revision| {
        let events = [creation(&a), creation(&b), deletion(&a, 4)];
        let script = Script::new().unanswered(10, lock(1)).watch(50, &[&events]);
        script.call(20, lock(2), Response::Locked(revision, b.key.clone()))
    };
    assert_eq!(script(4).verdict(), "holds");
    assert_eq!(script(3).verdict(), "lock");
}

#[test]
fn v2_calls_and_watches_share_the_order() {
    let a = created("/a", "1", 2, 0);
    let script = |expired| {
        let set = Call::V2Set {
            key: a.key.clone(),
            value: a.value.clone(),
            ttl: Some(Duration::from_secs(1)),
        };
        let events = [creation(&a), deletion(&a, 3)];
        Script::new()
            .call(10, set, Response::V2Done)
            .watch(expired, &[&events])
    };
    assert_eq!(script(1010).verdict(), "holds");
    assert_eq!(script(1009).verdict(), "T1");
    assert_eq!(script(1010).read(20, false, 1, &[]).verdict(), "L3");

    let get = |sent, value: Option<&str>| {
        let found = Response::V2Found(value.map(Into::into));
        script(2000).call(sent, Call::V2Get(a.key.clone()), found)
    };
    assert_eq!(get(20, Some("1")).verdict(), "holds");
    assert_eq!(get(1500, None).verdict(), "holds");
    assert_eq!(get(20, None).verdict(), "T1");
    assert_eq!(get(2001, Some("1")).verdict(), "L3");

    let events = [
        (a.key.clone(), Some(a.value.clone())),
        (a.key.clone(), None),
    ];
    for (received, verdict) in [(&events[..], "holds"), (&events[1..], "W1")] {
        let mut script = script(2000);
        script.0.v2_watch(received.to_vec());
        assert_eq!(script.verdict(), verdict);
    }
}
