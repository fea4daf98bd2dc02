//! The HTTP client for the v2 API and the `/admin` routes: syncs, and retries within a time limit.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::future::join_all;
use http::header::AUTHORIZATION;
use http::{HeaderMap, HeaderValue, Method, StatusCode};
use http_body_util::BodyExt as _;
use quorate_client::headers::{CLUSTER_ID, CONFIRMS_SAVE, MOVING};
use quorate_client::{
    Failover, Outgoing, ResponseBody, ResumingWatch, SendError, TlsFault, etcd_index,
};
pub(crate) use quorate_health::findings::Member;
use quorate_util::Backoff;
use quorate_util::endpoint::uses_tls;
use serde::Deserialize;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use crate::error::{Error, Result, exit};
use crate::event::{Event, has_replaced_bytes};
use crate::locate::{Responders, UNLOCATED};
use crate::options::Options;
use crate::output::errln;
pub(crate) use crate::request::{Request, Response};

/// Frequent heartbeats let a watch leave a frozen member within seconds.
const WATCH_HEARTBEAT: Duration = Duration::from_secs(1);

const RELOAD_INTERVAL: Duration = Duration::from_secs(1);

/// Tells the members that a snapshot has been stored, for `doctor`. Errors are ignored: the file is
/// complete anyway, and etcd lacks the route.
pub(crate) async fn confirm_save(options: &Options) {
    let Ok(client) = Client::new(options).await else {
        return;
    };
    let request = Request::new(Method::PUT, "/admin/backup").timeout(options.timeout);
    let urls = client.all_urls().await;
    join_all(urls.iter().map(|url| client.send_to(url, request.clone()))).await;
}

#[derive(Deserialize)]
pub(crate) struct MemberList {
    pub(crate) members: Vec<Member>,
}

#[derive(Clone)]
pub(crate) struct Client {
    failover: Arc<Failover>,
    options: Arc<Options>,
    headers: HeaderMap,
    seeds: Arc<[String]>,
    /// False until a member has responded, so that a wrong endpoint fails at once.
    retries: bool,
    is_v2_disabled: Arc<AtomicBool>,
    /// Whether neither `/v2/members` nor `/admin/members` exists, as in etcd without v2.
    lacks_members: Arc<AtomicBool>,
    is_moving: Arc<AtomicBool>,
}

impl Client {
    pub(crate) async fn connect(options: &Options) -> Result<Self> {
        let mut client = Self::new(options).await?;
        options.check_endpoints(&client.seeds).await?;
        let synced = client.sync().await;
        client.begin_retries(synced)?;
        Ok(client)
    }

    /// Like [`Self::connect`], but `None` if the server is etcd without v2, which has only gRPC.
    /// Otherwise [`Self::is_v2_disabled`] is known afterwards.
    pub(crate) async fn connect_unless_v3_only(options: &Options) -> Result<Option<Self>> {
        let mut client = Self::new(options).await?;
        options.check_endpoints(&client.seeds).await?;
        let synced = client.sync().await;
        // With `--no-sync`, no request has shown yet whether the server supports v2.
        if synced.is_ok() && options.no_sync {
            let _ = client.request_members().await;
        }
        if client.is_v3_only() {
            return Ok(None);
        }
        client.begin_retries(synced)?;
        Ok(Some(client))
    }

    /// Ends connecting, with the result of the first sync.
    fn begin_retries(&mut self, synced: Result<()>) -> Result<()> {
        let code = if self.options.no_sync {
            exit::REQUEST_FAILED
        } else {
            exit::NO_CONNECTION
        };
        self.retries = true;
        synced.map_err(|error| error.with_exit(code))
    }

    /// Whether an endpoint responds. Sends no credentials, because the scheme may be wrong.
    pub(crate) async fn responds(options: &Options) -> bool {
        let Ok(client) = Self::new(&options.anonymous()).await else {
            return false;
        };
        let response = client.send(Request::get("/version")).await;
        response.is_ok_and(|it| it.status != StatusCode::BAD_REQUEST)
    }

    pub(crate) async fn new(options: &Options) -> Result<Self> {
        let failover = options.failover()?;
        let seeds = options.endpoint_urls().await?;
        failover.set_endpoints(&seeds);
        let authorization = options.authorization()?;
        Ok(Self {
            failover: Arc::new(failover),
            options: Arc::new(options.clone()),
            headers: HeaderMap::from_iter(authorization.map(|value| (AUTHORIZATION, value))),
            seeds: seeds.into(),
            retries: false,
            is_v2_disabled: Arc::default(),
            lacks_members: Arc::default(),
            is_moving: Arc::default(),
        })
    }

    /// Makes new connections use renewed TLS files. Never returns.
    pub(crate) async fn reload_tls(self) {
        loop {
            sleep(RELOAD_INTERVAL).await;
            let failover = Arc::clone(&self.failover);
            // The panic hook has already reported any panic.
            let _ = spawn_blocking(move || failover.connector.refresh()).await;
        }
    }

    pub(crate) async fn sync(&self) -> Result<()> {
        let response = if self.options.no_sync {
            self.send(Request::get("/version")).await?
        } else {
            self.request_members().await?
        };
        if response.status.is_success() {
            self.failover.detect_server(&response.headers);
        }
        if !self.options.no_sync {
            if response.status == StatusCode::NOT_FOUND {
                return Err(Error::new(
                    "the endpoint does not serve the v2 API: use a client URL rather than a peer \
                     URL, and start etcd with --enable-v2",
                ));
            }
            let members = response.json::<MemberList>()?.members;
            let advertised = members.into_iter().flat_map(|member| member.client_urls);
            let mut urls = self.seeds.to_vec();
            urls.extend(advertised.filter(|url| !self.is_downgrade(url) && !self.is_moving()));
            self.failover.set_endpoints(&urls);
        }
        Ok(())
    }

    /// Whether `url` is unencrypted although the user gave only endpoints with TLS.
    pub(crate) fn is_downgrade(&self, url: &str) -> bool {
        !uses_tls(url) && self.seeds.iter().all(|seed| uses_tls(seed))
    }

    pub(crate) fn options(&self) -> &Options {
        &self.options
    }

    pub(crate) fn seeds(&self) -> &[String] {
        &self.seeds
    }

    pub(crate) async fn all_urls(&self) -> BTreeSet<String> {
        let mut urls = BTreeSet::from_iter(self.seeds.iter().cloned());
        if !self.options.no_sync {
            let members = self.members().await.unwrap_or_default();
            let advertised = members.into_iter().flat_map(|member| member.client_urls);
            urls.extend(advertised.filter(|url| !self.is_downgrade(url)));
        }
        urls
    }

    /// The members, with URLs that do not lead to the other store of a move.
    pub(crate) async fn members(&self) -> Result<Vec<Member>> {
        let mut members = self.advertised_members().await?;
        if self.is_moving() {
            let responders = Responders::ask(&self.seeds, &members, &self.options).await;
            responders.locate(&mut members);
        }
        Ok(members)
    }

    pub(crate) async fn advertised_members(&self) -> Result<Vec<Member>> {
        let response = self.request_members().await?;
        Ok(response.json::<MemberList>()?.members)
    }

    /// After a 404, switches between `/v2/members` and `/admin/members`, and tries again.
    async fn request_members(&self) -> Result<Response> {
        let mut response = self.send(self.members_request(Method::GET, "")).await?;
        if response.status == StatusCode::NOT_FOUND {
            self.is_v2_disabled.fetch_not(Ordering::Relaxed);
            response = self.send(self.members_request(Method::GET, "")).await?;
        }
        let is_missing = response.status == StatusCode::NOT_FOUND;
        self.lacks_members.store(is_missing, Ordering::Relaxed);
        if response.status.is_success() {
            self.failover.detect_server(&response.headers);
        }
        let is_moving = response.headers.contains_key(MOVING);
        self.is_moving.store(is_moving, Ordering::Relaxed);
        Ok(response)
    }

    /// The cluster's ID in hexadecimal, or an empty string if the server does not tell.
    pub(crate) async fn cluster_id(&self) -> Result<String> {
        let response = self.request_members().await?;
        let id = response.headers.get(CLUSTER_ID);
        let id = id.and_then(|id| id.to_str().ok());
        Ok(id.unwrap_or_default().to_owned())
    }

    /// Whether a sync or a member list has shown that the server runs with `--enable-v2=false`.
    pub(crate) fn is_v2_disabled(&self) -> bool {
        self.is_v2_disabled.load(Ordering::Relaxed)
    }

    /// Whether the last member list was of a quorate cluster in a move.
    pub(crate) fn is_moving(&self) -> bool {
        self.is_moving.load(Ordering::Relaxed)
    }

    /// Whether a request for the members has shown that the server is etcd without v2.
    pub(crate) fn is_v3_only(&self) -> bool {
        self.lacks_members.load(Ordering::Relaxed)
    }

    /// Whether the servers are quorate, where v3 sees the same keys and roles as v2.
    pub(crate) fn is_quorate(&self) -> bool {
        self.failover.is_quorate()
    }

    pub(crate) fn members_request(&self, method: Method, rest: &str) -> Request {
        let api = if self.is_v2_disabled() { "admin" } else { "v2" };
        Request::new(method, format!("/{api}/members{rest}"))
    }

    pub(crate) async fn keys(&self, request: Request) -> Result<Event> {
        let response = self.send(request).await?;
        let index = etcd_index(&response.headers).unwrap_or(0);
        Ok(Event {
            index,
            is_lossy: has_replaced_bytes(&response.body),
            ..response.json()?
        })
    }

    /// Sends a request to any member and reads the response, whatever its status.
    pub(crate) async fn send(&self, request: Request) -> Result<Response> {
        let (mut outgoing, deadline) = self.prepare(request)?;
        loop {
            let response = self.retry(&mut outgoing, deadline).await?;
            let result = self.read(response).await;
            // The member may have died in the middle of the body.
            let may_retry = self.retries && self.failover.is_repeatable(&outgoing);
            if result.is_ok() || !may_retry || Instant::now() >= deadline {
                return result;
            }
        }
    }

    /// Like [`Self::send`], but fails unless the status is a success.
    pub(crate) async fn execute(&self, request: Request) -> Result<Response> {
        self.send(request).await?.success()
    }

    pub(crate) async fn open(&self, request: Request) -> Result<http::Response<ResponseBody>> {
        let is_backup = request.target.starts_with("/admin/backup");
        let (mut outgoing, deadline) = self.prepare(request)?;
        if is_backup {
            (outgoing.headers).insert(CONFIRMS_SAVE, HeaderValue::from_static("true"));
        }
        let response = self.retry(&mut outgoing, deadline).await?;
        if !response.status().is_success() {
            return Err(self.read(response).await?.error());
        }
        Ok(response)
    }

    /// Like [`Client::send`], but leaves the body unread.
    pub(crate) async fn begin(&self, request: Request) -> Result<http::Response<ResponseBody>> {
        let (mut outgoing, deadline) = self.prepare(request)?;
        self.retry(&mut outgoing, deadline).await
    }

    /// Tries each client URL of one member. The request must be safe to repeat.
    pub(crate) async fn send_to_member(
        &self,
        member: &Member,
        request: Request,
    ) -> Result<Response> {
        let mut result = Err(Error::unavailable(match self.is_moving() {
            true => UNLOCATED,
            false => "the member has published no client URL",
        }));
        for url in &member.client_urls {
            result = self.send_to(url, request.clone()).await;
            if result.is_ok() {
                break;
            }
        }
        result
    }

    /// Only a write is kept from another than the pinned cluster. A read may be for a member that
    /// cannot tell its cluster yet.
    pub(crate) async fn send_to(&self, url: &str, request: Request) -> Result<Response> {
        self.read(self.begin_at(url, request).await?).await
    }

    /// Like [`Client::send_to`], but leaves the body unread.
    pub(crate) async fn begin_at(
        &self,
        url: &str,
        request: Request,
    ) -> Result<http::Response<ResponseBody>> {
        if self.options.debug {
            errln!("cURL Command: {}", request.curl(url));
        }
        let limit = request.timeout.unwrap_or(self.options.total_timeout);
        // Credentials that were meant for TLS must not travel without it.
        let headers = if self.is_downgrade(url) {
            HeaderMap::new()
        } else {
            self.headers_for(&request.target)
        };
        let outgoing = request.into_outgoing(headers)?.with_timeout(limit);
        let response = if outgoing.method == Method::GET {
            self.failover.send_to(&url.into(), &outgoing).await
        } else {
            self.failover.send_pinned(&url.into(), &outgoing).await
        };
        Ok(response?)
    }

    /// Starts a streaming watch, unless the servers are etcd, which has only long polls.
    pub(crate) fn stream(
        &self,
        path: &str,
        recursive: bool,
        since: Option<u64>,
    ) -> Option<ResumingWatch> {
        self.failover.is_quorate().then(|| {
            let failover = Arc::clone(&self.failover);
            ResumingWatch::new(
                failover,
                path,
                recursive,
                self.headers_for("/v2/keys"),
                since,
            )
            .with_heartbeat(WATCH_HEARTBEAT)
        })
    }

    /// v2's keys refuse a token, even where they would serve a guest.
    fn headers_for(&self, target: &str) -> HeaderMap {
        if self.options.username.is_none() && target.starts_with("/v2/keys") {
            return HeaderMap::new();
        }
        self.headers.clone()
    }

    fn prepare(&self, request: Request) -> Result<(Outgoing, Instant)> {
        if self.options.debug {
            errln!("cURL Command: {}", request.curl(&self.seeds[0]));
        }
        let total = request.timeout.unwrap_or(self.options.total_timeout);
        // A request with a long timeout of its own gives each member a quarter of it.
        let mut per_member = self
            .options
            .timeout
            .max(request.timeout.unwrap_or_default() / 4);
        let headers = self.headers_for(&request.target);
        let mut outgoing = request.into_outgoing(headers)?;
        self.failover.assign_id(&mut outgoing);
        let has_no_alternative = !self.retries && self.seeds.len() == 1;
        if has_no_alternative || !self.failover.is_repeatable(&outgoing) {
            per_member = total;
        }
        Ok((outgoing.with_timeout(per_member), Instant::now() + total))
    }

    /// Repeats rounds over all endpoints until one serves the request or the deadline passes.
    async fn retry(
        &self,
        request: &mut Outgoing,
        deadline: Instant,
    ) -> Result<http::Response<ResponseBody>> {
        let mut backoff = Backoff::default();
        let mut last = Err(Error::unavailable("context deadline exceeded"));
        loop {
            let started = Instant::now();
            let result = timeout_at(deadline, self.failover.send(request)).await;
            // A request that cannot be repeated waits for one member until the deadline.
            if !self.failover.is_repeatable(request)
                && matches!(result, Err(_) | Ok(Err(SendError::Indeterminate(_))))
                && Instant::now() >= deadline
            {
                return Err(Error::unavailable(
                    "context deadline exceeded (no response within --total-timeout); the request \
                     may have been applied",
                ));
            }
            let Ok(result) = result else {
                return last;
            };
            if let (Err(_), Some(conflict)) = (&result, self.failover.conflict()) {
                return Err(Error::new(conflict));
            }
            let may_retry = match &result {
                Ok(response) => {
                    is_temporary(response.status()) && self.failover.is_repeatable(request)
                }
                Err(error) => matches!(error, SendError::Unreachable { .. }),
            };
            last = result.map_err(|error| {
                let fault = TlsFault::of(&error.to_string()).filter(|it| it.is_permanent);
                let advice = fault.map(|fault| format!("\nHint: {}", fault.advice));
                Error::unavailable(format!(
                    "client: etcd cluster is unavailable or misconfigured; {error}{}",
                    advice.unwrap_or_default()
                ))
            });
            if !may_retry || !self.retries || timeout_at(deadline, backoff.wait()).await.is_err() {
                return last;
            }
            // The members may be slow rather than down, so double the timeout.
            if let Some(limit) = &mut request.timeout
                && started.elapsed() >= *limit
            {
                *limit *= 2;
            }
        }
    }

    /// Reads a body. A large listing may take any time as long as data keeps arriving.
    pub(crate) async fn read(&self, response: http::Response<ResponseBody>) -> Result<Response> {
        let (head, mut incoming) = response.into_parts();
        let mut body = Vec::new();
        loop {
            match timeout(self.options.total_timeout, incoming.frame()).await {
                Ok(Some(Ok(frame))) => {
                    body.extend_from_slice(&frame.into_data().unwrap_or_default())
                }
                Ok(None) => break,
                Ok(Some(Err(error))) => return Err(Error::unavailable(error)),
                Err(_) => return Err(Error::unavailable("timed out reading the response")),
            }
        }
        Ok(Response {
            status: head.status,
            headers: head.headers,
            body: body.into(),
        })
    }
}

fn is_temporary(status: StatusCode) -> bool {
    matches!(status.as_u16(), 500 | 502..=504)
}
