//! Checks each response against the store's state at its revision (A1), against the events that
//! watches delivered (A4), and against real-time order (L3).

use quorate_core::store::v3::{Error, Op, OpResult, Reply, Request};

use super::history::{Call, Record, Response};
use super::log::Log;
use super::order::Order;
use crate::check::model::prefix_of;
use crate::check::v3::request::{Access, leases_in};
use crate::check::{Verdict, Violation, ensure};

pub(super) fn check(record: &Record, log: &Log, order: &Order) -> Verdict {
    let Some((_, response)) = &record.response else {
        return Ok(());
    };
    let observed_before = order.highest_before(record.invoked);
    let check_not_stale = |revision: i64| {
        ensure(revision >= observed_before, "L3", &[], || {
            format!(
                "{record}, but a client had observed revision {observed_before} before it was sent"
            )
        })
    };
    if let Response::V3(revision, _) | Response::Locked(revision, _) = *response {
        ensure(revision <= log.last, "A4", &[], || {
            format!("{record}, but the watches end at revision {}", log.last)
        })?;
    }
    match (&record.call, response) {
        (Call::V3(request @ Request::Kv(op)), Response::V3(revision, Reply::Kv(result))) => {
            // A write ran on the revision before its response's. A serializable read may be stale.
            let before = revision - i64::from(has_written(result));
            if Access::of_v3(request) != Access::LocalRead {
                check_not_stale(before)?;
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
            check_not_stale(*revision)?;
            let expected = log.attached(*revision, *id);
            ensure(expected == *keys, "A1", &[], || {
                format!("{record}; the lease's keys are {expected:?}")
            })
        }
        // The headers of these need not be current.
        (Call::V3(Request::KeepAlive(_) | Request::HashKv(_)), Response::V3(..)) => Ok(()),
        (Call::V3(_), Response::V3(revision, _)) => check_not_stale(*revision),
        (Call::Lock { name, lease }, Response::Locked(revision, key)) => {
            check_not_stale(*revision)?;
            let contenders = log.scan(*revision, &prefix_of(name));
            let holder = contenders.iter().min_by_key(|kv| kv.create_revision);
            let is_holder = holder.is_some_and(|kv| kv.key == *key && kv.lease == *lease);
            ensure(is_holder, "lock", &[], || {
                format!("{record}, but the lock's holder is {holder:?}")
            })
        }
        (Call::V2Set { key, value, .. }, Response::V2Done) => match log.revision_of(key, value) {
            // The write ran on the revision before the one that it created.
            Some(revision) => check_not_stale(revision - 1),
            None => fail("A4", format!("{record}, but no watch delivered it")),
        },
        (Call::V2Get(key), Response::V2Found(value)) => {
            let revision = log.first_revision_with(observed_before, key, value.as_ref());
            ensure(revision.is_some(), "L3", &[], || {
                format!("{record}, which fits no revision from {observed_before} on")
            })
        }
        (Call::V3(Request::Kv(Op::Range(range))), Response::Rejected(Error::FutureRevision))
            if range.revision > observed_before =>
        {
            Ok(())
        }
        // `Leases` checks whether the lease could have ended.
        (call, Response::Rejected(Error::LeaseNotFound)) if !leases_of(call).is_empty() => Ok(()),
        _ => fail(
            "A1",
            format!("{record}, which is not a valid response to that call"),
        ),
    }
}

fn fail(id: &'static str, description: String) -> Verdict {
    Err(Violation::new(id, &[], description))
}

pub(super) fn created_revision(record: &Record, log: &Log) -> Option<i64> {
    match (&record.call, &record.response.as_ref()?.1) {
        (_, Response::V3(revision, Reply::Kv(result))) => has_written(result).then_some(*revision),
        (Call::V2Set { key, value, .. }, Response::V2Done) => log.revision_of(key, value),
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

pub(super) fn leases_of(call: &Call) -> Vec<i64> {
    let mut leases = match call {
        Call::V3(Request::Kv(op)) => leases_in(op),
        Call::V3(
            Request::Grant { id, .. }
            | Request::Revoke(id)
            | Request::KeepAlive(id)
            | Request::TimeToLive { id, .. },
        )
        | Call::Lock { lease: id, .. } => vec![*id],
        Call::V3(_) | Call::V2Set { .. } | Call::V2Write { .. } | Call::V2Get(_) => Vec::new(),
    };
    leases.dedup();
    leases
}
