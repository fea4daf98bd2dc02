//! Validates and authorizes a request, and submits it to the member.
//!
//! This module checks the permissions that follow from the request alone. Core checks those that
//! depend on stored keys, and refuses the request if users or roles have changed in between.

use quorate_core::store::v3::{self, Request};
use quorate_runtime::{V3Error, V3Response};
use tonic::Status;

use super::call::Call;
use super::error;
use crate::auth::authorize::is_outdated;

/// How often a request is authorized before concurrent changes to users or roles make it fail.
const ATTEMPTS_MAX: usize = 16;

pub(super) async fn execute(call: &Call, request: Request) -> Result<V3Response, Status> {
    request
        .validate(call.api.options.txn_ops_max)
        .map_err(error::rejected)?;
    for _ in 0..ATTEMPTS_MAX {
        let admission = call
            .caller
            .authorize(call.node(), |user| user.allows(&request))
            .await?;
        let attempt = v3::Call {
            user: admission.user().map(str::to_owned),
            request: request.clone(),
        };
        match call.node().v3(attempt, Some(admission.at())).await {
            Err(V3Error::Request(error)) if is_outdated(&error) => {}
            result => return result.map_err(error::from_v3),
        }
    }
    Err(error::invalid("revision of auth store is old"))
}
