//! Validates and authorizes a request, and submits it to the member.
//!
//! This module checks the permissions that follow from the request alone. Core checks those that
//! depend on stored keys, and refuses the request if users or roles have changed in between.

use quorate_core::store::Permissions;
use quorate_core::store::v3::{self, KeyRange, Op, Request};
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
            .authorize(call.node(), |user| allows(user, &request))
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

fn allows(user: Permissions<'_>, request: &Request) -> bool {
    if let Request::Kv(op) = request {
        return allows_op(user, op);
    }
    let is_for_leases = matches!(
        request,
        Request::Grant { .. }
            | Request::Revoke(_)
            | Request::KeepAlive(_)
            | Request::TimeToLive { .. }
            | Request::Leases
    );
    is_for_leases || user.is_root()
}

fn allows_op(user: Permissions<'_>, op: &Op) -> bool {
    let can_read = |keys: &KeyRange| user.can_read(&keys.key, &keys.end);
    match op {
        Op::Range(range) => can_read(&range.keys),
        Op::Put(put) => {
            user.can_write(&put.key, b"") && (!put.prev_kv || user.can_read(&put.key, b""))
        }
        Op::Delete(v3::Delete { keys, prev_kv }) => {
            user.can_write(&keys.key, &keys.end) && (!prev_kv || can_read(keys))
        }
        Op::Txn(txn) => {
            let mut ops = txn.success.iter().chain(&txn.failure);
            txn.compare.iter().all(|compare| can_read(&compare.keys))
                && ops.all(|op| allows_op(user, op))
        }
    }
}
