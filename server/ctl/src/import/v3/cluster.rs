//! A gRPC connection to the source or the target of an import, with login and failover.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::Stream;
use prost::Message;
use quorate_client::{Backoff, GrpcClient, GrpcSettings, Trust};
use quorate_proto as pb;
use tokio::sync::Mutex;
use tokio::time::{Instant, timeout};
use tonic::{Code, Status, Streaming};

use crate::error::{Error, Result};
use crate::options::Options;
use crate::output;
use crate::v3_client::KeyRange;

/// With values of 1.5 MiB, a page still fits in the 2 GiB that etcd can send.
const PAGE_KEYS: i64 = 1000;

/// The shortest time limit of one attempt, because a page can be large.
const ATTEMPT_TIMEOUT_MIN: Duration = Duration::from_secs(60);

/// The client abandons a frozen member after the interval plus the timeout. etcd closes a
/// connection whose pings are less than 5 s apart.
const PING_INTERVAL: Duration = Duration::from_secs(6);
const PING_TIMEOUT: Duration = Duration::from_secs(6);

pub(super) const RANGE: &str = "/etcdserverpb.KV/Range";

pub(super) struct Cluster {
    /// Names the cluster in messages.
    label: String,
    endpoints: Vec<String>,
    trust: Trust,
    /// Users and passwords, which are tried in order.
    credentials: Vec<(String, String)>,
    options: Options,
    session: Mutex<Session>,
    /// Each call in progress holds a clone.
    calls: Rc<()>,
    /// The time of the last response, or the start of the calls in progress if that is later.
    waiting_since: Cell<Instant>,
    /// How often a member or its connection has failed.
    outages: Cell<u64>,
    /// Whether a refusal of the credentials counts as an outage.
    waits_for_access: Cell<bool>,
}

#[derive(Default)]
struct Session {
    /// Counts failed sessions, and so selects the endpoint.
    number: usize,
    client: Option<GrpcClient>,
}

impl Cluster {
    /// May prompt for the password. `role` is "source" or "target".
    pub(super) async fn new(role: &str, options: &Options) -> Result<Self> {
        let trust = options
            .trust()
            .map_err(|error| Error::new(format!("{role}: {error}")))?;
        let urls = options.endpoint_urls().await?;
        let clients = urls
            .iter()
            .map(|url| new_client(url, &trust).map_err(Error::new));
        let clients = clients.collect::<Result<Vec<_>>>()?;
        if let (Some(pin), [_, _, ..]) = (&options.pin, &clients[..]) {
            pin.check_endpoints(&clients).await?;
        }
        let prompt = format!("Password for the {role}: ");
        let username = options.username.as_ref();
        let credentials = username.map(|user| options.user_and_password(user, &prompt));
        let credentials = credentials.transpose()?;
        let mut options = options.clone();
        options.no_sync = true;
        options.username = (credentials.as_ref()).map(|(user, secret)| format!("{user}:{secret}"));
        Ok(Self {
            label: format!("{role} {}", urls.join(",")),
            endpoints: urls,
            trust,
            credentials: Vec::from_iter(credentials),
            options,
            session: Mutex::default(),
            calls: Rc::default(),
            waiting_since: Cell::new(Instant::now()),
            outages: Cell::new(0),
            waits_for_access: Cell::new(false),
        })
    }

    /// The options for an HTTP client of the same endpoints, which does not prompt again.
    pub(super) const fn options(&self) -> &Options {
        &self.options
    }

    pub(super) fn label(&self) -> &str {
        &self.label
    }

    /// How long calls have been waiting without any response.
    pub(super) fn silence(&self) -> Duration {
        match Rc::strong_count(&self.calls) {
            1 => Duration::ZERO,
            _ => self.waiting_since.get().elapsed(),
        }
    }

    /// A count that rises whenever the cluster may have been stopped and restored unnoticed.
    pub(super) const fn outages(&self) -> u64 {
        self.outages.get()
    }

    /// Makes later refusals of the credentials transient: users and roles can change at any time.
    pub(super) fn wait_for_access(&self) {
        self.waits_for_access.set(true);
    }

    /// The cluster's ID and current revision.
    pub(super) async fn header(&self, prefix: &[u8]) -> Result<pb::ResponseHeader> {
        let request = pb::RangeRequest {
            count_only: true,
            range_end: Bytes::new(),
            ..prefix_range(prefix)
        };
        let response: pb::RangeResponse = self.call(RANGE, request).await?;
        Ok(response.header.unwrap_or_default())
    }

    /// Visits the keys with a prefix, all at one revision, and returns that revision.
    pub(super) async fn scan(
        &self,
        activity: &str,
        prefix: &[u8],
        mut visit: impl FnMut(pb::KeyValue),
    ) -> Result<i64> {
        let mut request = prefix_range(prefix);
        let mut page: pb::RangeResponse = self.call(RANGE, request.clone()).await?;
        request.revision = page.header.unwrap_or_default().revision;
        let progress = output::count_progress(activity, page.count.try_into().ok());
        loop {
            let last = page.kvs.last().map(|kv| kv.key.clone());
            progress.inc(page.kvs.len() as u64);
            page.kvs.into_iter().for_each(&mut visit);
            let Some(last) = last.filter(|_| page.more) else {
                return Ok(request.revision);
            };
            request.key = [&*last, b"\0"].concat().into();
            page = self.call(RANGE, request.clone()).await?;
        }
    }

    /// Sends a request that is safe to repeat.
    pub(super) async fn call<R: Message + Default + 'static>(
        &self,
        path: &'static str,
        request: impl Message + Clone + 'static,
    ) -> Result<R> {
        self.retry(path, request)
            .await
            .map_err(|status| self.explain(&status))
    }

    /// Like [`Self::call`], for callers that handle some statuses.
    pub(super) async fn retry<R: Message + Default + 'static>(
        &self,
        path: &'static str,
        request: impl Message + Clone + 'static,
    ) -> std::result::Result<R, Status> {
        let limit = self.options.total_timeout;
        let (mut backoff, mut deadline, mut failures) = (Backoff::default(), None, 0);
        let (_call, mut may_log_in) = (self.begin_call(), !self.credentials.is_empty());
        loop {
            let number = self.session.lock().await.number;
            let attempt = async { self.client().await?.unary(path, request.clone()).await };
            let status = match timeout(limit.max(ATTEMPT_TIMEOUT_MIN), attempt).await {
                Ok(Err(status)) if is_temporary(&status) => status,
                // Authentication may have been enabled since the session began.
                Ok(Err(status)) if needs_login(&status) && std::mem::take(&mut may_log_in) => {
                    self.end_session(number).await;
                    continue;
                }
                Ok(result) => {
                    self.waiting_since.set(Instant::now());
                    return result;
                }
                Err(_) => Status::unavailable("timed out; raise --total-timeout"),
            };
            failures += 1;
            if status.code() == Code::Unavailable {
                self.outages.update(|count| count + 1);
            }
            let deadline = *deadline.get_or_insert(Instant::now() + limit);
            if failures >= self.endpoints.len() && Instant::now() >= deadline {
                return Err(status);
            }
            backoff.wait().await;
            self.end_session(number).await;
        }
    }

    /// Opens a stream at the current endpoint, without retrying. A member that loses its leader
    /// ends it.
    pub(super) async fn stream<R: Message + Default + 'static>(
        &self,
        path: &'static str,
        requests: impl Stream<Item = impl Message + 'static> + Send + 'static,
    ) -> std::result::Result<Streaming<R>, Status> {
        let _call = self.begin_call();
        let open = async {
            let client = self.client().await?.with_metadata("hasleader", "true")?;
            client.streaming(path, requests).await
        };
        let opened = timeout(ATTEMPT_TIMEOUT_MIN, open).await;
        opened.unwrap_or_else(|_| Err(Status::unavailable("timed out")))
    }

    /// Also accepts the credentials of `source`, whose users are about to be copied here. Returns
    /// whether there are any credentials now.
    pub(super) fn inherit_credentials(&mut self, source: &Self) -> bool {
        self.credentials.extend_from_slice(&source.credentials);
        !self.credentials.is_empty()
    }

    /// Logs in again before the next call.
    pub(super) async fn forget_login(&self) {
        self.session.lock().await.client = None;
    }

    /// Continues at the next endpoint.
    pub(super) async fn fail_over(&self) {
        self.outages.update(|count| count + 1);
        let mut session = self.session.lock().await;
        (session.number, session.client) = (session.number + 1, None);
    }

    /// Ends session `number` and moves to the next endpoint, unless another call already has.
    /// Concurrent calls fail together, and must advance by only one endpoint.
    async fn end_session(&self, number: usize) {
        let mut session = self.session.lock().await;
        if session.number == number {
            (session.number, session.client) = (number + 1, None);
        }
    }

    fn begin_call(&self) -> Rc<()> {
        if Rc::strong_count(&self.calls) == 1 {
            self.waiting_since.set(Instant::now());
        }
        Rc::clone(&self.calls)
    }

    async fn client(&self) -> std::result::Result<GrpcClient, Status> {
        let mut session = self.session.lock().await;
        if let Some(client) = &session.client {
            return Ok(client.clone());
        }
        let url = &self.endpoints[session.number % self.endpoints.len()];
        let mut client = new_client(url, &self.trust).map_err(Status::invalid_argument)?;
        let mut login = Ok(());
        for (user, password) in &self.credentials {
            login = match client.authenticate(user, password).await {
                Err(status) if status.message().ends_with("authentication is not enabled") => {
                    Ok(())
                }
                login => login,
            };
            if !login.as_ref().is_err_and(|status| !is_temporary(status)) {
                break;
            }
        }
        login?;
        if let Some(pin) = &self.options.pin {
            pin.check_connection(&client).await?;
        }
        Ok(session.client.insert(client).clone())
    }

    pub(super) fn explain(&self, status: &Status) -> Error {
        let message = output::printable(status.message());
        let is_locked_out = self.waits_for_access.get() && is_refusal(status);
        let advice = match message.trim_start_matches("etcdserver: ") {
            _ if is_locked_out => {
                "; its authentication has changed. Give this import access there, or start it \
                 again with root as --from-username"
            }
            "user name is empty" | "permission denied" => {
                "; --from-username must be able to read the source, and --username must be root \
                 in the target"
            }
            "mvcc: required revision has been compacted" => {
                "; stop the clients that write or compact, and run the import again"
            }
            "request is too large" => "; raise quorate's --max-request-bytes to etcd's",
            "not capable" => "; upgrade all members and let the cluster format advance",
            _ if status.code() == Code::Unimplemented => {
                "; --from-v3 needs a client URL of etcd 3.3 or later, and --endpoints one of \
                 quorate"
            }
            _ => "",
        };
        let message = format!("{}: {message}{advice}", self.label);
        if is_temporary(status) || is_locked_out {
            Error::unavailable(message)
        } else {
            Error::new(message)
        }
    }
}

/// Creates a client that never reconnects by itself, so that every new connection goes through the
/// cluster ID check.
fn new_client(url: &str, trust: &Trust) -> std::result::Result<GrpcClient, String> {
    let mut settings = GrpcSettings::default();
    (settings.ping_interval, settings.ping_timeout) = (PING_INTERVAL, PING_TIMEOUT);
    settings.reconnects = false;
    GrpcClient::with_settings(url, trust, settings)
}

/// Whether the call lacked a token that allows it.
fn needs_login(status: &Status) -> bool {
    const REFUSALS: [&str; 3] = [
        "user name is empty",
        "permission denied",
        "invalid auth token",
    ];
    REFUSALS.iter().any(|text| status.message().ends_with(text))
}

/// Whether the cluster does not accept the credentials, or their absence.
fn is_refusal(status: &Status) -> bool {
    needs_login(status) || status.message().ends_with("invalid user ID or password")
}

/// Whether a pause, another member or a new token may help.
pub(super) fn is_temporary(status: &Status) -> bool {
    matches!(status.code(), Code::Unavailable | Code::Unauthenticated)
        || matches!(
            status.message(),
            "etcdserver: too many requests" | "etcdserver: revision of auth store is old"
        )
}

/// The first page of the keys that start with `prefix`.
pub(super) fn prefix_range(prefix: &[u8]) -> pb::RangeRequest {
    pb::RangeRequest {
        limit: PAGE_KEYS,
        ..KeyRange::prefix(prefix).request()
    }
}
