//! A client for the v3 API of a cluster: failover, login, paged reads and resuming watches.
//!
//! Invariants:
//! - A write that may have arrived is never sent again, unless the caller declares it idempotent.
//!   Each new connection is health-checked first, so that no write goes to a member that is down.
//! - A [`Watch`] yields each event once and in order, or ends. It never skips one.
//! - A [`Scan`] reads all its pages at one revision.

mod keys;
mod retry;
mod rpc;
mod scan;
mod watch;

use std::sync::Arc;
use std::time::Duration;

use futures_util::stream::FuturesUnordered;
use futures_util::{Stream, StreamExt as _};
use prost::Message;
use quorate_client::{GrpcClient, GrpcSettings, Trust};
use quorate_proto as pb;
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tonic::{Code, Status, Streaming};

pub(crate) use keys::{KeyRange, Subtree};
pub(crate) use rpc::{Rpc, operation, range_results};
pub(crate) use scan::Scan;
pub(crate) use watch::Watch;

use crate::client::CONFIRMS_SAVE;
use crate::cluster_pin::ClusterPin;
use crate::error::{Error, tls_advice};
use crate::options::Options;
use crate::output::errln;
use retry::{had_no_effect, is_temporary};
use rpc::Kind;

/// The delay between connection attempts to successive endpoints. A member that has stepped aside
/// (turns clients away because it cannot keep up) delays its handshakes for longer than this.
const DIAL_STAGGER: Duration = Duration::from_millis(250);

const PAUSE_MIN: Duration = Duration::from_millis(25);
const PAUSE_MAX: Duration = Duration::from_millis(400);

/// Clones share one connection and one login.
#[derive(Clone)]
pub(crate) struct Client {
    urls: Arc<[String]>,
    trust: Trust,
    settings: GrpcSettings,
    credentials: Option<(String, String)>,
    token: Option<String>,
    /// The limit for a call with its retries.
    total_timeout: Duration,
    /// The limit for one attempt of a call that may be repeated.
    attempt_timeout: Duration,
    retries: bool,
    debug: bool,
    pin: Option<ClusterPin>,
    state: Arc<Mutex<State>>,
}

#[derive(Default)]
struct State {
    session: Option<Session>,
    /// The number of sessions so far.
    count: u64,
    /// The endpoint to try first.
    preferred: usize,
}

/// A connection to one member, after the login.
#[derive(Clone)]
struct Session {
    number: u64,
    endpoint: usize,
    grpc: GrpcClient,
}

impl Client {
    /// Creates a client that connects on its first call. May prompt for the password.
    pub(crate) async fn new(options: &Options) -> Result<Self, Error> {
        let mut settings = options.grpc;
        settings.connect_timeout = options.timeout;
        settings.reconnects = options.pin.is_none();
        Ok(Self {
            urls: options.endpoint_urls().await?.into(),
            trust: options.trust()?,
            settings,
            credentials: options.credentials()?,
            token: options.token.clone(),
            total_timeout: options.total_timeout,
            attempt_timeout: options.total_timeout,
            retries: true,
            debug: options.debug,
            pin: options.pin.clone(),
            state: Arc::default(),
        })
    }

    /// A client with the same settings that uses only this URL.
    pub(crate) fn at(&self, url: &str) -> Self {
        Self {
            urls: Arc::new([url.to_owned()]),
            state: Arc::default(),
            ..self.clone()
        }
    }

    /// Sets how long a repeatable call waits for one member before it tries another.
    pub(crate) fn with_attempt_timeout(self, attempt_timeout: Duration) -> Self {
        Self {
            attempt_timeout,
            ..self
        }
    }

    /// Fails at the first error, for information that a command can do without.
    pub(crate) fn without_retries(self) -> Self {
        Self {
            retries: false,
            ..self
        }
    }

    pub(crate) fn urls(&self) -> &[String] {
        &self.urls
    }

    /// Connects and logs in, if there are credentials.
    pub(crate) async fn log_in(&self) -> Result<(), Status> {
        if self.credentials.is_none() {
            return Ok(());
        }
        self.retry(Kind::Local, |_| async { Ok(()) }).await
    }

    /// Sends a request, and retries it as far as that is safe.
    pub(crate) async fn call<R: Rpc>(&self, request: R) -> Result<R::Response, Status> {
        self.unary(request.kind(), request).await
    }

    /// Sends a write that does no harm if it is applied twice.
    pub(crate) async fn call_idempotent<R: Rpc>(&self, request: R) -> Result<R::Response, Status> {
        self.unary(Kind::Repeatable, request).await
    }

    /// Reads a range through RangeStream, and joins its messages. A retry starts over.
    pub(crate) async fn range_stream(
        &self,
        request: pb::RangeRequest,
    ) -> Result<pb::RangeResponse, Status> {
        self.retry(request.kind(), |grpc| {
            let requests = futures_util::stream::iter([request.clone()]);
            async move {
                let mut parts: Streaming<pb::RangeStreamResponse> = grpc
                    .streaming("/etcdserverpb.KV/RangeStream", requests)
                    .await?;
                let mut joined = pb::RangeResponse::default();
                while let Some(part) = parts.message().await? {
                    let mut part = part.range_response.unwrap_or_default();
                    joined.kvs.append(&mut part.kvs);
                    // Only the last message has the other fields.
                    joined = pb::RangeResponse {
                        kvs: joined.kvs,
                        ..part
                    };
                }
                Ok(joined)
            }
        })
        .await
    }

    /// Starts the download of a snapshot.
    pub(crate) async fn snapshot(
        &self,
    ) -> Result<tonic::Response<Streaming<pb::SnapshotResponse>>, Status> {
        self.retry(Kind::Local, |grpc| async move {
            let request = futures_util::stream::iter([pb::SnapshotRequest {}]);
            // The confirmation goes over HTTP, where this program does not send tokens.
            let grpc = match self.token {
                Some(_) => grpc,
                None => grpc.with_metadata(CONFIRMS_SAVE, "true")?,
            };
            grpc.streaming_with_metadata("/etcdserverpb.Maintenance/Snapshot", request)
                .await
        })
        .await
    }

    async fn unary<R: Rpc>(&self, kind: Kind, request: R) -> Result<R::Response, Status> {
        if self.debug {
            errln!("Calling {}", R::PATH);
        }
        self.retry(kind, |grpc| {
            let request = request.clone();
            async move { grpc.unary(R::PATH, request).await }
        })
        .await
    }

    async fn retry<T, F>(&self, kind: Kind, attempt: impl Fn(GrpcClient) -> F) -> Result<T, Status>
    where
        F: Future<Output = Result<T, Status>>,
    {
        let deadline = Instant::now() + self.total_timeout;
        let (mut pause, mut cause) = (PAUSE_MIN, "no endpoint responded".to_owned());
        while let Ok(session) = timeout_at(deadline, self.session(kind)).await {
            let status = match session {
                Ok(session) => {
                    let limit = match kind {
                        Kind::Write => deadline,
                        Kind::Repeatable | Kind::Local => {
                            deadline.min(Instant::now() + self.attempt_timeout)
                        }
                    };
                    let call = attempt(for_kind(&session.grpc, kind)?);
                    let status = match timeout_at(limit, call).await {
                        Ok(Err(status)) if is_temporary(&status) => status,
                        Ok(result) => return result,
                        Err(_) => retry::timed_out(&self.no_response(session.endpoint)),
                    };
                    self.abandon(&session);
                    if kind == Kind::Write && !had_no_effect(&status) {
                        return Err(retry::indeterminate(status));
                    }
                    status
                }
                Err(status) if is_temporary(&status) => status,
                Err(status) => return Err(status),
            };
            if self.debug {
                errln!("Attempt failed: {}", status.message().escape_debug());
            }
            if !self.retries {
                return Err(status);
            }
            status.message().clone_into(&mut cause);
            if Instant::now() + pause >= deadline {
                break;
            }
            sleep(pause).await;
            pause = PAUSE_MAX.min(2 * pause);
        }
        Err(retry::timed_out(&cause))
    }

    /// Opens a stream at a member that has a leader, without retrying.
    async fn stream<R: Message + Default + 'static>(
        &self,
        path: &'static str,
        requests: impl Stream<Item = impl Message + 'static> + Send + 'static,
    ) -> Result<(Session, Streaming<R>), Status> {
        let session = timeout(self.total_timeout, self.session(Kind::Repeatable)).await;
        let session = session.map_err(|_| retry::timed_out("no endpoint responded"))??;
        let grpc = for_kind(&session.grpc, Kind::Repeatable)?;
        let opened = timeout(self.attempt_timeout, grpc.streaming(path, requests)).await;
        match opened.unwrap_or_else(|_| Err(retry::timed_out(&self.no_response(session.endpoint))))
        {
            Ok(responses) => Ok((session, responses)),
            Err(status) => {
                self.abandon(&session);
                Err(status)
            }
        }
    }

    /// The current session, or a new one.
    async fn session(&self, kind: Kind) -> Result<Session, Status> {
        let mut state = self.state.lock().await;
        if let Some(session) = &state.session {
            return Ok(session.clone());
        }
        let (endpoint, mut grpc) = self.dial(state.preferred).await?;
        // Whenever this session ends, even during the login, the next endpoint is tried first.
        state.preferred = endpoint + 1;
        if let Some(token) = &self.token {
            grpc = grpc.with_metadata("token", token)?;
        }
        if let Some((name, password)) = self.credentials.clone() {
            let request = pb::AuthenticateRequest { name, password };
            let login: Result<pb::AuthenticateResponse, _> = for_kind(&grpc, kind)?
                .unary("/etcdserverpb.Auth/Authenticate", request)
                .await;
            match login {
                Ok(login) => grpc = grpc.with_metadata("token", &login.token)?,
                Err(status) if status.message().ends_with("authentication is not enabled") => {}
                Err(status) => return Err(status),
            }
        }
        if let Some(pin) = &self.pin {
            pin.check_connection(&grpc).await?;
        }
        state.count += 1;
        let session = Session {
            number: state.count,
            endpoint,
            grpc,
        };
        Ok(state.session.insert(session).clone())
    }

    /// Makes the next call connect and log in again, unless another call has already done so.
    fn abandon(&self, failed: &Session) {
        // The lock is held for long only while a new session is being opened.
        if let Ok(mut state) = self.state.try_lock() {
            state.session.take_if(|it| it.number == failed.number);
        }
    }

    /// Connects to the endpoint that responds first, starting with `preferred`.
    async fn dial(&self, preferred: usize) -> Result<(usize, GrpcClient), Status> {
        let count = self.urls.len();
        let mut waiting = preferred..preferred + count;
        let (mut attempts, mut reasons) = (FuturesUnordered::new(), Vec::new());
        loop {
            if let Some(next) = waiting.next() {
                attempts.push(self.probe(next % count));
            }
            tokio::select! {
                result = attempts.next() => match result {
                    Some(Ok(connected)) => return Ok(connected),
                    Some(Err(status)) if status.code() != Code::Unavailable => return Err(status),
                    Some(Err(status)) => reasons.push(status.message().to_owned()),
                    None => break,
                },
                () = sleep(DIAL_STAGGER), if !waiting.is_empty() => {}
            }
        }
        let advice: Option<Vec<_>> = reasons.iter().map(|reason| tls_advice(reason)).collect();
        let reasons = reasons.join("; ");
        Err(match advice.as_deref() {
            // Waiting does not cure a wrong TLS setup.
            Some([advice, ..]) => Status::failed_precondition(format!("{reasons}; {advice}")),
            Some([]) | None => Status::unavailable(reasons),
        })
    }

    async fn probe(&self, endpoint: usize) -> Result<(usize, GrpcClient), Status> {
        let url = &self.urls[endpoint];
        let grpc = GrpcClient::with_settings(url, &self.trust, self.settings);
        let grpc = grpc.map_err(Status::invalid_argument)?;
        let limit = match self.urls.len() {
            1 => self.total_timeout,
            _ => self.settings.connect_timeout,
        };
        let request = pb::HealthCheckRequest::default();
        let check =
            grpc.unary::<_, pb::HealthCheckResponse>("/grpc.health.v1.Health/Check", request);
        let checked = timeout(limit, check).await;
        match checked {
            Ok(Err(status)) if status.code() == Code::Unavailable => {
                Err(Status::unavailable(format!("{url}: {}", status.message())))
            }
            Ok(_) => Ok((endpoint, grpc)),
            Err(_) => Err(Status::unavailable(self.no_response(endpoint))),
        }
    }

    fn no_response(&self, endpoint: usize) -> String {
        format!("no response from {}", self.urls[endpoint])
    }
}

/// Makes a member without a leader refuse the call at once, so that another one can take it.
fn for_kind(grpc: &GrpcClient, kind: Kind) -> Result<GrpcClient, Status> {
    match kind {
        Kind::Write | Kind::Repeatable => grpc.with_metadata("hasleader", "true"),
        Kind::Local => Ok(grpc.clone()),
    }
}
