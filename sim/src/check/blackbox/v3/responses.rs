//! Checks each response against the state at its revision, and against real time.

use quorate_core::store::Value;
use quorate_core::store::v3::{Error, KeyRange, Op, OpResult, Reply, Request};

use super::history::{Call, Record, Response};
use super::log::Log;
use super::order::Order;
use crate::check::v3::request::Access;
use crate::check::{Verdict, Violation, ensure};

pub(super) fn check(record: &Record, log: &Log, order: &Order) -> Verdict {
    let Some((_, response)) = &record.response else {
        return Ok(());
    };
    let floor = order.floor(record.invoked);
    let is_current = |revision: i64| {
        ensure(revision >= floor, "L3", &[], || {
            format!("{record}, but a client had observed revision {floor} before it was sent")
        })
    };
    if let Response::V3(revision, _) | Response::Locked(revision, _) = *response {
        ensure(revision <= log.last, "A4", &[], || {
            format!("{record}, but the watches end at revision {}", log.last)
        })?;
    }
    match (&record.call, response) {
        (Call::V3(request @ Request::Kv(op)), Response::V3(revision, Reply::Kv(result))) => {
            let before = revision - i64::from(has_written(result));
            if Access::of_v3(request) != Access::LocalRead {
                is_current(before)?;
            }
            let (expected, events) = log.evaluate(before, op);
            ensure(expected == *result, "A1", &[], || {
                format!("{record}; at revision {before} the result is {expected:?}")
            })?;
            let delivered = log.revisions.get(revision);
            let is_delivered = events.is_empty() || delivered == Some(&events);
            ensure(is_delivered, "A4", &[], || {
                format!("{record}, but for that revision the watches delivered {delivered:?}")
            })
        }
        (
            Call::V3(Request::TimeToLive { id, keys: true }),
            Response::V3(revision, Reply::TimeToLive { keys, .. }),
        ) => {
            is_current(*revision)?;
            let expected = log.attached(*revision, *id);
            ensure(expected == *keys, "A1", &[], || {
                format!("{record}; the lease's keys are {expected:?}")
            })
        }
        // A keepalive's header need not be current.
        (Call::V3(Request::KeepAlive(_)), Response::V3(..)) => Ok(()),
        (Call::V3(_), Response::V3(revision, _)) => is_current(*revision),
        (Call::Lock { name, lease }, Response::Locked(revision, key)) => {
            is_current(*revision)?;
            let contenders = log.scan(*revision, &contenders(name));
            let holder = contenders.iter().min_by_key(|kv| kv.create_revision);
            let holds = holder.is_some_and(|kv| kv.key == *key && kv.lease == *lease);
            ensure(holds, "lock", &[], || {
                format!("{record}, but the lock's holder is {holder:?}")
            })
        }
        (Call::V2Set { key, value, .. }, Response::V2Done) => match log.written(key, value) {
            Some(revision) => is_current(revision - 1),
            None => fail("A4", format!("{record}, but no watch delivered it")),
        },
        (Call::V2Get(key), Response::V2Found(value)) => {
            let revision = log.first_with(floor, key, value.as_ref());
            ensure(revision.is_some(), "L3", &[], || {
                format!("{record}, which fits no revision from {floor} on")
            })
        }
        (Call::V3(Request::Kv(Op::Range(range))), Response::Rejected(Error::FutureRevision))
            if range.revision > floor =>
        {
            Ok(())
        }
        // `Leases` checks whether the lease could have ended.
        (call, Response::Rejected(Error::LeaseNotFound)) if !leases_of(call).is_empty() => Ok(()),
        _ => fail("A1", format!("{record}, which nothing justifies")),
    }
}

fn fail(id: &'static str, description: String) -> Verdict {
    Err(Violation::new(id, &[], description))
}

/// The revision that an acknowledged write created.
pub(super) fn created_revision(record: &Record, log: &Log) -> Option<i64> {
    match (&record.call, &record.response.as_ref()?.1) {
        (_, Response::V3(revision, Reply::Kv(result))) => has_written(result).then_some(*revision),
        (Call::V2Set { key, value, .. }, Response::V2Done) => log.written(key, value),
        _ => None,
    }
}

fn has_written(result: &OpResult) -> bool {
    match result {
        OpResult::Range { .. } => false,
        OpResult::Put { .. } => true,
        OpResult::Delete { deleted, .. } => *deleted > 0,
        OpResult::Txn { results, .. } => results.iter().any(has_written),
    }
}

/// The keys that queue for the lock `name`.
pub(super) fn contenders(name: &Value) -> KeyRange {
    KeyRange::new(&[name, &b"/"[..]].concat(), &[name, &b"0"[..]].concat())
}

/// The leases that a call names, in any branch.
pub(super) fn leases_of(call: &Call) -> Vec<i64> {
    fn in_op(op: &Op) -> Vec<i64> {
        match op {
            Op::Put(put) if put.lease != 0 => vec![put.lease],
            Op::Txn(txn) => Vec::from_iter(txn.success.iter().chain(&txn.failure).flat_map(in_op)),
            Op::Put(_) | Op::Range(_) | Op::Delete(_) => Vec::new(),
        }
    }
    let mut leases = match call {
        Call::V3(Request::Kv(op)) => in_op(op),
        Call::V3(
            Request::Grant { id, .. }
            | Request::Revoke(id)
            | Request::KeepAlive(id)
            | Request::TimeToLive { id, .. },
        )
        | Call::Lock { lease: id, .. } => vec![*id],
        Call::V3(_) | Call::V2Set { .. } | Call::V2Get(_) => Vec::new(),
    };
    leases.dedup();
    leases
}
