//! Validates and authorizes a request, and submits it to the member.

use futures_util::future::Either;
use quorate_core::session::{Completion, Need, Permit};
use quorate_core::store::v3::Request;
use quorate_runtime::{V3Error, V3Response};
use tonic::Status;

use super::call::Call;
use super::error;
use crate::admission::{Charge, ChargeKind, write_window};
use crate::auth::driver;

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
    let submit = |permit: Permit| {
        let (attempt, admitted) = permit.into_call(request.clone());
        let reader = || {
            let account = call.account.clone();
            let reserve =
                |bytes| async move { account.reserve(ChargeKind::Brief, bytes).await.ok() };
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
    timer.succeeded = result.is_ok();
    drop(timer);
    result.map_err(error::from_v3)
}

pub(super) const fn completion<T>(result: &Result<T, V3Error>) -> Completion<'_> {
    match result {
        Err(V3Error::Request(error)) => Completion::Failed(error),
        Ok(_) | Err(V3Error::Rejected(_)) => Completion::Done,
    }
}
