//! Validates and authorizes a request, and submits it to the member.
//!
//! On its way, a request passes these limits of `crate::admission`:
//! - The operator's *rules*: *rates* of calls and bytes, and *quotas* of bytes and keys under a
//!   prefix.
//! - The *write window*, which bounds the puts and deletes in flight from transactions with several
//!   of them.
//! - The client memory budget, in which a *charge* reserves the memory of a large result.
//!
//! A request's *trace* collects its key, counts and times for `quoratectl top` and the log of slow
//! requests.

use std::sync::Arc;
use std::time::Instant;

use futures_util::FutureExt as _;
use futures_util::future::{BoxFuture, Either};
use quorate_core::RequestError;
use quorate_core::session::{Completion, Demand, Need, Permit, Quotas};
use quorate_core::store::Value;
use quorate_core::store::v3::{Delete, Op, OpResult, Range, Reply, Request};
use quorate_runtime::{Owner, V3Error, V3Response};
use tonic::Status;

use super::call::Call;
use super::error;
use crate::admission::{Charge, ChargeKind, write_window};
use crate::auth::caller::certificate_name;
use crate::auth::driver;
use crate::usage::{Name, Trace};

/// The member's response, and the charge for the memory of a large result.
type Submitted = Result<(V3Response, Option<Charge>), V3Error>;

pub(super) async fn execute(call: &Call, request: Request) -> Result<V3Response, Status> {
    Ok(execute_charged(call, request).await?.0)
}

/// Like [`execute`], and also returns the charge that reserves the memory of a large result.
pub(super) async fn execute_charged(
    call: &Call,
    request: Request,
) -> Result<(V3Response, Option<Charge>), Status> {
    request
        .validate(call.api.options.txn_ops_max)
        .map_err(error::rejected)?;
    let mut timer = call.api.metrics.time(&request);
    // `None` if the request has at most one put or delete, and so bypasses the write window.
    let changes = write_window::changes(&request);
    call.account.trace(|trace| describe(trace, &request));
    // `driver::run` calls this with a permit once the request is authorized. The usual case,
    // without rules or the write window, returns `Left` to avoid boxing its future.
    let submit = |permit: Permit| {
        if !permit.auth().rules().is_empty() {
            return Either::Right(submit_under_rules(call, permit, &request, changes).boxed());
        }
        let (attempt, admitted) = permit.into_call(request.clone());
        let Some(changes) = changes else {
            let reader = || result_reader(call, ReaderBuilt::AfterReply);
            return Either::Left(call.node().v3_reserving(reader, attempt, admitted));
        };
        let (node, reader) = (
            call.node().clone(),
            result_reader(call, ReaderBuilt::InAdvance),
        );
        let write = async move { node.v3_reserving(|| reader, attempt, admitted).await };
        Either::Right(run_in_window(call, changes, write).boxed())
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

/// Waits for the request's rates, and then submits it within its quotas.
async fn submit_under_rules(
    call: &Call,
    permit: Permit,
    request: &Request,
    changes: Option<usize>,
) -> Submitted {
    let (auth, rules) = (Arc::clone(permit.auth()), &call.app().process.rules);
    let (attempt, admitted) = permit.into_call(request.clone());
    let demand = Demand::of_call(&auth, certificate_name(&call.head).as_deref(), &attempt);
    rules.pace(call.node(), &call.account, demand).await?;
    let has_quota = Quotas::apply_to_call(auth.rules(), request);
    if changes.is_none() && !has_quota {
        let reader = || result_reader(call, ReaderBuilt::AfterReply);
        return call.node().v3_reserving(reader, attempt, admitted).await;
    }
    let reader = result_reader(call, ReaderBuilt::InAdvance);
    let (node, account, rules) = (call.node().clone(), call.account.clone(), Arc::clone(rules));
    let submission = async move {
        let submit = |attempt| node.v3_reserving(|| reader, attempt, admitted);
        if has_quota {
            rules.write_v3(&node, &account, attempt, submit).await
        } else {
            submit(attempt).await
        }
    };
    match changes {
        Some(changes) => run_in_window(call, changes, submission).await,
        // A separate task, so that the write keeps its reserved part of the quota even if the
        // client leaves: the write may be in the log by then.
        None => (tokio::spawn(submission).await).or(Err(RequestError::Dropped))?,
    }
}

/// Runs a write with several `changes` once the write window has capacity for them.
async fn run_in_window(
    call: &Call,
    changes: usize,
    write: impl Future<Output = Submitted> + Send + 'static,
) -> Submitted {
    let (window, has_leader) = (&call.api.write_window, || call.api.has_leader());
    (window.run(&call.account, call.owner(), changes, has_leader, write)).await
}

/// When [`result_reader`] is called, relative to the request. Only a call after the reply can
/// measure how long the result waits for a thread.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ReaderBuilt {
    /// Before the request is submitted, because it runs in a task that cannot borrow the call.
    InAdvance,
    /// Once the member has replied with a large result.
    AfterReply,
}

/// The two things that the member needs to build a large result on a worker thread: the client
/// (`Owner`), because clients take turns on those threads, and a function that waits for the given
/// bytes of memory. That function yields `None` if the budget refuses them.
fn result_reader(
    call: &Call,
    built: ReaderBuilt,
) -> (
    Owner,
    impl FnOnce(usize) -> BoxFuture<'static, Option<Charge>> + Send + use<>,
) {
    let account = call.account.clone();
    // A large result waits for a thread from now until `reserve` is called.
    let queued = (built == ReaderBuilt::AfterReply).then(Instant::now);
    account.trace(|trace| trace.replied = queued);
    let reserve = move |bytes| {
        let charge = async move {
            if let Some(queued) = queued {
                account.trace(|trace| trace.on_wait(queued));
            }
            account.reserve(ChargeKind::Brief, bytes).await.ok()
        };
        charge.boxed()
    };
    (call.owner(), reserve)
}

/// Records the key and the submission time of a request, for `top` and the log of slow requests. A
/// transaction counts under its first key.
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

/// Tells the authorization driver how an attempt ended. A request that the store rejected was still
/// evaluated, and so counts as done.
pub(super) const fn completion<T>(result: &Result<T, V3Error>) -> Completion<'_> {
    match result {
        Err(V3Error::Request(error)) => Completion::Failed(error),
        Ok(_) | Err(V3Error::Rejected(_)) => Completion::Done,
    }
}
