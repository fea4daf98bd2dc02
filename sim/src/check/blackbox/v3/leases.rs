//! Checks that a lease lasts for its granted TTL, and is never found again once it has ended.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_core::store::v3::{Error, Reply, Request};

use super::history::{Call, History, Record, Response};
use super::log::Log;
use super::responses::leases_of;
use crate::check::{Verdict, ensure};
use crate::env::clock::Time;

pub(super) struct Leases<'a>(BTreeMap<i64, Lease<'a>>);

#[derive(Default)]
struct Lease<'a> {
    /// The latest time that an acknowledged grant or keepalive promised, counted from its sending.
    deadline: Time,
    revoked_at: Option<Time>,
    last_found: Option<&'a Record>,
    /// The earliest time and the lowest revision at which it is known to have ended.
    ended_at: Option<Time>,
    ended_by_revision: Option<i64>,
}

impl<'a> Leases<'a> {
    pub(super) fn new(history: &'a History) -> Self {
        let mut leases = Self(BTreeMap::new());
        for (id, records) in calls_by_lease(history) {
            for record in records {
                leases.add_record(id, record, history.clock_error);
            }
        }
        leases
    }

    fn add_record(&mut self, id: i64, record: &'a Record, clock_error: Duration) {
        let lease = self.0.entry(id).or_default();
        if matches!(record.call, Call::V3(Request::Revoke(_))) {
            lease.revoked_at = earliest(lease.revoked_at, Some(record.invoked));
        }
        let Some((at, response)) = &record.response else {
            return;
        };
        match *response {
            Response::V3(revision, Reply::Done | Reply::TimeToLive { granted: 0, .. }) => {
                return self.on_ended(id, *at, Some(revision));
            }
            Response::V3(_, Reply::Lease { ttl: ..=0, .. })
            | Response::Rejected(Error::LeaseNotFound) => return self.on_ended(id, *at, None),
            Response::V3(_, Reply::Lease { ttl, .. }) => {
                let ttl = Duration::from_secs(ttl.unsigned_abs());
                let promised = record.invoked + ttl.saturating_sub(clock_error);
                lease.deadline = lease.deadline.max(promised);
            }
            Response::V3(_, Reply::TimeToLive { .. }) | Response::Locked(..) => {}
            // A transaction may name the lease in a branch that did not run.
            Response::V3(..) | Response::Rejected(_) | Response::V2Done | Response::V2Found(_) => {
                return;
            }
        }
        if lease
            .last_found
            .is_none_or(|last| last.invoked < record.invoked)
        {
            lease.last_found = Some(record);
        }
    }

    pub(super) fn on_ended(&mut self, id: i64, at: Time, revision: Option<i64>) {
        let Some(lease) = self.0.get_mut(&id) else {
            return;
        };
        lease.ended_at = earliest(lease.ended_at, Some(at));
        lease.ended_by_revision = earliest(lease.ended_by_revision, revision);
    }

    /// Its promised deadline, or an earlier revocation.
    pub(super) fn earliest_end(&self, id: i64) -> Time {
        let end = |lease: &Lease<'_>| earliest(lease.revoked_at, Some(lease.deadline));
        self.0.get(&id).and_then(end).unwrap_or_default()
    }

    /// No lease ends early (T1), is found afterwards (L3), or keeps or gains a key then (A2).
    pub(super) fn check(&self, log: &Log) -> Verdict {
        for (&id, lease) in &self.0 {
            let Some(ended) = lease.ended_at else {
                continue;
            };
            let due = self.earliest_end(id);
            ensure(due <= ended, "T1", &[], || {
                format!("lease {id} had ended by {ended}, but is due at {due}")
            })?;
            if let Some(record) = lease.last_found {
                ensure(record.invoked <= ended, "L3", &[], || {
                    format!("{record}, but the lease had ended by {ended}")
                })?;
            }
            let Some(revision) = lease.ended_by_revision else {
                continue;
            };
            let later = log
                .revisions
                .range(revision + 1..)
                .flat_map(|(_, events)| events);
            let mut keys = log.attached(revision, id);
            keys.extend(
                later
                    .filter(|it| it.kv.lease == id)
                    .map(|it| it.kv.key.clone()),
            );
            ensure(keys.is_empty(), "A2", &[], || {
                format!("lease {id} had ended by revision {revision}, but still has {keys:?}")
            })?;
        }
        Ok(())
    }
}

/// For each lease whose ID was granted exactly once: that grant, and the later calls that name it.
/// An earlier call may rightly miss the lease, so it counts only if it can have had an effect.
pub(super) fn calls_by_lease(history: &History) -> BTreeMap<i64, Vec<&Record>> {
    let mut calls = BTreeMap::<_, Vec<_>>::new();
    for record in &history.records {
        if let [id] = leases_of(&record.call)[..] {
            calls.entry(id).or_default().push(record);
        }
    }
    calls.retain(|_, records| {
        let is_grant = |it: &&&Record| matches!(it.call, Call::V3(Request::Grant { .. }));
        let grants = Vec::from_iter(records.iter().filter(is_grant));
        let [
            Record {
                response: Some((granted, _)),
                ..
            },
        ] = grants[..]
        else {
            return false;
        };
        let granted = *granted;
        records.retain(|it| it.invoked > granted || !misses_lease(it));
        true
    });
    calls
}

fn misses_lease(record: &Record) -> bool {
    matches!(
        record.response,
        Some((
            _,
            Response::Rejected(Error::LeaseNotFound)
                | Response::V3(
                    _,
                    Reply::Lease { ttl: ..=0, .. } | Reply::TimeToLive { granted: 0, .. }
                )
        ))
    )
}

fn earliest<T: Ord>(a: Option<T>, b: Option<T>) -> Option<T> {
    a.into_iter().chain(b).min()
}
