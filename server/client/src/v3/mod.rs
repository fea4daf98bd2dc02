//! A client for the v3 API of a cluster: failover, login, paged reads and resuming watches.
//!
//! A write that may have arrived is never sent again, unless the caller declares it idempotent.
//! Each new connection is health-checked first, so that no write goes to a member that is down.

mod error;
mod keys;
mod rpc;
mod scan;
mod settings;
mod watch;

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use futures_util::{Stream, StreamExt as _};
use prost::Message;
use quorate_proto as pb;
use quorate_util::Backoff;
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tonic::{Code, Streaming};

pub use error::{CallError, ErrorKind};
pub use keys::{KeyRange, Subtree};
pub use rpc::{Kind, Rpc, equals, operation, put_request, range_results};
pub use scan::Scan;
pub use settings::{Login, Settings};
pub use watch::Watch;

use crate::grpc::GrpcClient;
use crate::headers::{CONFIRMS_SAVE, MOVE_EPOCH};
use crate::pin::FRESH_FOR;
use crate::tls_fault::TlsFault;

/// The delay between connection attempts to successive endpoints. A member that has stepped aside
/// delays its handshakes for longer than this.
const DIAL_STAGGER: Duration = Duration::from_millis(250);

const BACKOFF: Backoff = Backoff::new(Duration::from_millis(25), Duration::from_millis(400));

/// An encoded response, with the connection on which it has arrived.
type Received = (GrpcClient, Bytes);

type Call<'a> = BoxFuture<'a, Result<Received, CallError>>;

/// Clones share one connection and one login.
#[derive(Clone, Debug)]
pub struct Client {
    urls: Arc<[String]>,
    settings: Arc<Settings>,
    attempt_timeout: Duration,
    retries: bool,
    state: Arc<Mutex<State>>,
}

#[derive(Debug, Default)]
struct State {
    session: Option<Session>,
    count: u64,
    preferred: usize,
}

#[derive(Clone, Debug)]
struct Session {
    number: u64,
    endpoint: usize,
    grpc: GrpcClient,
}

impl Client {
    /// Creates a client that connects on its first call.
    pub fn new(urls: Vec<String>, mut settings: Settings) -> Self {
        // Every new connection must pass the check of the cluster ID.
        settings.grpc.reconnects &= settings.pin.is_none();
        Self {
            urls: urls.into(),
            attempt_timeout: settings.total_timeout,
            retries: settings.outage_timeout.is_none(),
            settings: Arc::new(settings),
            state: Arc::default(),
        }
    }

    /// A client with the same settings that uses only this URL.
    pub fn at(&self, url: &str) -> Self {
        self.among(vec![url.to_owned()])
    }

    /// The same with several URLs.
    pub fn among(&self, urls: Vec<String>) -> Self {
        Self {
            urls: urls.into(),
            state: Arc::default(),
            ..self.clone()
        }
    }

    /// Sets how long a repeatable call waits for one member before it tries another.
    pub fn with_attempt_timeout(self, attempt_timeout: Duration) -> Self {
        Self {
            attempt_timeout,
            ..self
        }
    }

    /// Sets the time limit for a call with its retries.
    pub fn with_total_timeout(mut self, total_timeout: Duration) -> Self {
        Arc::make_mut(&mut self.settings).total_timeout = total_timeout;
        self.with_attempt_timeout(total_timeout)
    }

    /// Fails at the first error. After a temporary one, the next call tries another member.
    pub fn without_retries(self) -> Self {
        Self {
            retries: false,
            ..self
        }
    }

    /// The endpoints.
    pub fn urls(&self) -> &[String] {
        &self.urls
    }

    /// Connects and logs in, if there are credentials.
    pub async fn log_in(&self) -> Result<(), CallError> {
        if self.settings.logins.is_empty() {
            return Ok(());
        }
        self.retry(Kind::Local, |_| async { Ok(()) }).await
    }

    /// Compares the cluster at `url` with the pinned one, on a connection of its own.
    pub async fn check_endpoint(&self, url: &str) -> Result<(), CallError> {
        let grpc = self.settings.connection(url)?;
        let grpc = self.with_credentials(grpc, Kind::Local).await?;
        self.check_cluster(url, &grpc).await
    }

    /// Sends a request, and retries it as far as that is safe.
    pub async fn call<R: Rpc>(&self, request: R) -> Result<R::Response, CallError> {
        let call = self.unary(request.kind(), R::PATH, request.encode_request());
        self.decode::<R>(call.await?)
    }

    /// Sends a write that does no harm if it is applied twice.
    pub async fn call_idempotent<R: Rpc>(&self, request: R) -> Result<R::Response, CallError> {
        let call = self.idempotent(R::PATH, request.encode_request());
        self.decode::<R>(call.await?)
    }

    /// Reads a range through RangeStream, and joins its messages. A retry starts over.
    pub async fn range_stream(
        &self,
        request: pb::RangeRequest,
    ) -> Result<pb::RangeResponse, CallError> {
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
    pub async fn snapshot(
        &self,
    ) -> Result<tonic::Response<Streaming<pb::SnapshotResponse>>, CallError> {
        self.retry(Kind::Local, |grpc| async move {
            let request = futures_util::stream::iter([pb::SnapshotRequest {}]);
            // `CONFIRMS_SAVE` promises to tell the member once the file is stored. That
            // confirmation is an HTTP request, in which quoratectl cannot use a v3 token, so a
            // client that has only a token makes no such promise.
            let grpc = match self.settings.token {
                Some(_) => grpc,
                None => grpc.with_metadata(CONFIRMS_SAVE, "true")?,
            };
            let path = "/etcdserverpb.Maintenance/Snapshot";
            Ok(grpc.streaming_with_metadata(path, request).await?)
        })
        .await
    }

    /// Opens a stream at a member that has a leader, without retrying. A member that loses its
    /// leader ends it.
    pub async fn stream<R: Message + Default + 'static>(
        &self,
        path: &'static str,
        requests: impl Stream<Item = impl Message + 'static> + Send + 'static,
    ) -> Result<Streaming<R>, CallError> {
        let (_, responses) = self.open_stream(path, requests).await?;
        Ok(responses)
    }

    /// Makes the next call connect and log in again, starting with the next endpoint.
    pub async fn fail_over(&self) {
        self.state.lock().await.session = None;
    }

    /// Makes the next call connect and log in again, starting with the same endpoint.
    pub async fn forget_login(&self) {
        let mut state = self.state.lock().await;
        if let Some(session) = state.session.take() {
            state.preferred = session.endpoint;
        }
    }

    fn decode<R: Rpc>(&self, (sender, response): Received) -> Result<R::Response, CallError> {
        let response = R::decode_response(response)?;
        if let Some(pin) = &self.settings.pin {
            pin.check(sender.url(), R::cluster_id(&response))?;
        }
        Ok(response)
    }

    /// Takes an encoded request, and is boxed, so that it is compiled only once.
    fn unary(&self, kind: Kind, path: &'static str, request: Bytes) -> Call<'_> {
        (self.settings.debug)(format_args!("Calling {path}"));
        Box::pin(self.retry(kind, move |grpc| {
            let response = grpc.unary_encoded(path, request.clone());
            async move { Ok((grpc, response.await?)) }
        }))
    }

    /// Like [`Self::unary`], but also outlasts an outage of [`Settings::outage_timeout`].
    fn idempotent(&self, path: &'static str, request: Bytes) -> Call<'_> {
        let Some(limit) = self.settings.outage_timeout else {
            return self.unary(Kind::Repeatable, path, request);
        };
        Box::pin(async move {
            let (mut backoff, mut deadline, mut failures) = (Backoff::default(), None, 0);
            loop {
                let error = match self.unary(Kind::Repeatable, path, request.clone()).await {
                    Err(error) if error.kind.may_pass() => error,
                    result => return result,
                };
                failures += 1;
                let deadline = *deadline.get_or_insert(Instant::now() + limit);
                if failures >= self.urls.len() && Instant::now() >= deadline {
                    return Err(error);
                }
                backoff.wait().await;
            }
        })
    }

    /// After a temporary error, tries `attempt` again on another session, until the total timeout.
    async fn retry<T, F>(
        &self,
        kind: Kind,
        attempt: impl Fn(GrpcClient) -> F,
    ) -> Result<T, CallError>
    where
        F: Future<Output = Result<T, CallError>>,
    {
        let deadline = Instant::now() + self.settings.total_timeout;
        let (mut backoff, mut cause) = (BACKOFF, None);
        // A denied call may get one more try: authentication may have been enabled since the login.
        let mut may_log_in = self.settings.logs_in_when_denied && !self.settings.logins.is_empty();
        while let Ok(session) = timeout_at(deadline, self.session(kind)).await {
            let error = match session {
                Ok(session) => {
                    let limit = match kind {
                        // A write cannot move on to another member, so it gets all the time.
                        Kind::Write => deadline,
                        Kind::Repeatable | Kind::Local => {
                            deadline.min(Instant::now() + self.attempt_timeout)
                        }
                    };
                    let call = attempt(for_kind(&session.grpc, kind)?);
                    let mut error = match timeout_at(limit, call).await {
                        Ok(Err(error)) if error.kind.is_temporary() => error,
                        Ok(Err(CallError {
                            kind: ErrorKind::NoUser | ErrorKind::PermissionDenied,
                            ..
                        })) if may_log_in => {
                            may_log_in = false;
                            self.abandon(&session);
                            continue;
                        }
                        Ok(result) => return result,
                        Err(_) => CallError::timed_out(&self.no_response(session.endpoint)),
                    };
                    self.abandon(&session);
                    if kind == Kind::Write && !error.kind.had_no_effect() {
                        error.message += "; the request may have been applied";
                        return Err(error);
                    }
                    error
                }
                Err(error) if error.kind.is_temporary() => error,
                Err(error) => return Err(error),
            };
            let reason = error.message.escape_debug();
            (self.settings.debug)(format_args!("Attempt failed: {reason}"));
            if !self.retries {
                return Err(error);
            }
            // An attempt that the deadline has cut short says less than the failure before it.
            if cause.is_none() || Instant::now() < deadline {
                cause = Some(error.message);
            }
            let pause = backoff.next_pause();
            if Instant::now() + pause >= deadline {
                break;
            }
            sleep(pause).await;
        }
        let cause = cause.as_deref().unwrap_or("no endpoint responded");
        Err(CallError::timed_out(cause))
    }

    async fn open_stream<R: Message + Default + 'static>(
        &self,
        path: &'static str,
        requests: impl Stream<Item = impl Message + 'static> + Send + 'static,
    ) -> Result<(Session, Streaming<R>), CallError> {
        let session = timeout(self.settings.total_timeout, self.session(Kind::Repeatable)).await;
        let session = session.map_err(|_| CallError::timed_out("no endpoint responded"))??;
        let grpc = for_kind(&session.grpc, Kind::Repeatable)?;
        let error = match timeout(self.attempt_timeout, grpc.streaming(path, requests)).await {
            Ok(Ok(responses)) => return Ok((session, responses)),
            Ok(Err(status)) => status.into(),
            Err(_) => CallError::timed_out(&self.no_response(session.endpoint)),
        };
        self.abandon(&session);
        Err(error)
    }

    async fn session(&self, kind: Kind) -> Result<Session, CallError> {
        let mut state = self.state.lock().await;
        if let Some(session) = &state.session {
            return Ok(session.clone());
        }
        let (endpoint, grpc) = self.dial(state.preferred).await?;
        // Whenever this session ends, even during the login, the next endpoint is tried first.
        state.preferred = endpoint + 1;
        let (url, grpc) = (
            &self.urls[endpoint],
            self.with_credentials(grpc, kind).await?,
        );
        // After a lost connection, another process may have the address.
        let age_max = if state.count == 0 {
            FRESH_FOR
        } else {
            Duration::ZERO
        };
        if let Some(pin) = &self.settings.pin
            && pin.must_ask(url, self.urls.len() > 1, age_max)
        {
            let checked = timeout(self.attempt_timeout, self.check_cluster(url, &grpc)).await;
            checked.map_err(|_| CallError::timed_out(&self.no_response(endpoint)))??;
        }
        state.count += 1;
        let session = Session {
            number: state.count,
            endpoint,
            grpc,
        };
        Ok(state.session.insert(session).clone())
    }

    async fn with_credentials(
        &self,
        mut grpc: GrpcClient,
        kind: Kind,
    ) -> Result<GrpcClient, CallError> {
        if let Some(epoch) = &self.settings.move_epoch {
            grpc = grpc.with_metadata(MOVE_EPOCH, &epoch.load(Ordering::Relaxed).to_string())?;
        }
        if let Some(token) = &self.settings.token {
            grpc = grpc.with_metadata("token", token)?;
        }
        if let Some(token) = self.authenticate(for_kind(&grpc, kind)?).await? {
            grpc = grpc.with_metadata("token", &token)?;
        }
        Ok(grpc)
    }

    async fn check_cluster(&self, url: &str, grpc: &GrpcClient) -> Result<(), CallError> {
        type List = pb::MemberListRequest;
        let list = grpc.unary(List::PATH, List::default()).await;
        match (list.map_err(CallError::from), &self.settings.pin) {
            (Ok(list), Some(pin)) => Ok(pin.check(url, List::cluster_id(&list))?),
            (Err(error), _) if error.kind.may_pass() => Err(error),
            // Every user may list the members. So the client is not logged in, or the server lacks
            // the method, and the caller's own request will say what to do.
            (Ok(_) | Err(_), _) => Ok(()),
        }
    }

    async fn authenticate(&self, grpc: GrpcClient) -> Result<Option<String>, CallError> {
        let mut result = Ok(None);
        for Login { user, password } in &self.settings.logins {
            let request = pb::AuthenticateRequest {
                name: user.clone(),
                password: password.clone(),
            };
            let response = grpc.unary(pb::AuthenticateRequest::PATH, request).await;
            match response.map_err(CallError::from) {
                Ok(pb::AuthenticateResponse { token, .. }) => return Ok(Some(token)),
                Err(error) if error.kind == ErrorKind::AuthDisabled => return Ok(None),
                Err(error) if error.kind.is_temporary() => return Err(error),
                Err(error) => result = Err(error),
            }
        }
        result
    }

    /// Makes the next call connect and log in again, unless another call has already done so.
    fn abandon(&self, failed: &Session) {
        // Do not wait for the lock: it is held for long only while a new session is being opened,
        // and that one replaces the failed session anyway.
        if let Ok(mut state) = self.state.try_lock() {
            state.session.take_if(|it| it.number == failed.number);
        }
    }

    async fn dial(&self, preferred: usize) -> Result<(usize, GrpcClient), CallError> {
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
                    Some(Err(error)) if !error.kind.is_outage() => return Err(error),
                    Some(Err(error)) => reasons.push(error.message),
                    None => break,
                },
                () = sleep(DIAL_STAGGER), if !waiting.is_empty() => {}
            }
        }
        // A TLS error is not retried, so report one only if every endpoint had a permanent one.
        let permanent = |reason: &String| TlsFault::of(reason).filter(|it| it.is_permanent);
        let faults: Option<Vec<_>> = reasons.iter().map(permanent).collect();
        let kind = match faults.as_deref() {
            Some(&[fault, ..]) => ErrorKind::Tls(fault),
            Some([]) | None => ErrorKind::Unavailable,
        };
        Err(CallError::new(kind, reasons.join("; ")))
    }

    /// Connects to one endpoint and sends a health check. Any response but `Unavailable` passes,
    /// even an error, because it shows that the member is up.
    async fn probe(&self, endpoint: usize) -> Result<(usize, GrpcClient), CallError> {
        let url = &self.urls[endpoint];
        let grpc = self.settings.connection(url)?;
        let limit = match self.urls.len() {
            1 => self.settings.total_timeout,
            _ => self.settings.grpc.connect_timeout,
        };
        let request = pb::HealthCheckRequest::default();
        let check =
            grpc.unary::<_, pb::HealthCheckResponse>("/grpc.health.v1.Health/Check", request);
        let reason = match timeout(limit, check).await {
            Ok(Err(status)) if status.code() == Code::Unavailable => {
                format!("{url}: {}", status.message())
            }
            Ok(_) => return Ok((endpoint, grpc)),
            Err(_) => self.no_response(endpoint),
        };
        Err(CallError::new(ErrorKind::Unavailable, reason))
    }

    fn no_response(&self, endpoint: usize) -> String {
        format!("no response from {}", self.urls[endpoint])
    }
}

/// Makes a member without a leader refuse the call at once, so that another one can take it.
fn for_kind(grpc: &GrpcClient, kind: Kind) -> Result<GrpcClient, CallError> {
    match kind {
        Kind::Write | Kind::Repeatable => Ok(grpc.with_metadata("hasleader", "true")?),
        Kind::Local => Ok(grpc.clone()),
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;
    use crate::connector::Trust;
    use crate::grpc::GrpcSettings;

    const URL: &str = "http://127.0.0.1:1";

    /// Returns the error of a read whose attempts fail `failures` times, and then hang.
    async fn error_after(failures: u32) -> String {
        let limit = Duration::from_millis(200);
        let settings = Settings::new(Trust::default(), GrpcSettings::default(), limit);
        let grpc = settings.connection(URL).expect("a valid URL");
        let client = Client::new(vec![URL.to_owned()], settings);
        // A new session after each attempt keeps the client from dialing.
        let attempts = Cell::new(0);
        let open_session = || {
            client.state.try_lock().expect("no other call").session = Some(Session {
                number: u64::from(attempts.get()),
                endpoint: 0,
                grpc: grpc.clone(),
            });
        };
        open_session();
        let call = client.retry::<(), _>(Kind::Repeatable, |_| async {
            attempts.set(attempts.get() + 1);
            open_session();
            if attempts.get() > failures {
                std::future::pending::<()>().await;
            }
            Err(CallError::new(ErrorKind::NotServing, "no leader"))
        });
        call.await.expect_err("no attempt succeeds").message
    }

    #[tokio::test]
    async fn a_timeout_names_the_last_failure_that_the_deadline_did_not_cause() {
        let silence = format!("context deadline exceeded (no response from {URL})");
        assert_eq!(error_after(0).await, silence);
        let refusal = "context deadline exceeded (no leader)";
        assert_eq!(error_after(1).await, refusal);
    }
}
