//! The Lock service.

use bytes::Bytes;
use quorate_core::store::v3::{Delete, KeyRange, Op, Request};
use tonic::Status;

use super::call::Call;
use super::execute::execute;
use super::waiters;
use crate::proto as pb;

pub(super) async fn lock(
    call: &Call,
    request: pb::LockRequest,
) -> Result<pb::LockResponse, Status> {
    let (header, ticket) = waiters::acquire(call, &request.name, request.lease, None).await?;
    Ok(pb::LockResponse {
        header: call.header(header),
        key: Bytes::copy_from_slice(&ticket.key),
    })
}

pub(super) async fn unlock(
    call: &Call,
    request: pb::UnlockRequest,
) -> Result<pb::UnlockResponse, Status> {
    let delete = Delete {
        keys: KeyRange::new(&request.key, b""),
        prev_kv: false,
    };
    let response = execute(call, Request::Kv(Op::Delete(delete))).await?;
    Ok(pb::UnlockResponse {
        header: call.header(response.header),
    })
}
