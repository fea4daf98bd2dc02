//! Checks that each revision has a cause. If no acknowledged write created it, that must be a call
//! without a response, a lock call (L5), or an expiry that was due (T1). A cause must precede the
//! first observation of its revision.

use std::collections::BTreeMap;

use quorate_core::store::Value;
use quorate_core::store::v3::{Op, Request};

use super::history::{Call, History, Record, Response};
use super::leases::Leases;
use super::log::Log;
use super::order::Order;
use super::responses::created_revision;
use crate::check::model::KeyEvent;
use crate::check::model::prefix_of;
use crate::check::{Verdict, Violation};
use crate::env::clock::Time;

enum Cause {
    /// The call at this position among those without a response.
    Unanswered(usize),
    LeaseEnded(i64),
    /// A lock call or the expiry of a v2 key. The events show that either happens only once.
    Other,
}

/// Also records in `leases` the lease ends that this reveals.
pub(super) fn check(
    history: &History,
    log: &Log,
    order: &Order,
    leases: &mut Leases<'_>,
) -> Verdict {
    let mut acknowledged = BTreeMap::new();
    let mut v2_deadlines = BTreeMap::new();
    // The earliest time at which a TTL may end at or below each path.
    let mut path_deadlines = BTreeMap::new();
    for record in &history.records {
        if let Some(revision) = created_revision(record, log)
            && let Some(other) = acknowledged.insert(revision, record)
        {
            let description = format!("two writes created revision {revision}: {other}; {record}");
            return Err(Violation::new("A1", &[], description));
        }
        if let Call::V2Set { key, value, ttl } = &record.call {
            v2_deadlines.extend(ttl.map(|ttl| ((key, value), record.invoked + ttl)));
        }
        if let Call::V2Write {
            path,
            ttl: Some(ttl),
        } = &record.call
        {
            let deadline = record.invoked + ttl.saturating_sub(history.clock_error);
            let earliest = path_deadlines.entry(path).or_insert(deadline);
            *earliest = deadline.min(*earliest);
        }
    }
    let (locks, mut unanswered): (Vec<_>, Vec<_>) =
        (history.records.iter()).partition(|record| matches!(record.call, Call::Lock { .. }));
    unanswered.retain(|record| record.response.is_none());

    for (&revision, events) in &log.revisions {
        if acknowledged.contains_key(&revision) {
            continue;
        }
        let observed = order.first_observed_at(revision);
        let mut causes = Vec::new();
        for (position, record) in unanswered.iter().enumerate() {
            if record.invoked <= observed && produces(record, log, revision, events) {
                causes.push(Cause::Unanswered(position));
            }
        }
        if locks
            .iter()
            .any(|lock| lock.invoked <= observed && is_from_lock(lock, events))
        {
            causes.push(Cause::Other);
        }
        let may_have_expired = |(path, deadline): (&&Value, &Time)| {
            *deadline <= observed && events.iter().all(|it| it.is_delete && is_within(it, path))
        };
        if path_deadlines.iter().any(may_have_expired) {
            causes.push(Cause::Other);
        }
        let expiry = match (ended_lease(log, revision, events), &events[..]) {
            (Some(id), _) => Some((Cause::LeaseEnded(id), leases.earliest_end(id))),
            (None, [event]) if event.is_delete => {
                let deleted = event.prev_kv.as_ref();
                let deadline = deleted.and_then(|kv| v2_deadlines.get(&(&kv.key, &kv.value)));
                deadline.map(|&deadline| (Cause::Other, deadline))
            }
            (None, _) => None,
        };
        let deadline = expiry.as_ref().map(|&(_, deadline)| deadline);
        if let Some((cause, deadline)) = expiry
            && deadline <= observed
        {
            causes.push(cause);
        }
        // An unanswered call takes effect at most once, so it is removed when it explains a
        // revision. Do that, or record the end of a lease, only for the sole possible cause: a
        // wrong guess among several could leave a later revision unexplained.
        match causes[..] {
            [] => return Err(unexplained_revision(events, observed, deadline)),
            [Cause::Unanswered(position)] => _ = unanswered.swap_remove(position),
            [Cause::LeaseEnded(id)] => leases.on_ended(id, observed, Some(revision)),
            _ => {}
        }
    }
    Ok(())
}

fn unexplained_revision(events: &[KeyEvent], observed: Time, deadline: Option<Time>) -> Violation {
    let fact = format!("{events:?} had happened by {observed}");
    match deadline {
        Some(deadline) => Violation::new("T1", &[], format!("{fact}, but is due at {deadline}")),
        None => Violation::new("L5", &[], format!("{fact}, but no call accounts for it")),
    }
}

fn produces(record: &Record, log: &Log, revision: i64, events: &[KeyEvent]) -> bool {
    match (&record.call, events) {
        (Call::V3(Request::Kv(op)), [first, ..]) => {
            // The first test only saves time.
            may_write(op, &first.kv.key) && log.evaluate(revision - 1, op).1 == events
        }
        (Call::V2Write { path, .. }, _) => events.iter().all(|it| is_within(it, path)),
        (Call::V2Set { key, value, .. }, [KeyEvent { kv, .. }]) => {
            (&kv.key, &kv.value, kv.lease) == (key, value, 0)
        }
        _ => false,
    }
}

fn may_write(op: &Op, key: &Value) -> bool {
    match op {
        Op::Range(_) => false,
        Op::Put(put) => put.key == *key,
        Op::Delete(delete) => delete.keys.contains(key),
        Op::Txn(txn) => (txn.success.iter().chain(&txn.failure)).any(|it| may_write(it, key)),
    }
}

/// Whether the event's key is at or below the v2 `path`.
fn is_within(event: &KeyEvent, path: &[u8]) -> bool {
    let rest = event.kv.key.strip_prefix(path);
    rest.is_some_and(|rest| matches!(rest, [] | [b'/', ..]) || path == b"/")
}

/// A lock call creates its key, and deletes it again unless it acquires the lock.
fn is_from_lock(record: &Record, events: &[KeyEvent]) -> bool {
    let (Call::Lock { name, lease }, [event]) = (&record.call, events) else {
        return false;
    };
    let is_granted = matches!(record.response, Some((_, Response::Locked(..))));
    let kv = match &event.prev_kv {
        None => &event.kv,
        Some(deleted) if event.is_delete && !is_granted => deleted,
        Some(_) => return false,
    };
    kv.lease == *lease && prefix_of(name).contains(&kv.key)
}

/// The ID of the lease, if `events` delete exactly the keys that are attached to one.
fn ended_lease(log: &Log, revision: i64, events: &[KeyEvent]) -> Option<i64> {
    let id = events.first()?.prev_kv.as_ref()?.lease;
    let deleted = events
        .iter()
        .map(|it| it.is_delete.then(|| it.kv.key.clone()));
    let mut deleted = deleted.collect::<Option<Vec<_>>>()?;
    deleted.sort();
    (log.attached(revision - 1, id) == deleted).then_some(id)
}
