//! Sends a request to one member after another until one serves it.

use std::io;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use bytes::Bytes;
use http::header::{self, HeaderMap, HeaderValue};
use http::uri::PathAndQuery;
use http::{Request, Response, StatusCode};
use http_body_util::{BodyExt as _, Full};
use quorate_tls::Reloader;
use quorate_util::LogThrottle;
use quorate_util::sync::lock;
use tokio::sync::Notify;
use tokio::time::timeout;
use tracing::{debug, warn};

use crate::attempt::{AttemptError, ResponseBody};
use crate::connector::{Connector, Trust, tls_config, unverified_tls_config};
use crate::endpoints::{Endpoints, Url};
use crate::headers;
use crate::http1::{HttpClient, is_quorate, with_tls};
use crate::http3::Http3Client;
use crate::outgoing::{Outgoing, is_probe};
use crate::pin::{ClusterPin, FRESH_FOR, TwoClusters};
use crate::request_ids::RequestIds;

/// The default time for a member to begin its response, and the time after which a server error is
/// returned rather than retried. A member without a leader responds after seven seconds.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);

/// After this long without a response, new requests prefer other members.
const SUSPECT_AFTER: Duration = Duration::from_secs(2);

/// The most attempts for a request whose TLS connection closes before anything was sent. In TLS
/// 1.3, a server refuses a client certificate after the handshake. If its alert arrives before the
/// request is written, hyper discards the alert and reports only a closed connection. Another
/// attempt may receive the alert, and so give the user the real reason.
const UNSENT_ATTEMPTS_MAX: usize = 8;

/// The default time for which a failed endpoint is tried last.
const FAILURE_WAIT: Duration = Duration::from_secs(5);

/// etcd has only the first, and quorate without v2 only the second.
const MEMBERS_PATHS: [&str; 2] = ["/v2/members", "/admin/members"];

/// An HTTP client for a whole cluster.
#[derive(Debug)]
pub struct Failover {
    /// The HTTP/1 client, which follows changes to the TLS files.
    pub connector: Reloader<Connector>,
    /// Replaces `connector` if present.
    http3: Option<Http3Client>,
    endpoints: Mutex<Endpoints>,
    is_quorate: AtomicBool,
    request_ids: Arc<RequestIds>,
    /// Replaces the client of `connector`.
    unverified: Option<Arc<HttpClient>>,
    response_timeout: Duration,
    /// Added to every request, so that a proxy can detect loops.
    via: Option<HeaderValue>,
    /// Notified when no member served a request: the endpoints may be out of date.
    pub exhausted: Notify,
    /// Keeps all requests on one cluster.
    pub pin: Option<ClusterPin>,
    throttle: LogThrottle<String>,
}

#[derive(Clone, Debug)]
pub(super) struct ServedBy(pub(super) Url);

/// Why a request got no response from any member.
#[derive(Debug, thiserror::Error)]
pub enum SendError {
    /// Every endpoint failed. The same [`Outgoing`] is safe to send again.
    #[error("{}", reasons.join("; "))]
    Unreachable {
        /// How many endpoints were considered available beforehand.
        available: usize,
        /// Each endpoint and its error.
        reasons: Vec<String>,
    },
    /// This endpoint failed during a request that is not safe to repeat.
    #[error("connection to {0} was lost; the request may have been applied")]
    Indeterminate(Url),
}

impl Failover {
    /// Creates a client without endpoints, which waits up to `timeout` for each member. Fails if a
    /// TLS file is unreadable or invalid.
    pub fn new(trust: Trust, timeout: Duration) -> Result<Self, String> {
        let connector = Reloader::load(Connector {
            trust,
            tls_versions: rustls::ALL_VERSIONS.to_vec(),
            dial_timeout: Some(timeout),
            write_timeout: None,
        })?;
        Ok(Self::with_connector(
            connector,
            FAILURE_WAIT,
            Some(timeout),
            None,
        ))
    }

    /// Accepts any server certificate. It must precede [`Self::use_http3`], and fails like it.
    pub fn skip_verification(&mut self) -> Result<(), String> {
        let connector = self.connector.source();
        let tls = unverified_tls_config(&connector.trust)?;
        self.unverified = Some(Arc::new(with_tls(connector.dialer(), tls)));
        Ok(())
    }

    /// Sends every request over HTTP/3, without falling back to TCP. Fails like [`Self::new`].
    pub fn use_http3(&mut self) -> Result<(), String> {
        // Dialing times out before the request does, which shows that nothing was sent.
        let dial_timeout = self.response_timeout.mul_f64(0.9);
        let trust = &self.connector.source().trust;
        let tls = match self.unverified {
            Some(_) => unverified_tls_config(trust)?,
            None => tls_config(trust)?,
        };
        self.http3 = Some(Http3Client::new(tls, dial_timeout)?);
        Ok(())
    }

    /// Creates a client without endpoints. `via` is added to every request.
    pub fn with_connector(
        connector: Reloader<Connector>,
        failure_wait: Duration,
        response_timeout: Option<Duration>,
        via: Option<HeaderValue>,
    ) -> Self {
        Self {
            connector,
            http3: None,
            unverified: None,
            endpoints: Mutex::new(Endpoints::new(failure_wait)),
            is_quorate: AtomicBool::new(false),
            request_ids: Arc::new(RequestIds::new()),
            response_timeout: response_timeout.unwrap_or(RESPONSE_TIMEOUT),
            via,
            exhausted: Notify::new(),
            pin: None,
            throttle: LogThrottle::default(),
        }
    }

    /// Locks the list of endpoints.
    pub fn endpoints(&self) -> MutexGuard<'_, Endpoints> {
        lock(&self.endpoints)
    }

    /// Replaces the endpoints. New ones are tried after those already known.
    pub fn set_endpoints(&self, urls: &[String]) {
        self.endpoints().replace(urls, |positions| positions - 1);
    }

    /// Whether the members run quorate. etcd has neither request IDs nor resumable streams.
    pub fn is_quorate(&self) -> bool {
        self.is_quorate.load(Ordering::Relaxed)
    }

    /// Sets [`Self::is_quorate`].
    pub fn set_quorate(&self, is_quorate: bool) {
        self.is_quorate.store(is_quorate, Ordering::Relaxed);
    }

    /// Sets [`Self::is_quorate`] from the headers of a member's response.
    pub fn detect_server(&self, headers: &HeaderMap) {
        self.set_quorate(is_quorate(headers));
    }

    /// Gives a write to the keys API a request ID, unless it already has one.
    pub fn assign_id(&self, request: &mut Outgoing) {
        if !request.is_read() && request.is_for_keys() && !has_id(request) {
            let (id, header) = self.request_ids.next();
            request.headers.insert(headers::REQUEST, header);
            request.id = Some(Arc::new(id));
        }
    }

    /// Whether a request may be sent again after it might have arrived.
    pub fn is_repeatable(&self, request: &Outgoing) -> bool {
        request.is_read() || (request.is_for_keys() && has_id(request) && self.is_quorate())
    }

    /// Tries each endpoint at most once. An HTTP error status is returned as a response.
    pub async fn send(&self, request: &Outgoing) -> Result<Response<ResponseBody>, SendError> {
        let started = Instant::now();
        let (up, down) = self.endpoints().order(started);
        let available = up.len();
        let is_repeatable = self.is_repeatable(request);
        let mut reasons = Vec::new();
        let mut server_error = None;
        for endpoint in up.into_iter().chain(down) {
            if self.conflict().is_some() {
                return Err(SendError::Unreachable { available, reasons });
            }
            match self.send_pinned(&endpoint, request).await {
                Ok(response) => {
                    let may_retry = is_repeatable && started.elapsed() < RESPONSE_TIMEOUT;
                    if !may_retry || !cannot_serve(request, response.status()) {
                        return Ok(response);
                    }
                    server_error = Some(response);
                }
                Err(error) => {
                    self.record_failure(&endpoint, &error.reason);
                    if error.may_have_arrived && !is_repeatable {
                        self.exhausted.notify_one();
                        return Err(SendError::Indeterminate(endpoint));
                    }
                    reasons.push(format!("{endpoint}: {error}"));
                }
            }
        }
        self.exhausted.notify_one();
        server_error.ok_or(SendError::Unreachable { available, reasons })
    }

    /// The error, if an endpoint has named another cluster than the pinned one. [`Self::send`] then
    /// sends nothing more.
    pub fn conflict(&self) -> Option<TwoClusters> {
        self.pin.as_ref()?.conflict()
    }

    /// Like [`Self::send_to`], but first makes sure that the endpoint serves the pinned cluster.
    pub async fn send_pinned(
        &self,
        endpoint: &Url,
        request: &Outgoing,
    ) -> Result<Response<ResponseBody>, AttemptError> {
        if let Some(pin) = &self.pin {
            let checked = Box::pin(self.check_cluster(pin, endpoint, request)).await;
            checked.map_err(|reason| AttemptError {
                reason,
                may_have_arrived: false,
            })?;
        }
        self.send_to(endpoint, request).await
    }

    /// Lists the members if necessary, because `send_to` compares the ID in that response.
    async fn check_cluster(
        &self,
        pin: &ClusterPin,
        endpoint: &Url,
        request: &Outgoing,
    ) -> Result<(), String> {
        // A lock's renewals are far apart, but each of their responses has the ID.
        let age_max = if request.is_for_keys() {
            Duration::MAX
        } else {
            FRESH_FOR
        };
        let has_several = self.endpoints().has_several();
        let is_listing = request.is_read() && MEMBERS_PATHS.contains(&request.target.path());
        if is_listing || !pin.must_ask(endpoint, has_several, age_max) {
            return Ok(());
        }
        let credentials = request.headers.get(header::AUTHORIZATION).cloned();
        let headers = HeaderMap::from_iter(credentials.map(|it| (header::AUTHORIZATION, it)));
        for path in MEMBERS_PATHS {
            let mut listing = Outgoing::get(PathAndQuery::from_static(path), headers.clone());
            listing.timeout = request.timeout;
            let response = self.send_to(endpoint, &listing).await;
            let status = response.map_err(|error| error.reason)?.status();
            // A member that is starting or busy does not tell, but might take the request.
            let is_unavailable =
                status.is_server_error() || status == StatusCode::TOO_MANY_REQUESTS;
            if is_unavailable && pin.must_ask(endpoint, has_several, FRESH_FOR) {
                return Err(format!("cannot tell its cluster: {status}"));
            } else if status != StatusCode::NOT_FOUND {
                break;
            }
        }
        Ok(())
    }

    /// Sends a request to one endpoint. Fails if the response is from another than the pinned
    /// cluster.
    pub async fn send_to(
        &self,
        endpoint: &Url,
        request: &Outgoing,
    ) -> Result<Response<ResponseBody>, AttemptError> {
        let failure = |reason, may_have_arrived| AttemptError {
            reason,
            may_have_arrived,
        };
        let mut addressed = request
            .to(endpoint)
            .map_err(|error| failure(error.to_string(), false))?;
        if let Some(via) = &self.via {
            addressed.headers_mut().append(header::VIA, via.clone());
        }
        // Another member can take the request, so ask an overloaded one to refuse it at once.
        if self.endpoints().has_several() {
            let immediate = HeaderValue::from_static("immediate");
            addressed.headers_mut().insert(headers::FAILOVER, immediate);
        }
        let limit = request.timeout.unwrap_or(self.response_timeout);
        let mut pending = pin!(self.request(addressed));
        let mut result = timeout(limit.min(SUSPECT_AFTER), &mut pending).await;
        if result.is_err() && limit > SUSPECT_AFTER {
            // Keep waiting, but mark the endpoint as failed now. The caller may drop this future
            // before the limit, and the next request would then try the same silent member first.
            self.endpoints().mark_failed(endpoint, Instant::now());
            result = timeout(limit - SUSPECT_AFTER, pending).await;
        }
        let mut response =
            result.map_err(|_| failure(format!("timed out after {limit:?}"), true))??;
        if response.status() == StatusCode::LOOP_DETECTED {
            return Err(failure(
                "the endpoint is this proxy itself".to_owned(),
                false,
            ));
        }
        if let Some(pin) = &self.pin {
            let id = response.headers().get(headers::CLUSTER_ID);
            let id = id.and_then(|it| u64::from_str_radix(it.to_str().ok()?, 16).ok());
            let checked = pin.check(endpoint, id.unwrap_or(0));
            checked.map_err(|error| failure(error.to_string(), true))?;
        }
        if cannot_serve(request, response.status()) {
            self.endpoints().mark_failed(endpoint, Instant::now());
        } else {
            self.endpoints().mark_served(endpoint);
        }
        response
            .extensions_mut()
            .insert(ServedBy(Url::clone(endpoint)));
        Ok(response)
    }

    async fn request(
        &self,
        request: Request<Full<Bytes>>,
    ) -> Result<Response<ResponseBody>, AttemptError> {
        if let Some(http3) = &self.http3 {
            return Box::pin(http3.request(request)).await;
        }
        let client = self
            .unverified
            .clone()
            .unwrap_or_else(|| self.connector.current());
        let is_tls = request.uri().scheme_str() == Some("https");
        let mut attempts_left = if is_tls { UNSENT_ATTEMPTS_MAX } else { 1 };
        let result = loop {
            attempts_left -= 1;
            if attempts_left == 0 {
                break client.request(request).await;
            }
            match client.request(request.clone()).await {
                Err(error) if closed_before_request(&error) => {}
                result => break result,
            }
        };
        match result {
            Ok(response) => Ok(response.map(|body| body.map_err(io::Error::other).boxed())),
            Err(error) => Err(AttemptError::new(&error, !error.is_connect())),
        }
    }

    /// The last known health of an endpoint. Starts a new check in the background if one is due.
    pub(super) fn is_healthy(self: &Arc<Self>, endpoint: &Url) -> bool {
        let mut endpoints = self.endpoints();
        if endpoints.claim_check(endpoint, Instant::now()) {
            let (failover, endpoint) = (Arc::clone(self), Url::clone(endpoint));
            tokio::spawn(async move { failover.check_health(&endpoint).await });
        }
        endpoints.is_healthy(endpoint, Instant::now())
    }

    async fn check_health(&self, endpoint: &Url) {
        let request = Outgoing::get(
            PathAndQuery::from_static("/health?exclude=NOSPACE"),
            HeaderMap::new(),
        );
        let response = self
            .send_to(endpoint, &request.with_timeout(SUSPECT_AFTER))
            .await;
        let is_healthy = response.is_ok_and(|response| response.status() == StatusCode::OK);
        self.endpoints()
            .record_check(endpoint, is_healthy, Instant::now());
    }

    fn record_failure(&self, endpoint: &Url, reason: &str) {
        self.endpoints().mark_failed(endpoint, Instant::now());
        self.pin.iter().for_each(|pin| pin.forget(endpoint));
        if self.throttle.allow(endpoint.to_string()) {
            warn!(%endpoint, reason, "member did not respond; trying another");
        } else {
            debug!(%endpoint, reason, "member did not respond");
        }
    }
}

fn has_id(request: &Outgoing) -> bool {
    [headers::IDEMPOTENCY_KEY, headers::REQUEST]
        .iter()
        .any(|name| request.headers.contains_key(name))
}

fn cannot_serve(request: &Outgoing, status: StatusCode) -> bool {
    match status {
        StatusCode::INTERNAL_SERVER_ERROR | StatusCode::BAD_GATEWAY => true,
        // A probe, such as `/health`, reports with 503 that this member is unhealthy.
        StatusCode::SERVICE_UNAVAILABLE => is_probe(request.target.path()),
        _ => false,
    }
}

fn closed_before_request(error: &dyn std::error::Error) -> bool {
    let cause = error
        .source()
        .and_then(|it| it.downcast_ref::<hyper::Error>());
    cause.is_some_and(|cause| cause.is_canceled() || cause.is_closed())
}
