//! Dispatches requests to the member or proxy, and queues them while the server is starting.

mod admit;
mod audit;
mod cross_site;
mod http_urls;
mod routes;
mod starting;

use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use http::request::Parts;
use http::{HeaderName, HeaderValue, Request, StatusCode, header};
use quorate_runtime::Node;
use quorate_util::task::spawn;
use tokio::sync::SetOnce;
use tokio::time::{timeout, timeout_at};

use crate::admin::{health, metrics, queries, rehearsal, sampler, top};
use crate::admission::Budget;
use crate::config::Settings;
use crate::http::body_reader::{ByteBody, pass_over};
use crate::http::cross_site::{PAGE_HEADERS, is_cross_site};
use crate::http::reply::{self, Failure, Reply};
use crate::http::{Connection, Handler, Incoming, RequestBody};
use crate::member::Member;
use crate::proxy::Proxy;
use crate::statefulset::{Pod, REPORT_PATH};
use crate::telemetry::scrape::Scraper;
use crate::telemetry::security::SecurityLog;
use crate::telemetry::trace::{self, Tracer};
use crate::tls::CommonName;
use crate::v2::members;
use crate::{v3, version};
use audit::Reporter;
use http_urls::HttpUrls;
use routes::Enabled;
use starting::Starting;

/// How long a request waits for startup, which may take indefinitely during bootstrap.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(60);

/// The most of the memory budget that is set aside for the metrics ports.
const METRICS_BYTES_MAX: usize = 8 << 20;

/// The connection limit of the metrics ports, in addition to that for clients.
const METRICS_CONNECTIONS_MAX: usize = 64;

/// The entry point for requests. Until it is opened, it responds to probes and queues the rest.
#[derive(Clone, Debug)]
pub(crate) struct Router {
    backend: Arc<SetOnce<Opened>>,
    audience: Audience,
    http_urls: HttpUrls,
    /// Serves `/version` and `/metrics` until the router is opened.
    starting: Arc<Starting>,
    security_log: Arc<SecurityLog>,
    /// Set if the member runs in a Kubernetes `StatefulSet`, whose pods query each other's state.
    pod: Option<Arc<Pod>>,
    budget: Arc<Budget>,
    /// The metrics ports have their own budget, so that other clients cannot make a probe fail.
    metrics_budget: Arc<Budget>,
    /// Encodes `/metrics` for the metrics ports. It is separate from that of the client ports, so
    /// that a scrape here does not wait for one there.
    scraper: Scraper,
    /// Set on the client ports while tracing is on.
    tracer: Option<Tracer>,
}

#[derive(Debug)]
enum Opened {
    Member {
        member: Arc<Member>,
        enabled: Enabled,
        v3: Arc<v3::Api>,
    },
    Proxy(Arc<Proxy>),
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Audience {
    Clients,
    /// `--listen-metrics-urls`, which serve metrics and health but no data.
    Scrapers,
    /// `--listen-peer-urls`, from which proxies fetch the member list. If a name is given, clients
    /// must present a certificate with that common name.
    Peers(Option<String>),
}

impl Router {
    /// Creates a router that serves `/version`, `/metrics` and probes, and queues other requests
    /// until it is opened. Fails if the audit log cannot be opened.
    pub(crate) fn starting(settings: &Settings, pod: Option<Arc<Pod>>) -> io::Result<Self> {
        let audit_file = settings.audit_log_file.as_deref();
        let limit = settings.client_memory_bytes;
        let for_metrics = METRICS_BYTES_MAX.min(limit / 8);
        let set_aside = if settings.listen_metrics.is_empty() {
            0
        } else {
            for_metrics
        };
        let budget = Budget::new(limit - set_aside, settings.connections_max);
        Ok(Self {
            backend: Arc::new(SetOnce::new()),
            audience: Audience::Clients,
            starting: Arc::new(Starting::new(settings)),
            security_log: Arc::new(SecurityLog::open(audit_file)?),
            pod,
            http_urls: HttpUrls::new(settings),
            tracer: settings.trace.as_ref().and_then(Tracer::start),
            metrics_budget: budget.for_probes(for_metrics, METRICS_CONNECTIONS_MAX),
            budget,
            scraper: Scraper::default(),
        })
    }

    /// The memory budget, to which the listeners for clients must charge their connections.
    pub(crate) fn budget(&self) -> Arc<Budget> {
        Arc::clone(&self.budget)
    }

    pub(crate) fn set_starting_member(&self, node: Node) {
        let _ = self.starting.node.set(node);
    }

    pub(crate) async fn flush_telemetry(&self) {
        self.security_log.flush().await;
        if let Some(tracer) = &self.tracer {
            tracer.flush().await;
        }
    }

    /// A router to the same backend that serves only metrics and health probes.
    #[must_use]
    pub(crate) fn for_metrics(&self) -> Self {
        Self {
            audience: Audience::Scrapers,
            tracer: None,
            budget: Arc::clone(&self.metrics_budget),
            ..self.clone()
        }
    }

    /// A router to the same backend that serves only the member list, the version and the request
    /// totals. With `common_name`, it requires a client certificate with that name.
    #[must_use]
    pub(crate) fn for_peers(&self, common_name: Option<String>) -> Self {
        Self {
            audience: Audience::Peers(common_name),
            tracer: None,
            ..self.clone()
        }
    }

    pub(crate) fn open_proxy(&self, proxy: Arc<Proxy>) {
        proxy.charge_events_to(&self.budget);
        self.budget.enable_backstop(None);
        self.set(Opened::Proxy(proxy));
    }

    pub(crate) fn open_member(&self, member: Member, settings: &Settings) {
        let member = Arc::new(member);
        let enabled = Enabled {
            v2: settings.enable_v2,
            ui: settings.enable_ui,
            version: settings.v3.etcd_version,
        };
        version::register_metrics(&member, enabled.version);
        let log = Arc::clone(&self.security_log);
        member.node.metrics().register(|registry| {
            log.register_metrics(registry);
            if let Some(tracer) = &self.tracer {
                tracer.register_metrics(registry);
            }
            (self.budget).register_metrics(registry, settings.client_memory_bytes);
        });
        self.budget.enable_backstop(Some(member.node.clone()));
        self.budget
            .count_in(Arc::clone(&member.monitoring.activity));
        spawn(top::sample(Arc::clone(&member), self.budget()));
        spawn(sampler::run(Arc::clone(&member)));
        spawn(rehearsal::run(
            Arc::clone(&member),
            self.budget(),
            settings.clone(),
        ));
        let v3 = v3::start(Arc::clone(&member), settings, log);
        spawn(queries::serve(
            member.node.member_queries(),
            Arc::clone(&member),
            self.budget(),
            enabled.v2,
        ));
        self.set(Opened::Member {
            member,
            enabled,
            v3,
        });
    }

    fn set(&self, backend: Opened) {
        let opened = self.backend.set(backend);
        assert!(opened.is_ok(), "the router is opened only once");
    }

    /// Responds to any request except a v3 call, which needs [`Handler::handle`]. The body is
    /// boxed, so that the routes are not compiled for one more type of body.
    pub(crate) fn respond_boxed(&self, request: Request<impl RequestBody>) -> BoxFuture<'_, Reply> {
        Box::pin(self.respond_to(request.map(Incoming::unrecorded), None))
    }

    async fn respond_to(
        &self,
        request: Request<impl ByteBody>,
        connection: Option<&Connection>,
    ) -> Reply {
        let (head, mut body) = request.into_parts();
        let expects_continue = head.headers.contains_key(header::EXPECT);
        let reply = self.dispatch(head, &mut body, connection).await;
        // Discard an unread body, so that the connection can be reused.
        if !expects_continue && !body.is_end_stream() {
            Box::pin(pass_over(&mut body)).await;
        }
        reply
    }

    /// Waits until the router is opened, or returns the response to send instead.
    async fn wait_for_backend(&self, head: &Parts) -> Result<&Opened, Box<Reply>> {
        let starting = &self.starting;
        if let Some(reply) = health::while_starting(starting.node.get(), head).await {
            return Err(reply.into());
        }
        let opened = self.backend.wait();
        if !Starting::serves(head) {
            let waited = timeout(STARTUP_TIMEOUT, opened).await;
            return waited.map_err(|_| still_starting().into());
        }
        if let Ok(backend) = timeout_at(starting.responds_from, opened).await {
            return Ok(backend);
        }
        let is_client = self.audience == Audience::Clients;
        Err(reply::signed(starting.respond(head, is_client).await).into())
    }

    /// Serves a request according to the kind of listener and backend. The rare paths are boxed,
    /// because every request allocates and copies this future.
    async fn dispatch(
        &self,
        head: Parts,
        body: impl ByteBody,
        connection: Option<&Connection>,
    ) -> Reply {
        if let Some(status) = unsupported_feature(&head) {
            return reply::signed(reply::empty(status));
        }
        // The pods of a StatefulSet query each other's state on the peer port, even during startup.
        let is_report =
            matches!(self.audience, Audience::Peers(_)) && head.uri.path() == REPORT_PATH;
        let pod = self.pod.as_ref().filter(|_| is_report);
        if pod.is_none() && !self.audience.serves_path(&head) {
            return reply::not_found();
        }
        if let Audience::Peers(Some(required)) = &self.audience
            && !has_common_name(&head, required)
        {
            return reply::signed(reply::empty(StatusCode::FORBIDDEN));
        }
        if let Some(pod) = pod {
            return reply::signed(pod.report());
        }
        let backend = match self.backend.get() {
            Some(backend) => backend,
            None => match Box::pin(self.wait_for_backend(&head)).await {
                Ok(backend) => backend,
                Err(reply) => return *reply,
            },
        };
        match (backend, &self.audience) {
            (Opened::Member { member, .. }, Audience::Scrapers) => match head.uri.path() {
                "/metrics" => Box::pin(metrics::serve(member, &head, &self.scraper)).await,
                _ => Box::pin(member.probe(&head)).await,
            },
            (
                Opened::Member {
                    member, enabled, ..
                },
                Audience::Peers(_),
            ) => {
                let versions = || version::Versions::of(enabled.version);
                reply::signed(match head.uri.path() {
                    "/version" => versions().serve(&head.method),
                    _ => Box::pin(members::serve_peer(member, &head)).await,
                })
            }
            (
                Opened::Member {
                    member, enabled, ..
                },
                Audience::Clients,
            ) => {
                let client = connection.and_then(|it| it.record().client());
                let mut reporter = Reporter::new(&self.security_log, member, &head, client);
                if let Some(refusal) = admit::for_member(member, &head).await {
                    return refusal;
                }
                let reply = match reporter.admit().await {
                    Some(refusal) => refusal,
                    None => member.respond(&head, body, *enabled).await,
                };
                reporter.finish(&reply);
                reply
            }
            (Opened::Proxy(proxy), _) => {
                if let Some(refusal) = admit::for_proxy(&proxy.gatekeeper, &head).await {
                    return refusal;
                }
                Box::pin(proxy.respond(&head, body)).await
            }
        }
    }

    /// Serves any request. An ordinary gRPC call that is not traced takes a shorter path.
    async fn route_api(&self, mut request: Request<Incoming>, connection: &Connection) -> Reply {
        if let Some(record) = request.body().record.clone() {
            request.extensions_mut().insert(record);
        }
        let (mut head, mut body) = request.into_parts();
        if is_cross_site(&head)
            && let Some(refusal) = Box::pin(self.check_cross_site(&mut head, &mut body)).await
        {
            return refusal;
        }
        let is_grpc = v3::is_grpc(&head);
        let is_v3 = is_grpc || v3::gateway_path(head.uri.path()).is_some();
        if is_v3 && self.audience == Audience::Clients && unsupported_feature(&head).is_none() {
            let opened = || Box::pin(timeout(STARTUP_TIMEOUT, self.backend.wait()));
            if !self.backend.initialized() && opened().await.is_err() {
                return v3::refuse_unavailable(&head);
            }
            match self.v3() {
                Some(api) if is_grpc => {
                    return Box::pin(v3::respond_grpc(api, head, body, connection)).await;
                }
                Some(api) => return Box::pin(v3::respond_json(api, head, body, connection)).await,
                None => {}
            }
        }
        self.respond_to(Request::from_parts(head, body), Some(connection))
            .await
    }

    fn v3(&self) -> Option<&Arc<v3::Api>> {
        match (self.backend.get()?, &self.audience) {
            (Opened::Member { v3, .. }, Audience::Clients) => Some(v3),
            _ => None,
        }
    }
}

fn has_common_name(head: &Parts, required: &str) -> bool {
    let name = head.extensions.get::<CommonName>();
    name.is_some_and(|name| quorate_tls::is_allowed_name(required, &name.0))
}

/// The error status for an unsupported `Transfer-Encoding`, whose body would otherwise be misread
/// as unencoded, or for an `Expect` other than `100-continue`.
fn unsupported_feature(head: &Parts) -> Option<StatusCode> {
    let is_other = |name, known: &[u8]| {
        let value = head.headers.get(name);
        value.is_some_and(|value: &HeaderValue| !value.as_bytes().eq_ignore_ascii_case(known))
    };
    if is_other(header::TRANSFER_ENCODING, b"chunked") {
        Some(StatusCode::NOT_IMPLEMENTED)
    } else if is_other(header::EXPECT, b"100-continue") {
        Some(StatusCode::EXPECTATION_FAILED)
    } else {
        None
    }
}

fn still_starting() -> Reply {
    let text = "quorate: the member is starting, or waiting for the other initial members";
    reply::signed(Failure::busy(text).reply())
}

impl Audience {
    fn serves_path(&self, head: &Parts) -> bool {
        let path = head.uri.path();
        match self {
            Self::Clients => true,
            Self::Scrapers => {
                let first = path.split('/').nth(1).unwrap_or_default();
                matches!(path, "/metrics" | "/health") || matches!(first, "livez" | "readyz")
            }
            Self::Peers(_) => matches!(path, "/members" | "/version"),
        }
    }
}

impl Handler for Router {
    /// The futures are boxed, because an idle HTTP/1 connection keeps memory for this one.
    fn handle<'a>(
        &'a self,
        request: Request<Incoming>,
        connection: &'a Connection,
    ) -> BoxFuture<'a, Reply> {
        if self.http_urls.hides(request.uri().path()) {
            return Box::pin(http_urls::not_found(request));
        }
        if let Some(tracer) = &self.tracer
            && let Some(record) = request.body().record.clone()
            && tracer.begin(&request, &record)
        {
            return Box::pin(async move {
                let reply = self.route_api(request, connection).await;
                trace::update(&record, |it| it.status = Some(reply.status()));
                reply
            });
        }
        let (head, body) = request.into_parts();
        let is_usual = |name: &HeaderName| {
            !PAGE_HEADERS.contains(name)
                && name != header::TRANSFER_ENCODING
                && name != header::EXPECT
        };
        match self.v3() {
            Some(api) if v3::is_grpc(&head) && head.headers.keys().all(is_usual) => {
                Box::pin(v3::respond_grpc(api, head, body, connection))
            }
            _ => Box::pin(self.route_api(Request::from_parts(head, body), connection)),
        }
    }

    /// True for the v3 JSON gateway, because a client that disconnects while it waits for a lock
    /// must leave the lock's queue.
    fn cancels_on_eof(&self, path: &str) -> bool {
        v3::gateway_path(path).is_some()
    }

    fn for_http_urls(&self) -> Self {
        Self {
            http_urls: self.http_urls.applied(),
            ..self.clone()
        }
    }

    /// An impaired member delays new connections, so that gRPC clients pick another member.
    fn handshake_delay(&self) -> Option<Duration> {
        let Some(Opened::Member { member, .. }) = self.backend.get() else {
            return None;
        };
        let is_impaired = self.audience == Audience::Clients && member.node.impairment().is_some();
        is_impaired.then_some(v3::failover::HANDSHAKE_DELAY)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unsupported_http_features_are_refused() {
        let status_for = |name: &str, value: &str| {
            let request = Request::put("/v2/keys/a").header(name, value).body(());
            unsupported_feature(&request.expect("a request").into_parts().0)
        };
        assert_eq!(status_for("Transfer-Encoding", "Chunked"), None);
        assert_eq!(status_for("Expect", "100-continue"), None);
        let gzip = status_for("Transfer-Encoding", "gzip, chunked");
        assert_eq!(gzip, Some(StatusCode::NOT_IMPLEMENTED));
        let unknown = status_for("Expect", "a miracle");
        assert_eq!(unknown, Some(StatusCode::EXPECTATION_FAILED));
    }
}
