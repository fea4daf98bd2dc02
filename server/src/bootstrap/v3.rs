//! The requests to a v3 discovery service. Below a token's prefix, `_config/size` has the cluster
//! size, and `members/ID` each member's registration.

use std::time::Duration;

use futures_util::stream::{self, StreamExt as _};
use quorate_client::GrpcSettings;
use quorate_client::v3::{Client, KeyRange, Rpc, Settings, put_request};
use quorate_proto as pb;
use quorate_proto::watch_request::RequestUnion;
use quorate_util::Backoff;
use tracing::warn;

use crate::config::{DiscoveryOptions, UsageError};

/// As in Go's gRPC client. etcd disconnects a client that pings too often.
const PING_INTERVAL_MIN: Duration = Duration::from_secs(10);

#[derive(Debug)]
pub(super) struct V3Service {
    client: Client,
    prefix: String,
}

impl V3Service {
    pub(super) fn new(options: &DiscoveryOptions) -> Result<Self, UsageError> {
        let grpc = GrpcSettings {
            connect_timeout: options.dial_timeout,
            ping_interval: options.keepalive_time.max(PING_INTERVAL_MIN),
            ping_timeout: options.keepalive_timeout,
            skips_verification: options.skips_verification,
            ..GrpcSettings::default()
        };
        let timeout = options.dial_timeout + options.request_timeout;
        let mut settings = Settings::new(options.trust.clone(), grpc, timeout);
        settings.logins.extend(options.login.clone());
        for url in &options.endpoints {
            settings.connection(url).map_err(|error| {
                let error = error.message.replace("--ca-file", "--discovery-cacert");
                UsageError::new(format!("cannot configure TLS for discovery: {error}"))
            })?;
        }
        Ok(Self {
            client: Client::new(options.endpoints.clone(), settings).without_retries(),
            prefix: options.prefix(),
        })
    }

    pub(super) async fn size(&self) -> Result<Option<String>, UsageError> {
        let key = KeyRange::single(format!("{}/_config/size", self.prefix).as_bytes());
        let found = self.call(key.request()).await?;
        let size = found.kvs.first();
        Ok(size.map(|size| String::from_utf8_lossy(&size.value).into_owned()))
    }

    pub(super) async fn members(&self) -> Result<pb::RangeResponse, UsageError> {
        self.call(self.member_range().request()).await
    }

    /// Creates a registration, or updates it, which keeps its create revision and so its position.
    pub(super) async fn write(&self, id: &str, value: String) -> Result<(), UsageError> {
        let request = put_request(self.member_key(id).into(), value.into(), 0);
        self.call(request).await.map(drop)
    }

    pub(super) async fn delete(&self, id: &str) -> Result<(), UsageError> {
        let request = KeyRange::single(self.member_key(id).as_bytes()).delete_request();
        self.call(request).await.map(drop)
    }

    /// Waits for a registration to change after `revision`. Returns `None` if the watch fails.
    pub(super) async fn watch(&self, revision: u64) -> Option<()> {
        let start = revision.cast_signed().saturating_add(1);
        let create = self.member_range().watch_request(start);
        let request_union = Some(RequestUnion::CreateRequest(create));
        let requests = stream::iter([pb::WatchRequest { request_union }]).chain(stream::pending());
        let opened = self.client.stream("/etcdserverpb.Watch/Watch", requests);
        let mut responses = opened.await.ok()?;
        loop {
            let response: pb::WatchResponse = responses.message().await.ok()??;
            if response.canceled {
                return None;
            }
            if !response.events.is_empty() {
                return Some(());
            }
        }
    }

    fn member_key(&self, id: &str) -> String {
        format!("{}/members/{id}", self.prefix)
    }

    fn member_range(&self) -> KeyRange {
        KeyRange::prefix(self.member_key("").as_bytes())
    }

    /// Sends an idempotent request. Even an error that is not temporary is retried, because the
    /// operator may still be setting the service up.
    async fn call<R: Rpc>(&self, request: R) -> Result<R::Response, UsageError> {
        let (mut backoff, url) = (Backoff::default(), self.client.urls().join(","));
        loop {
            let error = match self.client.call_idempotent(request.clone()).await {
                Ok(response) => return Ok(response),
                Err(error) => error,
            };
            if error.kind.is_rejection() {
                return Err(UsageError::new(format!(
                    "--discovery-endpoints: {url} refused the request: {error}; check \
                     --discovery-user and --discovery-password, and that the user may read and \
                     write the prefix {}/",
                    self.prefix
                )));
            }
            let reason = error.message;
            warn!(url, reason, "discovery request failed; retrying");
            self.client.fail_over().await;
            backoff.wait().await;
        }
    }
}
