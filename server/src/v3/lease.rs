//! The Lease service.

use std::sync::Arc;

use futures_util::StreamExt as _;
use quorate_core::store::v3::{Reply, Request};
use quorate_proto as pb;
use tonic::Status;

use super::call::{Call, Encoded, Messages};
use super::execute::execute;
use super::{convert, error};

/// The keepalives of one stream that may wait for the log together. Core batches them.
const KEEPALIVES_MAX: usize = 512;

/// The approximate memory of a waiting keepalive.
const KEEPALIVE_BYTES: usize = 1024;

pub(super) async fn grant(
    call: &Call,
    request: pb::LeaseGrantRequest,
) -> Result<pb::LeaseGrantResponse, Status> {
    let pb::LeaseGrantRequest { id, ttl } = request;
    let response = execute(call, Request::Grant { id, ttl }).await?;
    let Reply::Lease { id, ttl } = response.reply else {
        return Err(error::unexpected_reply());
    };
    Ok(pb::LeaseGrantResponse {
        header: call.header(response.header),
        id,
        ttl,
        error: String::new(),
    })
}

pub(super) async fn revoke(
    call: &Call,
    request: pb::LeaseRevokeRequest,
) -> Result<pb::LeaseRevokeResponse, Status> {
    let response = execute(call, Request::Revoke(request.id)).await?;
    Ok(pb::LeaseRevokeResponse {
        header: call.header(response.header),
    })
}

/// Responds in request order, and ends when the requests do.
pub(super) fn keep_alive(
    call: Arc<Call>,
    requests: Messages<pb::LeaseKeepAliveRequest>,
) -> Messages<Encoded> {
    let renewals = requests.map(move |request| {
        let call = Arc::clone(&call);
        async move {
            // A client that only sends keepalives must not lose its login to the idle timeout.
            call.renew_token()?;
            renew(&call, request?.id).await
        }
    });
    renewals.buffered(KEEPALIVES_MAX).boxed()
}

async fn renew(call: &Call, id: i64) -> Result<Encoded, Status> {
    // Count the waiting keepalive against the memory budget, since each stream can have hundreds.
    let _charge = call.account.charge(KEEPALIVE_BYTES);
    let response = execute(call, Request::KeepAlive(id)).await?;
    let Reply::Lease { ttl, .. } = response.reply else {
        return Err(error::unexpected_reply());
    };
    let header = call.header(response.header);
    call.format
        .encode(&pb::LeaseKeepAliveResponse { header, id, ttl })
}

pub(super) async fn time_to_live(
    call: &Call,
    request: pb::LeaseTimeToLiveRequest,
) -> Result<pb::LeaseTimeToLiveResponse, Status> {
    let pb::LeaseTimeToLiveRequest { id, keys } = request;
    let response = execute(call, Request::TimeToLive { id, keys }).await?;
    let Reply::TimeToLive { ttl, granted, keys } = response.reply else {
        return Err(error::unexpected_reply());
    };
    Ok(pb::LeaseTimeToLiveResponse {
        header: call.header(response.header),
        id,
        ttl,
        granted_ttl: granted,
        keys: keys.into_iter().map(convert::bytes).collect(),
    })
}

pub(super) async fn list(
    call: &Call,
    _: pb::LeaseLeasesRequest,
) -> Result<pb::LeaseLeasesResponse, Status> {
    let response = execute(call, Request::Leases).await?;
    let Reply::Leases(ids) = response.reply else {
        return Err(error::unexpected_reply());
    };
    Ok(pb::LeaseLeasesResponse {
        header: call.header(response.header),
        leases: ids.into_iter().map(|id| pb::LeaseStatus { id }).collect(),
    })
}
