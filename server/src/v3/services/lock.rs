//! The Lock service.

use bytes::Bytes;
use quorate_core::store::v3::{Delete, KeyRange, Op, Request};
use quorate_proto as pb;
use tonic::Result;

use super::waiters;
use crate::v3::call::{Ack, Call};
use crate::v3::execute::acknowledge;

/// Waits until the caller holds the lock, and returns the key that represents its ownership.
pub(crate) async fn lock(call: &Call, request: pb::LockRequest) -> Result<pb::LockResponse> {
    let (header, ticket) = waiters::acquire(call, &request.name, request.lease, None).await?;
    Ok(pb::LockResponse {
        header: call.header(header),
        key: Bytes::copy_from_slice(&ticket.key),
    })
}

/// Deletes the holder's key, which wakes the next waiter. Deleting a missing key succeeds, so a
/// retry is harmless.
pub(crate) async fn unlock(call: &Call, request: pb::UnlockRequest) -> Ack {
    let delete = Delete {
        keys: KeyRange::new(&request.key, b""),
        prev_kv: false,
    };
    acknowledge(call, Request::Kv(Op::Delete(delete))).await
}
