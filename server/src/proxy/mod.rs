//! `--proxy`: an HTTP proxy that forwards client requests without being a cluster member.
//!
//! It follows membership changes. Unlike the gateway it understands the API, so it can retry a
//! request on another member and share one upstream watch among many clients.

mod discovery;
mod forward;
mod metrics;
mod self_check;
mod shared_watch;
mod watches;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use http::header::{self, HeaderValue};
use http::request::Parts;
use http::{Method, StatusCode};
use quorate_client::{ApiClient, Connector, Failover, is_discovery};
use quorate_tls::Reloader;
use quorate_util::task::spawn_blocking;
use quorate_util::{LogThrottle, random};
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tonic::Status;
use tracing::{info, warn};

use crate::admission::Budget;
use crate::config::{BODIES_BYTES_MAX, BODY_BYTES_MAX};
use crate::config::{Settings, Trust};
use crate::http::access::{AccessPolicy, Route};
use crate::http::body::Body;
use crate::http::body_reader::{BodyReader, ByteBody};
use crate::http::reply::{self, Failure, Reply};
use crate::telemetry::scrape::Scraper;
use crate::v2::error::{Code, Error};
use crate::v2::watch::{self, Form};
use crate::v2::{self, keys};
use crate::v3;
use discovery::{Finder, Refresh};
use metrics::Counts;
use self_check::OwnAddresses;
use watches::Watches;

/// How long startup waits for the first member list before it serves clients anyway.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(5);

const RELOAD_INTERVAL: Duration = Duration::from_secs(10);

/// The v3 gateway paths that a read-only proxy forwards, although they use POST.
const V3_READS: [&str; 11] = [
    "kv/range",
    "watch",
    "lease/timetolive",
    "lease/leases",
    "kv/lease/timetolive",
    "kv/lease/leases",
    "cluster/member/list",
    "maintenance/status",
    "auth/authenticate",
    "auth/user/get",
    "auth/role/get",
];

/// A running proxy.
#[derive(Debug)]
pub(crate) struct Proxy {
    is_read_only: bool,
    enable_v2: bool,
    enable_gateway: bool,
    enable_ui: bool,
    read_timeout: Option<Duration>,
    pub(crate) gatekeeper: AccessPolicy,
    body_reader: BodyReader,
    failover: Arc<Failover>,
    /// Limits the requests in flight to members, each of which needs a connection.
    in_flight: Arc<Semaphore>,
    for_peers: Reloader<Connector>,
    own: OwnAddresses,
    /// This proxy's `Via` header, by which it detects forwarding loops.
    via: HeaderValue,
    watches: Watches,
    counts: Counts,
    scraper: Scraper,
    throttle: LogThrottle<String>,
}

/// The proxy's TLS configuration is invalid.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("proxy TLS: {0}")]
pub struct ProxyError(String);

impl Proxy {
    /// Waits briefly for the member list. The returned tasks keep it and the certificates current
    /// until they are dropped. `listening` has the proxy's own client addresses. Fails if a TLS
    /// file is unreadable or invalid.
    pub(crate) async fn start(
        settings: &Settings,
        listening: Vec<SocketAddr>,
    ) -> Result<(Arc<Self>, JoinSet<()>), ProxyError> {
        let proxy = Arc::new(Self::new(settings, listening).map_err(ProxyError)?);
        let mut finder = Finder::new(settings);
        let refreshed = timeout(STARTUP_TIMEOUT, finder.refresh(&proxy)).await;
        let found = refreshed.unwrap_or(Refresh::Failed);
        let mut tasks = JoinSet::new();
        let following = Arc::clone(&proxy);
        tasks.spawn(async move { finder.follow(&following, found).await });
        let reloading = Arc::clone(&proxy);
        tasks.spawn(async move { reloading.reload_tls().await });
        Ok((proxy, tasks))
    }

    fn new(settings: &Settings, listening: Vec<SocketAddr>) -> Result<Self, String> {
        let flags = &settings.proxy;
        let connector = |trust: &Trust| {
            Reloader::load(Connector {
                trust: trust.clone(),
                tls_versions: settings.tls_versions.clone(),
                dial_timeout: flags.dial_timeout,
                write_timeout: flags.write_timeout,
            })
        };
        let id = u64::from_le_bytes(random::bytes());
        let via = HeaderValue::try_from(format!("1.1 quorate-{id:016x}")).expect("digits");
        Ok(Self {
            is_read_only: flags.is_read_only,
            enable_v2: settings.enable_v2,
            enable_gateway: settings.v3.enable_gateway,
            enable_ui: settings.enable_ui,
            read_timeout: flags.read_timeout,
            gatekeeper: AccessPolicy::new(settings.cors.clone(), settings.host_whitelist.clone()),
            body_reader: BodyReader::new(BODY_BYTES_MAX, BODIES_BYTES_MAX),
            failover: Arc::new(Failover::with_connector(
                connector(&flags.for_clients)?,
                flags.failure_wait,
                flags.read_timeout,
                Some(via.clone()),
            )),
            in_flight: Arc::new(Semaphore::new(
                settings.connections_max.min(Semaphore::MAX_PERMITS),
            )),
            for_peers: connector(&flags.for_peers)?,
            own: OwnAddresses::new(listening, settings.advertise_client_urls.clone()),
            via,
            watches: Watches::default(),
            counts: Counts::new(settings.data_dir.clone()),
            scraper: Scraper::default(),
            throttle: LogThrottle::default(),
        })
    }

    pub(crate) fn charge_events_to(&self, budget: &Arc<Budget>) {
        self.watches.buffered.charge_to(budget);
    }

    /// Handles a client request of any HTTP version.
    pub(crate) async fn respond(self: &Arc<Self>, head: &Parts, body: impl ByteBody) -> Reply {
        if let Some(refusal) = self.gatekeeper.refuse(head) {
            return reply::signed(refusal);
        }
        self.counts.received(&head.method);
        let mut reply = self.serve(head, body).await;
        self.counts.completed(&head.method, reply.status());
        // The proxy's CORS policy applies, not the member's.
        for name in [
            header::ACCESS_CONTROL_ALLOW_ORIGIN,
            header::ACCESS_CONTROL_ALLOW_METHODS,
            header::ACCESS_CONTROL_ALLOW_HEADERS,
        ] {
            reply.headers_mut().remove(name);
        }
        self.gatekeeper.allow(head, reply.headers_mut());
        reply
    }

    async fn serve(self: &Arc<Self>, head: &Parts, body: impl ByteBody) -> Reply {
        let path = head.uri.path();
        if path == "/metrics" {
            return self.metrics().await;
        }
        if v3::is_grpc(head) {
            let advice = "a proxy does not forward gRPC; connect to a member or to quorate gateway";
            return v3::grpc_refusal(Status::unimplemented(advice));
        }
        let v3_path = v3::gateway_path(path);
        let decoded = || v2::path::decode(path.as_bytes());
        let is_v2 = || decoded().is_ok_and(|path| v2::path::is_v2(&path));
        let is_ui = || decoded().is_ok_and(|path| *path == *b"/ui" || path.starts_with(b"/ui/"));
        if !self.enable_v2 && is_v2()
            || !self.enable_gateway && v3_path.is_some()
            || !self.enable_ui && is_ui()
        {
            return reply::signed(reply::not_found());
        }
        // The router has checked this already, unless a program calls `respond` directly.
        let refusal = |_| self.gatekeeper.refuse_cross_site(head, Route::Other);
        if let Some(refusal) = v3_path.and_then(refusal) {
            return reply::signed(refusal);
        }
        // Creating a discovery token is a write, even though it uses GET.
        let is_write = match v3_path {
            Some(path) => !V3_READS.contains(&path),
            None => head.method != Method::GET || is_discovery(path),
        };
        if self.is_read_only && is_write {
            return reply::signed(reply::empty(StatusCode::NOT_IMPLEMENTED));
        }
        match path {
            "/v2/config/local/proxy" => reply::signed(self.configuration(&head.method)),
            "/livez" => reply::signed(reply::full(StatusCode::OK, reply::TEXT, "ok\n")),
            _ => self.forward_or_watch(head, body).await,
        }
    }

    async fn forward_or_watch(self: &Arc<Self>, head: &Parts, body: impl ByteBody) -> Reply {
        if head
            .headers
            .get_all(header::VIA)
            .iter()
            .any(|via| *via == self.via)
        {
            let text = "httpproxy: a member's client URL leads back to this proxy";
            return reply::signed(Failure::new(StatusCode::LOOP_DETECTED, text).reply());
        }
        let body = match self.body_reader.read_for(head, body).await {
            Ok(body) => body,
            Err(error) => return reply::signed(keys::refusal(&error.into())),
        };
        let request = self.outgoing(head, body);
        let watch_request = watches::parse_shareable(head);
        // Sharing a watch needs quorate's extensions, which etcd members lack.
        let reply = match watch_request {
            Some(watch_request) if self.failover.is_quorate() => {
                self.watch(&request, watch_request).await
            }
            Some(_) | None => self.forward(&request).await,
        };
        // A browser's `EventSource` gives up after an error status, so tell it to retry instead.
        if reply.status().is_server_error()
            && watch_request.is_some_and(|watch_request| watch_request.form == Form::Events)
        {
            let error = Error::new(Code::Busy, "httpproxy: no member is reachable");
            return reply::signed(watch::put_off(&error));
        }
        reply
    }

    fn configuration(&self, method: &Method) -> Reply {
        if *method != Method::GET {
            return reply::not_allowed("GET");
        }
        let (endpoints, _) = self.failover.endpoints().order(Instant::now());
        let endpoints: Vec<&str> = endpoints.iter().map(|url| &**url).collect();
        let document = serde_json::json!({ "endpoints": endpoints });
        reply::full(StatusCode::OK, reply::TEXT, format!("{document}\n"))
    }

    async fn metrics(self: &Arc<Self>) -> Reply {
        let proxy = Arc::clone(self);
        let scrape = self.scraper.scrape(async {}, move || proxy.counts.text());
        scrape.await.map(Body::Full)
    }

    fn api_clients(&self) -> (ApiClient, ApiClient) {
        let client = |connector: &Reloader<Connector>| {
            ApiClient::from_client((*connector.current()).clone())
        };
        (client(&self.failover.connector), client(&self.for_peers))
    }

    fn set_endpoints(&self, urls: &[String], is_quorate: bool) {
        let (own, others): (Vec<_>, Vec<_>) = urls
            .iter()
            .cloned()
            .partition(|url| self.own.matches_url(url));
        if let Some(url) = own.first()
            && self.throttle.allow(url.clone())
        {
            warn!(
                url,
                "a member's client URL points to this proxy; set that member's \
                 --advertise-client-urls to its own address"
            );
        }
        self.failover.set_quorate(is_quorate);
        if self.failover.endpoints().replace(&others, random::below) {
            info!(endpoints = ?others, "proxy endpoints updated");
        }
    }

    async fn reload_tls(self: Arc<Self>) {
        loop {
            sleep(RELOAD_INTERVAL).await;
            let proxy = Arc::clone(&self);
            let refreshing = spawn_blocking(move || {
                proxy.failover.connector.refresh();
                proxy.for_peers.refresh();
            });
            // The panic hook has already reported any panic.
            let _ = refreshing.await;
        }
    }
}
