//! The connection to a v3 discovery service, with login, retries and failover between endpoints.

use std::collections::VecDeque;
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::{self, StreamExt as _};
use prost::Message;
use quorate_client::{Backoff, GrpcClient, GrpcSettings};
use quorate_proto as pb;
use quorate_proto::watch_request::RequestUnion;
use tokio::time::timeout;
use tonic::{Code, Status};
use tracing::warn;

use crate::config::{DiscoveryOptions, Login, UsageError};

/// etcd disconnects a client that pings too often, so Go's gRPC client has the same minimum.
const PING_INTERVAL_MIN: Duration = Duration::from_secs(10);

/// A client for the keys of one token. A request is retried until the service serves or refuses it.
#[derive(Debug)]
pub(super) struct V3Service {
    /// The endpoints in the order to try them. There is at least one.
    endpoints: VecDeque<(String, GrpcClient)>,
    /// The client for the first endpoint, once it has logged in.
    session: Option<GrpcClient>,
    login: Option<Login>,
    /// The limit for connecting, logging in and one request.
    timeout: Duration,
    prefix: String,
}

impl V3Service {
    pub(super) fn new(options: &DiscoveryOptions) -> Result<Self, UsageError> {
        let mut settings = GrpcSettings::default();
        settings.connect_timeout = options.dial_timeout;
        settings.ping_interval = options.keepalive_time.max(PING_INTERVAL_MIN);
        settings.ping_timeout = options.keepalive_timeout;
        settings.skips_verification = options.skips_verification;
        let mut endpoints = VecDeque::new();
        for url in &options.endpoints {
            let client = GrpcClient::with_settings(url, &options.trust, settings);
            let client = client.map_err(|error| {
                let error = error.replace("--ca-file", "--discovery-cacert");
                UsageError::new(format!("cannot configure TLS for discovery: {error}"))
            })?;
            endpoints.push_back((url.clone(), client));
        }
        Ok(Self {
            endpoints,
            session: None,
            login: options.login.clone(),
            timeout: options.dial_timeout + options.request_timeout,
            prefix: options.prefix(),
        })
    }

    /// The stored cluster size, if there is one.
    pub(super) async fn size(&mut self) -> Result<Option<String>, UsageError> {
        let key = format!("{}/_config/size", self.prefix).into();
        let found = self.range(key, Bytes::new()).await?;
        let size = found.kvs.first();
        Ok(size.map(|size| String::from_utf8_lossy(&size.value).into_owned()))
    }

    /// All registrations.
    pub(super) async fn members(&mut self) -> Result<pb::RangeResponse, UsageError> {
        let (start, end) = self.member_range();
        self.range(start, end).await
    }

    /// Creates a registration, or updates it, which keeps its create revision and so its position.
    pub(super) async fn write(&mut self, id: &str, value: String) -> Result<(), UsageError> {
        let request = pb::PutRequest {
            key: self.member_key(id),
            value: value.into(),
            ..Default::default()
        };
        let _: pb::PutResponse = self.call("/etcdserverpb.KV/Put", request).await?;
        Ok(())
    }

    pub(super) async fn delete(&mut self, id: &str) -> Result<(), UsageError> {
        let request = pb::DeleteRangeRequest {
            key: self.member_key(id),
            ..Default::default()
        };
        let _: pb::DeleteRangeResponse = self.call("/etcdserverpb.KV/DeleteRange", request).await?;
        Ok(())
    }

    /// Waits for a registration to change after `revision`. Returns `None` if the watch fails.
    pub(super) async fn watch(&self, revision: u64) -> Option<()> {
        let (key, range_end) = self.member_range();
        let create = pb::WatchCreateRequest {
            key,
            range_end,
            start_revision: revision.cast_signed().saturating_add(1),
            ..Default::default()
        };
        let request_union = Some(RequestUnion::CreateRequest(create));
        let requests = stream::iter([pb::WatchRequest { request_union }]).chain(stream::pending());
        // Without this, an endpoint that has lost its cluster would keep the watch open and silent.
        let client = self.session.as_ref()?.with_metadata("hasleader", "true");
        let client = client.ok()?;
        let opened =
            client.streaming::<_, pb::WatchResponse>("/etcdserverpb.Watch/Watch", requests);
        let mut responses = opened.await.ok()?;
        loop {
            let response = responses.message().await.ok()??;
            if response.canceled {
                return None;
            }
            if !response.events.is_empty() {
                return Some(());
            }
        }
    }

    fn member_key(&self, id: &str) -> Bytes {
        format!("{}/members/{id}", self.prefix).into()
    }

    /// The range of all member keys. `0` is the byte after `/`.
    fn member_range(&self) -> (Bytes, Bytes) {
        let end = format!("{}/members0", self.prefix);
        (self.member_key(""), end.into())
    }

    async fn range(
        &mut self,
        key: Bytes,
        range_end: Bytes,
    ) -> Result<pb::RangeResponse, UsageError> {
        let request = pb::RangeRequest {
            key,
            range_end,
            ..Default::default()
        };
        self.call("/etcdserverpb.KV/Range", request).await
    }

    /// Sends an idempotent request to one endpoint after another, with a pause after each round.
    async fn call<Req, Resp>(
        &mut self,
        path: &'static str,
        request: Req,
    ) -> Result<Resp, UsageError>
    where
        Req: Message + Clone + 'static,
        Resp: Message + Default + 'static,
    {
        let (mut backoff, limit) = (Backoff::default(), self.timeout);
        loop {
            for _ in 0..self.endpoints.len() {
                let status = match timeout(limit, self.attempt(path, request.clone())).await {
                    Ok(Ok(response)) => return Ok(response),
                    Ok(Err(status)) => status,
                    Err(_) => Status::deadline_exceeded(format!("timed out after {limit:?}")),
                };
                let (url, reason) = (&self.endpoints[0].0, status.message());
                if is_refusal(&status) {
                    return Err(UsageError::new(format!(
                        "--discovery-endpoints: {url} refused the request: {reason}; check \
                         --discovery-user and --discovery-password, and that the user may read \
                         and write the prefix {}/",
                        self.prefix
                    )));
                }
                warn!(url, reason, "discovery request failed; retrying");
                // The next attempt logs in again, which also replaces an expired token.
                self.session = None;
                self.endpoints.rotate_left(1);
            }
            backoff.wait().await;
        }
    }

    async fn attempt<Req, Resp>(&mut self, path: &'static str, request: Req) -> Result<Resp, Status>
    where
        Req: Message + 'static,
        Resp: Message + Default + 'static,
    {
        let client = match self.session.clone() {
            Some(client) => client,
            None => self.log_in().await?,
        };
        self.session = Some(client.clone());
        client.unary(path, request).await
    }

    async fn log_in(&self) -> Result<GrpcClient, Status> {
        let mut client = self.endpoints[0].1.clone();
        if let Some(Login { user, password }) = &self.login
            && let Err(status) = client.authenticate(user, password).await
            && !status.message().contains("authentication is not enabled")
        {
            return Err(status);
        }
        Ok(client)
    }
}

/// Whether the service refuses the credentials, so that retrying would not help.
fn is_refusal(status: &Status) -> bool {
    matches!(
        status.code(),
        Code::PermissionDenied | Code::InvalidArgument
    ) && !status.message().contains("revision of auth store is old")
}
