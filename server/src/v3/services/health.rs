//! The standard gRPC health service. As in etcd, it reports liveness and needs no leader or login.

use std::sync::Arc;

use futures_util::{StreamExt as _, stream};
use quorate_proto::health_check_response::ServingStatus;
use quorate_proto::{HealthCheckRequest, HealthCheckResponse};
use tonic::{Result, Status};

use crate::v3::call::{Call, Messages};

pub(crate) async fn check(_: &Call, request: HealthCheckRequest) -> Result<HealthCheckResponse> {
    if !request.service.is_empty() {
        return Err(Status::not_found("unknown service"));
    }
    Ok(HealthCheckResponse {
        status: ServingStatus::Serving.into(),
    })
}

/// Sends one status and then stays open, because the status never changes while the member runs.
pub(crate) async fn watch(
    call: Arc<Call>,
    request: HealthCheckRequest,
) -> Result<Messages<HealthCheckResponse>> {
    let unknown = HealthCheckResponse {
        status: ServingStatus::ServiceUnknown.into(),
    };
    let response = check(&call, request).await.unwrap_or(unknown);
    Ok(stream::iter([Ok(response)])
        .chain(stream::pending())
        .boxed())
}
