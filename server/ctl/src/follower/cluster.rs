//! The source or the target of a copy: a v3 client that waits longer, and explains its errors.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use bytes::Bytes;
use futures_util::Stream;
use prost::Message;
use quorate_client::GrpcSettings;
use quorate_client::v3::{CallError, Client, ErrorKind, KeyRange, Login, Rpc, Scan, Settings};
use quorate_proto as pb;
use tonic::Streaming;

use crate::error::{Error, Result};
use crate::options::Options;
use crate::output;

/// The shortest time limit of one attempt, because a page can be large.
const ATTEMPT_TIMEOUT_MIN: Duration = Duration::from_secs(60);

/// The client abandons a frozen member after the interval plus the timeout. etcd closes a
/// connection whose pings are less than 5 s apart.
const PING_INTERVAL: Duration = Duration::from_secs(6);
const PING_TIMEOUT: Duration = Duration::from_secs(6);

/// The text to append to an error of this kind.
pub(crate) type Advise = fn(ErrorKind) -> &'static str;

pub(crate) struct Cluster {
    advise: Advise,
    pub(crate) label: String,
    pub(crate) client: Client,
    settings: Settings,
    /// For an HTTP client of the same endpoints, which does not prompt again.
    pub(crate) options: Options,
}

impl Cluster {
    /// May prompt for the password. `role` names the cluster in messages, as in "source".
    pub(crate) async fn new(role: &str, options: &Options, advise: Advise) -> Result<Self> {
        let trust = options
            .trust()
            .map_err(|error| Error::new(format!("{role}: {error}")))?;
        let urls = options.endpoint_urls().await?;
        let grpc = GrpcSettings {
            connect_timeout: options.timeout.max(options.grpc.connect_timeout),
            ping_interval: PING_INTERVAL,
            ping_timeout: PING_TIMEOUT,
            ..options.grpc
        };
        let attempt_timeout = options.total_timeout.max(ATTEMPT_TIMEOUT_MIN);
        let mut settings = Settings::new(trust, grpc, attempt_timeout);
        settings.pin.clone_from(&options.pin);
        settings.token.clone_from(&options.token);
        settings.logs_in_when_denied = true;
        settings.outage_timeout = Some(options.total_timeout);
        for url in &urls {
            // Report invalid TLS files before the prompt.
            settings.connection(url)?;
        }
        let mut options = options.clone();
        options.no_sync = true;
        if let Some(given) = &options.username {
            let prompt = format!("Password for the {role}: ");
            let password = options.password.clone();
            let (user, password) = match password.filter(|it| !it.is_empty()) {
                Some(password) if !given.contains(':') => (given.clone(), password),
                Some(_) | None => options.user_and_password(given, &prompt)?,
            };
            options.username = Some(format!("{user}:{password}"));
            settings.logins.push(Login { user, password });
        }
        options.check_endpoints(&urls).await?;
        Ok(Self {
            advise,
            label: format!("{role} {}", urls.join(",")),
            client: Client::new(urls, settings.clone()),
            settings,
            options,
        })
    }

    pub(crate) async fn header(&self, prefix: &[u8]) -> Result<pb::ResponseHeader> {
        let request = pb::RangeRequest {
            count_only: true,
            range_end: Bytes::new(),
            ..KeyRange::prefix(prefix).request()
        };
        let response = self.call(request).await?;
        Ok(response.header.unwrap_or_default())
    }

    /// Visits the keys with a prefix, all at one revision, and returns that revision.
    pub(crate) async fn scan(
        &self,
        activity: &str,
        prefix: &[u8],
        mut visit: impl FnMut(pb::KeyValue),
    ) -> Result<i64> {
        let mut scan = Scan::new(&self.client, vec![KeyRange::prefix(prefix)]);
        let progress = output::count_progress(activity, None);
        while let Some(kv) = scan.next().await.map_err(|it| self.explain(&it))? {
            progress.inc(1);
            visit(kv);
        }
        Ok(scan.revision)
    }

    pub(crate) async fn call<R: Rpc>(&self, request: R) -> Result<R::Response> {
        let response = self.retry(request).await;
        response.map_err(|error| self.explain(&error))
    }

    /// Like [`Self::call`], for callers that handle some errors.
    pub(crate) async fn retry<R: Rpc>(
        &self,
        request: R,
    ) -> std::result::Result<R::Response, CallError> {
        self.client.call_idempotent(request).await
    }

    /// Opens a stream, without retrying. A member that loses its leader ends it.
    pub(crate) async fn stream<R: Message + Default + 'static>(
        &self,
        path: &'static str,
        requests: impl Stream<Item = impl Message + 'static> + Send + 'static,
    ) -> Result<Streaming<R>> {
        let responses = self.client.stream(path, requests).await;
        responses.map_err(|error| self.explain(&error))
    }

    /// Also accepts the credentials of `source`, whose users are about to be copied here.
    pub(crate) fn inherit_credentials(&mut self, source: &Self) {
        self.settings.logins.extend(source.settings.logins.clone());
        self.client = self.separate_client();
    }

    /// Marks all writes as those of a move. See [`Settings::move_epoch`].
    pub(crate) fn replay_in(&mut self, epoch: Arc<AtomicU64>) {
        self.settings.move_epoch = Some(epoch);
        self.client = self.separate_client();
    }

    /// A client with its own connection.
    pub(crate) fn separate_client(&self) -> Client {
        Client::new(self.client.urls().to_vec(), self.settings.clone())
    }

    /// The current revision, by a linearizable read.
    pub(crate) async fn revision(&self) -> Result<i64> {
        Ok(self.header(b"").await?.revision)
    }

    /// Adds the label and advice to an error, and marks it as transient if waiting may help.
    pub(crate) fn explain(&self, error: &CallError) -> Error {
        let advice = (self.advise)(error.kind);
        // A connection error starts with its URL. If that is the only one, the label has it too.
        let without_url = match self.client.urls() {
            [url] => error.message.strip_prefix(&format!("{url}: ")),
            _ => None,
        };
        let message = output::printable(without_url.unwrap_or(&error.message));
        let message = format!("{}: {message}{advice}", self.label);
        if error.kind.may_pass() {
            Error::unavailable(message)
        } else {
            Error::new(message)
        }
    }
}
