//! Validates and authorizes a request, and submits it to the member.

use std::time::Instant;

use futures_util::future::Either;
use quorate_core::session::{Completion, Need, Permit};
use quorate_core::store::Value;
use quorate_core::store::v3::{Delete, Op, OpResult, Range, Reply, Request};
use quorate_runtime::{V3Error, V3Response};
use tonic::Status;

use super::call::Call;
use super::error;
use crate::admission::{Charge, ChargeKind, write_window};
use crate::auth::driver;
use crate::usage::{Name, Trace};

pub(super) async fn execute(call: &Call, request: Request) -> Result<V3Response, Status> {
    Ok(execute_charged(call, request).await?.0)
}

/// Also returns the charge that covers a large result.
pub(super) async fn execute_charged(
    call: &Call,
    request: Request,
) -> Result<(V3Response, Option<Charge>), Status> {
    request
        .validate(call.api.options.txn_ops_max)
        .map_err(error::rejected)?;
    let mut timer = call.api.metrics.time(&request);
    let changes = write_window::changes(&request);
    call.account.trace(|trace| describe(trace, &request));
    let submit = |permit: Permit| {
        let (attempt, admitted) = permit.into_call(request.clone());
        let reader = || {
            let account = call.account.clone();
            // A large result waits for a thread from now until `reserve` is called.
            let queued = changes.is_none().then(Instant::now);
            account.trace(|trace| trace.replied = queued);
            let reserve = move |bytes| async move {
                if let Some(queued) = queued {
                    account.trace(|trace| trace.on_wait(queued));
                }
                account.reserve(ChargeKind::Brief, bytes).await.ok()
            };
            (call.owner(), reserve)
        };
        let Some(changes) = changes else {
            return Either::Left(call.node().v3_reserving(reader, attempt, admitted));
        };
        let (node, reader) = (call.node().clone(), reader());
        let write = async move { node.v3_reserving(|| reader, attempt, admitted).await };
        let window = &call.api.write_window;
        let has_leader = || call.api.has_leader();
        Either::Right(Box::pin(window.run(
            &call.account,
            call.owner(),
            changes,
            has_leader,
            write,
        )))
    };
    let need = Need::Call(&request);
    let result = driver::run(call.node(), &call.caller, need, submit, completion).await?;
    call.account.trace(|trace| {
        trace.replied.get_or_insert_with(Instant::now);
        if let Ok((
            V3Response {
                reply: Reply::Kv(result),
                ..
            },
            _,
        )) = &result
        {
            trace.count = Some(count_keys(result));
        }
    });
    timer.succeeded = result.is_ok();
    drop(timer);
    result.map_err(error::from_v3)
}

/// Notes a request that is about to be submitted. A transaction counts under its first key.
fn describe(trace: &mut Trace, request: &Request) {
    fn first_keys(op: &Op) -> Option<(&Value, Option<&Value>)> {
        let keys = match op {
            Op::Put(put) => return Some((&put.key, None)),
            Op::Range(Range { keys, .. }) | Op::Delete(Delete { keys, .. }) => keys,
            Op::Txn(txn) => match txn.compare.first() {
                Some(compare) => &compare.keys,
                None => return txn.success.iter().find_map(first_keys),
            },
        };
        Some((&keys.key, Some(&keys.end).filter(|end| !end.is_empty())))
    }
    (trace.submitted, trace.replied) = (Some(Instant::now()), None);
    trace.is_write = request.is_write();
    trace.counts.leases += u64::from(matches!(request, Request::Grant { .. }));
    if let Request::Kv(op) = request
        && let Some((key, end)) = first_keys(op)
    {
        (trace.key, trace.range_end) = (Some(Name::new(key)), end.cloned());
    }
}

/// The keys that were returned, written or deleted.
fn count_keys(result: &OpResult) -> usize {
    match result {
        OpResult::Range { kvs, .. } => kvs.len(),
        OpResult::Put { .. } => 1,
        OpResult::Delete { deleted, .. } => usize::try_from(*deleted).unwrap_or(0),
        OpResult::Txn { results, .. } => results.iter().map(count_keys).sum(),
    }
}

pub(super) const fn completion<T>(result: &Result<T, V3Error>) -> Completion<'_> {
    match result {
        Err(V3Error::Request(error)) => Completion::Failed(error),
        Ok(_) | Err(V3Error::Rejected(_)) => Completion::Done,
    }
}
