//! Carries out the edits of an undo. Each applies only if its key has not changed since the plan.
//!
//! Each key has its own transaction, and so its own revision. Kubernetes uses the revision as an
//! object's version, and a client that resumes a watch within a shared one would miss objects.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use quorate_client::v3::{CallError, Client, ErrorKind, KeyRange, equals, operation, put_request};
use quorate_proto as pb;
use quorate_proto::compare::TargetUnion;
use quorate_proto::request_op::Request;

use super::pipeline;
use super::plan::{Differences, Edit, Expiry, State, is_restored};

/// The most requests in flight, and the most bytes of values in them.
const REQUESTS_MAX: usize = 32;
const BYTES_MAX: usize = 4 << 20;

pub(super) enum Outcome {
    Restored(Written),
    /// Another client has deleted the key since it was restored.
    Deleted,
    /// Another client has changed the key since it was read.
    Conflict,
    /// Its lease or TTL has ended since it was checked.
    Expired,
    /// The server refuses this key, but may accept others.
    Refused(CallError),
}

#[derive(Clone, Copy)]
pub(super) struct Written {
    pub(super) revision: i64,
    pub(super) lease: i64,
}

pub(super) fn requests_max<'a>(edits: impl Iterator<Item = &'a Edit>) -> usize {
    let targets = edits.filter_map(|it| it.difference.target.as_ref());
    let largest = targets.map(|it| it.value.len()).max().unwrap_or(0);
    (BYTES_MAX / largest.max(1)).clamp(1, REQUESTS_MAX)
}

pub(super) async fn live_leases(
    client: &Client,
    differences: &Differences,
) -> Result<BTreeSet<i64>, CallError> {
    let targets = differences.values().filter_map(|it| it.target.as_ref());
    let ids = targets.filter_map(|target| match target.expiry {
        Expiry::Lease(id) => Some(id),
        Expiry::Never | Expiry::Ttl(_) => None,
    });
    stream::iter(ids.collect::<BTreeSet<_>>())
        .map(|id| client.call(pb::LeaseTimeToLiveRequest { id, keys: false }))
        .buffered(REQUESTS_MAX)
        .try_filter_map(|lease| async move { Ok((lease.ttl >= 0).then_some(lease.id)) })
        .try_collect()
        .await
}

/// Writes in roughly the given order. Stops at the first error that is not about one key.
pub(super) async fn apply<'a>(
    client: &Client,
    edits: &[&'a Edit],
    report: impl FnMut(&'a Edit, Outcome),
) -> Result<(), CallError> {
    let targets = || edits.iter().filter_map(|it| it.difference.target.as_ref());
    // Keys whose TTLs end in the same second share a new lease.
    let start = Instant::now();
    let seconds = |end: Instant| end.saturating_duration_since(start).as_secs() + 1;
    let ttls = targets().filter_map(|target| match target.expiry {
        Expiry::Ttl(end) => (end > start).then(|| seconds(end)),
        Expiry::Never | Expiry::Lease(_) => None,
    });
    let grant = |seconds: u64| async move {
        let ttl = seconds.cast_signed().min(quorate_core::store::v3::TTL_MAX);
        let lease = client.call(pb::LeaseGrantRequest { ttl, id: 0 }).await?;
        Ok::<_, CallError>((seconds, lease.id))
    };
    let grants = stream::iter(ttls.collect::<BTreeSet<_>>()).map(grant);
    let leases: BTreeMap<_, _> = grants.buffered(REQUESTS_MAX).try_collect().await?;

    let attempt = |edit: &'a Edit| {
        // The lease ID to write with, where 0 is no lease. `None` means that the key has expired.
        let lease = match edit.difference.target.as_ref().map(|it| it.expiry) {
            Some(Expiry::Lease(id)) => Some(id),
            // The TTL may have ended while the user was reading the plan.
            Some(Expiry::Ttl(end)) => (end > Instant::now()).then(|| leases[&seconds(end)]),
            Some(Expiry::Never) | None => Some(0),
        };
        async move {
            match lease {
                Some(lease) => write(client, edit, lease).await,
                None => Ok(Outcome::Expired),
            }
        }
    };
    let in_flight = requests_max(edits.iter().copied());
    pipeline::run(edits, in_flight, pipeline::is_timeout, attempt, report).await
}

async fn write(client: &Client, edit: &Edit, lease: i64) -> Result<Outcome, CallError> {
    let (key, difference) = (&edit.key, &edit.difference);
    let request = match &difference.target {
        Some(target) => Request::RequestPut(put_request(key.clone(), target.value.clone(), lease)),
        None => Request::RequestDeleteRange(KeyRange::single(key).delete_request()),
    };
    // A key that does not exist compares as `mod_revision` 0.
    let expected = match difference.current {
        Some(_) => difference.changed_at,
        None => 0,
    };
    let txn = pb::TxnRequest {
        compare: vec![equals(key.clone(), TargetUnion::ModRevision(expected))],
        success: vec![operation(request)],
        failure: Vec::new(),
    };
    match client.call_idempotent(txn).await {
        Ok(response) if response.succeeded => {
            let revision = response.header.unwrap_or_default().revision;
            return Ok(Outcome::Restored(Written { revision, lease }));
        }
        Ok(_) => {}
        Err(error) if error.kind == ErrorKind::NotFound => return Ok(Outcome::Expired),
        Err(error) if error.kind.is_rejection() => return Ok(Outcome::Refused(error)),
        Err(error) => return Err(error),
    }
    // The comparison also fails if an earlier attempt succeeded and its response was lost.
    let mut found = client.call(KeyRange::single(key).request()).await?;
    let revision = found.header.unwrap_or_default().revision;
    let current = found.kvs.pop().map(State::from);
    Ok(
        match is_restored(difference.target.as_ref(), current.as_ref()) {
            true => Outcome::Restored(Written { revision, lease }),
            false => Outcome::Conflict,
        },
    )
}
