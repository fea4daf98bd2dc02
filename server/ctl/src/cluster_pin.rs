//! Ensures that all requests of one command go to the same cluster, by comparing cluster IDs. An
//! endpoint's address may have been reused by another cluster.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures_util::future::join_all;
use http::HeaderMap;
use quorate_client::GrpcClient;
use quorate_proto as pb;
use tokio::time::timeout;
use tonic::{Code, Status};

use crate::error::{Error, Result};

/// How long the check at the start waits for an endpoint. A slower one is checked when it is used.
pub(crate) const PIN_TIMEOUT: Duration = Duration::from_secs(1);

/// The ID of the first cluster that responded. Clones share it.
#[derive(Clone, Debug, Default)]
pub(crate) struct ClusterPin(Arc<OnceLock<u64>>);

impl ClusterPin {
    /// Checks an HTTP response, if it names its cluster.
    pub(crate) fn check_response(&self, headers: &HeaderMap) -> Result<()> {
        let text = headers.get("x-etcd-cluster-id");
        let id = text.and_then(|it| u64::from_str_radix(it.to_str().ok()?, 16).ok());
        id.map_or(Ok(()), |id| self.check(id)).map_err(Error::new)
    }

    /// Checks the v3 endpoints that respond within [`PIN_TIMEOUT`].
    pub(crate) async fn check_endpoints(&self, clients: &[GrpcClient]) -> Result<()> {
        let ids = clients
            .iter()
            .map(|it| timeout(PIN_TIMEOUT, cluster_id(it)));
        let mut ids = join_all(ids).await.into_iter().flatten().flatten();
        ids.try_for_each(|id| self.check(id)).map_err(Error::new)
    }

    /// Checks a connection before its first call. The client must not reconnect by itself.
    pub(crate) async fn check_connection(
        &self,
        client: &GrpcClient,
    ) -> std::result::Result<(), Status> {
        let id = match cluster_id(client).await {
            // Every user may list the members. A client that may not is not logged in, and can
            // neither read nor write keys there.
            Err(status) if status.message().ends_with("user name is empty") => return Ok(()),
            // Key requests will fail too, and their error has the right advice.
            Err(status) if status.code() == Code::Unimplemented => return Ok(()),
            id => id?,
        };
        self.check(id).map_err(Status::failed_precondition)
    }

    fn check(&self, id: u64) -> std::result::Result<(), String> {
        let first = *self.0.get_or_init(|| id);
        if id == first {
            return Ok(());
        }
        Err(format!(
            "the endpoints serve two clusters, {first:x} and {id:x}: an address is in new use, or \
             the cluster was replaced or restored; list only the members of one cluster"
        ))
    }
}

async fn cluster_id(client: &GrpcClient) -> std::result::Result<u64, Status> {
    let request = pb::MemberListRequest::default();
    let list = client.unary("/etcdserverpb.Cluster/MemberList", request);
    let list: pb::MemberListResponse = list.await?;
    Ok(list.header.unwrap_or_default().cluster_id)
}
