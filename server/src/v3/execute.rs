//! Validates and authorizes a request, and submits it to the member.

use futures_util::future::Either;
use quorate_core::RequestError;
use quorate_core::session::{Completion, Need, Permit};
use quorate_core::store::v3::Request;
use quorate_runtime::{V3Error, V3Response};
use tonic::Status;

use super::call::Call;
use super::{error, write_window};
use crate::auth::driver;

pub(super) async fn execute(call: &Call, request: Request) -> Result<V3Response, Status> {
    request
        .validate(call.api.options.txn_ops_max)
        .map_err(error::rejected)?;
    let mut timer = call.api.metrics.time(&request);
    let changes = write_window::changes(&request);
    let submit = |permit: Permit| {
        let (attempt, admitted) = permit.into_call(request.clone());
        let reader = || {
            let account = call.account.clone();
            (call.owner(), move |bytes| account.try_charge(bytes).ok())
        };
        let Some(changes) = changes else {
            return Either::Left(call.node().v3_for(reader, attempt, admitted));
        };
        let (node, reader) = (call.node().clone(), reader());
        let write = async move { node.v3_for(|| reader, attempt, admitted).await };
        let window = &call.api.write_window;
        // Clients try another member after `NotLeader`, but not after `Busy`.
        let refusal = || match call.api.has_leader() {
            true => RequestError::Busy,
            false => RequestError::NotLeader { leader: None },
        };
        Either::Right(Box::pin(window.run(call.owner(), changes, refusal, write)))
    };
    let need = Need::Call(&request);
    let result = driver::run(call.node(), &call.caller, need, submit, completion).await?;
    timer.succeeded = result.is_ok();
    drop(timer);
    result.map_err(error::from_v3)
}

pub(super) const fn completion(result: &Result<V3Response, V3Error>) -> Completion<'_> {
    match result {
        Err(V3Error::Request(error)) => Completion::Failed(error),
        Ok(_) | Err(V3Error::Rejected(_)) => Completion::Done,
    }
}
