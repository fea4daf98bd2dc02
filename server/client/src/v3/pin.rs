//! Ensures that all requests of one command go to the same cluster, by comparing cluster IDs. An
//! endpoint's address may have been reused by another cluster.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures_util::future::join_all;
use http::HeaderMap;
use quorate_proto as pb;
use tokio::time::timeout;

use super::{CallError, ErrorKind, Rpc as _};
use crate::grpc::GrpcClient;

/// How long the check at the start waits for an endpoint. A slower one is checked when it is used.
pub const PIN_TIMEOUT: Duration = Duration::from_secs(1);

/// The ID of the first cluster that responded. Clones share it.
#[derive(Clone, Debug, Default)]
pub struct ClusterPin(Arc<OnceLock<u64>>);

impl ClusterPin {
    /// Checks an HTTP response, if it names its cluster.
    pub fn check_response(&self, headers: &HeaderMap) -> Result<(), CallError> {
        let text = headers.get("x-etcd-cluster-id");
        let id = text.and_then(|it| u64::from_str_radix(it.to_str().ok()?, 16).ok());
        id.map_or(Ok(()), |id| self.check(id))
    }

    /// Checks the v3 endpoints that respond within [`PIN_TIMEOUT`].
    pub async fn check_endpoints(&self, clients: &[GrpcClient]) -> Result<(), CallError> {
        let ids = clients
            .iter()
            .map(|it| timeout(PIN_TIMEOUT, cluster_id(it)));
        let mut ids = join_all(ids).await.into_iter().flatten().flatten();
        ids.try_for_each(|id| self.check(id))
    }

    /// Checks a connection before its first call. The client must not reconnect by itself, because
    /// a new connection could reach another cluster unchecked.
    pub(super) async fn check_connection(&self, client: &GrpcClient) -> Result<(), CallError> {
        match cluster_id(client).await {
            // In the next two cases the ID stays unknown, but the connection is accepted. Every
            // logged-in user may list the members, so this client is not logged in. It can then
            // neither read nor write keys, even if this is the wrong cluster.
            Err(error) if error.kind == ErrorKind::NoUser => Ok(()),
            // The server lacks the v3 API. The caller's own request will say what to do.
            Err(error) if error.kind == ErrorKind::Unimplemented => Ok(()),
            id => self.check(id?),
        }
    }

    fn check(&self, id: u64) -> Result<(), CallError> {
        let first = *self.0.get_or_init(|| id);
        if id == first {
            return Ok(());
        }
        let message = format!(
            "the endpoints serve two clusters, {first:x} and {id:x}: an address is in new use, or \
             the cluster was replaced or restored; list only the members of one cluster"
        );
        Err(CallError::new(ErrorKind::Other, message))
    }
}

async fn cluster_id(client: &GrpcClient) -> Result<u64, CallError> {
    let request = pb::MemberListRequest::default();
    let list = client.unary(pb::MemberListRequest::PATH, request);
    let list: pb::MemberListResponse = list.await?;
    Ok(list.header.unwrap_or_default().cluster_id)
}
