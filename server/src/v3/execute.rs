//! Validates and authorizes a request, and submits it to the member.

use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::{BoxFuture, Either};
use quorate_core::session::{Completion, Demand, Need, Permit, Quotas, WriteWeight};
use quorate_core::store::Value;
use quorate_core::store::v3::{Delete, Op, Range, Request};
use quorate_runtime::internal::Owner;
use quorate_runtime::{V3Error, V3Response};
use tonic::Result;

use super::call::{Ack, Call, Format};
use super::error;
use super::wire::grpc::Encoding;
use crate::admission::{Charge, ChargeKind, Record, rules};
use crate::auth::caller::certificate_name;
use crate::auth::driver;
use crate::usage::{Facts, Name};

/// The member's response, and the charge for the memory of a large result.
type Submitted = Result<(V3Response, Option<Charge>), V3Error>;

pub(super) async fn execute(call: &Call, request: Request) -> Result<V3Response> {
    Ok(execute_charged(call, request).await?.0)
}

/// Runs a request whose response is only a header.
pub(super) async fn acknowledge(call: &Call, request: Request) -> Ack {
    call.ack(execute(call, request).await?.header)
}

/// Like [`execute`], and also returns the charge that reserves the memory of a large result.
pub(super) async fn execute_charged(
    call: &Call,
    request: Request,
) -> Result<(V3Response, Option<Charge>)> {
    let ops_max = call.api.options.txn_ops_max;
    request.validate(ops_max).map_err(error::rejected)?;
    let weight = WriteWeight::of_request(&request);
    let now = call.record.age();
    call.record.facts(|facts| describe(facts, &request, now));
    // Keepalives have their own rule for how long they wait.
    let lacks_leader = || {
        (weight.is_some() || !request.is_write() && !request.is_local())
            && call.node.leader_changes().borrow().is_none()
    };
    if call.record.connection().has_waited_for_leader(lacks_leader) {
        return Err(error::no_leader());
    }
    let submit = |permit: Permit| {
        let turn = weight.and_then(|it| call.record.try_start_write(&call.node, it));
        let must_wait = weight.is_some() && turn.is_none();
        if must_wait || !permit.auth().rules().is_empty() {
            return Either::Right(submit_under_limits(call, permit, &request, weight).boxed());
        }
        let (attempt, admitted) = permit.into_call(request.clone());
        let reader = || result_reader(call.owner(), &call.record, call.format);
        let submission = call.node.v3_reserving(reader, attempt, admitted);
        Either::Left(submission.inspect(move |_| drop(turn)))
    };
    let need = match call.move_epoch {
        Some(epoch) if request.is_write() => Need::Replay(epoch),
        Some(_) | None => Need::Call(&request),
    };
    let result = driver::run(&call.node, &call.caller, need, submit, completion).await?;
    if matches!(result, Err(V3Error::Request(_))) && lacks_leader() {
        call.record.connection().on_no_leader();
    }
    result.map_err(error::from_v3)
}

/// Waits for the request's rates and for the write window, and then submits it within its quotas.
async fn submit_under_limits(
    call: &Call,
    permit: Permit,
    request: &Request,
    weight: Option<WriteWeight>,
) -> Submitted {
    let auth = Arc::clone(permit.auth());
    let (attempt, admitted) = permit.into_call(request.clone());
    let demand = Demand::of_call(&auth, certificate_name(&call.head).as_deref(), &attempt);
    rules::pace(&call.node, &call.record, demand).await?;
    let has_quota = Quotas::apply_to_call(auth.rules(), request);
    let (node, record, owner) = (call.node.clone(), call.record.clone(), call.owner());
    let format = call.format;
    let submission = async move {
        let submit = |attempt| {
            node.v3_reserving(|| result_reader(owner, &record, format), attempt, admitted)
        };
        if has_quota {
            rules::write_v3(&node, &record, attempt, submit).await
        } else {
            submit(attempt).await
        }
    };
    let Some(weight) = weight else {
        return submission.await;
    };
    // A write under a quota needs the task of its turn, so that it keeps its reserved part
    // even if the client leaves: the write may be in the log by then.
    if !has_quota && let Some(_turn) = call.record.try_start_write(&call.node, weight) {
        return submission.await;
    }
    // A single change must not queue behind the bulk load of another program with the same user.
    let owner = match weight.changes {
        1 => Owner::Client(call.record.client()),
        _ => call.owner(),
    };
    let turn = call
        .record
        .v3_write_turn(&call.node, owner, weight, request);
    turn.await?.run(submission).await?
}

/// Prepares to build a large result. Returns the owner whose turn that takes, and a function that
/// waits for the result's memory, or yields `None` if the budget refuses it.
fn result_reader(
    owner: Owner,
    record: &Record,
    format: Format,
) -> (
    Owner,
    impl FnOnce(usize, usize) -> BoxFuture<'static, Option<Charge>> + Send + use<>,
) {
    let (record, replied) = (record.clone(), record.age());
    record.facts(|facts| facts.replied = Some(replied));
    let reserve = move |bytes: usize, loaded_result_bytes| async move {
        // Uncompressed gRPC is encoded piece by piece as it is sent.
        let bytes = match format {
            Format::Grpc(Encoding::Identity) => bytes,
            Format::Grpc(Encoding::Gzip) | Format::Json(_) => {
                bytes.saturating_add(format.encoding_bytes(loaded_result_bytes, 0))
            }
        };
        record.on_wait(replied);
        record.reserve(ChargeKind::Brief, bytes).await.ok()
    };
    (owner, move |bytes, loaded| reserve(bytes, loaded).boxed())
}

/// Records the key and the submission time of a request, for `top` and the log of slow requests. A
/// transaction counts under its first key.
fn describe(facts: &mut Facts, request: &Request, now: Duration) {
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
    (facts.submitted, facts.replied) = (Some(now), None);
    facts.is_write = request.is_write();
    facts.counts.leases += u64::from(matches!(request, Request::Grant { .. }));
    if let Request::Kv(op) = request
        && let Some((key, end)) = first_keys(op)
    {
        (facts.key, facts.range_end) = (Some(Name::new(key)), end.cloned());
    }
}

/// Tells the authorization driver how an attempt ended. A request that the store rejected was still
/// evaluated, and so counts as done.
pub(super) const fn completion<T>(result: &Result<T, V3Error>) -> Completion<'_> {
    match result {
        Err(V3Error::Request(error)) => Completion::Failed(error),
        Ok(_) | Err(V3Error::Rejected(_) | V3Error::Unreadable(_)) => Completion::Done,
    }
}
