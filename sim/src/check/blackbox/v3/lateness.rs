//! Checks that in a calm period, a lease ends soon after its TTL, and that the remaining time which
//! members report counts down (T2). The times are those of the default election timeout.

use std::time::Duration;

use quorate_core::store::v3::{MoveRole, Reply, Request};

use super::history::{Call, History, Record, Response};
use super::leases::calls_by_lease;
use crate::check::{Verdict, ensure};
use crate::env::clock::Time;

/// A lease may end this late, and by a further 0.2% of its TTL.
const LATENESS: Duration = Duration::from_millis(500);

/// A renewal that takes this long extends its lease, which holds up those that are due after it.
const SLOW_RENEWAL: Duration = Duration::from_millis(200);

/// For this long after an election or a slow renewal, leases may be in a grace period.
const GRACE: Duration = Duration::from_secs(8);

pub(super) fn check(history: &History) -> Verdict {
    let records = || history.records.iter();
    let moves = Vec::from_iter(records().filter(|it| suspends_expiry(it).is_some()));
    // A new leader or a switch may restart any lease.
    let mut restarts = history.elections.clone();
    restarts.extend(moves.iter().map(|it| end_of(it)));
    let is_slow = |it: &&Record| is_renewal(it) && end_of(it).since(it.invoked) > SLOW_RENEWAL;
    let mut delays = Vec::from_iter(records().filter(is_slow).map(|it| (it.invoked, end_of(it))));
    delays.extend(history.elections.iter().map(|&at| (at, at)));

    for (id, calls) in calls_by_lease(history) {
        for record in &calls {
            let Some((at, ttl, remaining)) = sighting(record) else {
                continue;
            };
            let last_move = moves.iter().rfind(|it| it.invoked <= at);
            let is_delayed =
                |&(from, to): &(Time, Time)| from <= at && record.invoked <= to + GRACE;
            if at >= history.calm_until
                || last_move.is_some_and(|it| suspends_expiry(it) == Some(true))
                || delays.iter().any(is_delayed)
            {
                continue;
            }
            let is_earlier = |it: &&&Record| !std::ptr::eq(**it, *record) && it.invoked <= at;
            let renewals = calls.iter().filter(is_earlier).filter(|it| is_renewal(it));
            let restarts = restarts.iter().copied().filter(|&it| it <= at + GRACE);
            let renewed = renewals.map(|it| end_of(it)).chain(restarts).max();
            let due = renewed.unwrap_or(at) + ttl + ttl / 500 + LATENESS;
            ensure(record.invoked + remaining <= due, "T2", &[], || {
                format!("{record}, but lease {id} had to end by {due}")
            })?;
        }
    }
    Ok(())
}

/// When a response showed that the lease was alive, its TTL, and how long it still had at least.
fn sighting(record: &Record) -> Option<(Time, Duration, Duration)> {
    let seconds = |it: i64| Duration::from_secs(it.max(0).unsigned_abs());
    let (at, Response::V3(_, reply)) = record.response.as_ref()? else {
        return None;
    };
    match (&record.call, reply) {
        (Call::V3(Request::KeepAlive(_)), &Reply::Lease { ttl: ttl @ 1.., .. }) => {
            Some((*at, seconds(ttl), Duration::ZERO))
        }
        // A member that has just restarted can report a second too much.
        (
            _,
            &Reply::TimeToLive {
                ttl,
                granted: granted @ 1..,
                ..
            },
        ) => Some((*at, seconds(granted), seconds(ttl - 1))),
        _ => None,
    }
}

const fn is_renewal(record: &Record) -> bool {
    matches!(
        record.call,
        Call::V3(Request::Grant { .. } | Request::KeepAlive(_))
    )
}

/// For a step of a move, whether no lease expires afterwards.
fn suspends_expiry(record: &Record) -> Option<bool> {
    let Call::V3(Request::Move(state)) = record.call else {
        return None;
    };
    Some(state.is_some_and(|it| it.role != MoveRole::Primary))
}

/// By when a call has taken effect, if at all. In a calm period, none takes longer than [`GRACE`].
fn end_of(record: &Record) -> Time {
    (record.response.as_ref()).map_or(record.invoked + GRACE, |&(at, _)| at)
}
