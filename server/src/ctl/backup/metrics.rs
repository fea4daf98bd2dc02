//! The metrics of `backup run`, and the listener that serves them.

use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use bytes::Bytes;
use http::header::CONTENT_TYPE;
use http::{HeaderValue, Response, StatusCode};
use http_body_util::Full;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::{Metric, Registry};
use quorate::backup::archive::{Mark, now_ms};
use tokio::net::TcpListener;
use tokio::sync::Semaphore;
use tokio::time::{sleep, timeout};

const CONNECTIONS_MAX: usize = 64;
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(10);

type Seconds = Gauge<f64, AtomicU64>;

pub(super) struct Metrics {
    registry: Registry,
    started: f64,
    lag: Seconds,
    last_success: Seconds,
    last_full: Seconds,
    revision: Gauge,
    pub(super) written_bytes: Counter,
    pub(super) failures: Counter,
    pub(super) full_failures: Counter,
    last_gap: Seconds,
}

impl Metrics {
    pub(super) fn new() -> Self {
        fn add<M: Metric + Clone + Default>(registry: &mut Registry, name: &str, help: &str) -> M {
            let metric = M::default();
            registry.register(format!("quorate_backup_{name}"), help, metric.clone());
            metric
        }
        let mut registry = Registry::default();
        let it = &mut registry;
        Self {
            started: seconds(now_ms()),
            lag: add(
                it,
                "lag_seconds",
                "Time since the last success, or else the start",
            ),
            last_success: add(
                it,
                "last_success_timestamp_seconds",
                "Every write that was acknowledged before this time is stored",
            ),
            last_full: add(
                it,
                "last_full_timestamp_seconds",
                "Time of the newest full backup",
            ),
            revision: add(it, "revision", "The last v3 revision that is stored"),
            written_bytes: add(it, "written_bytes", "Size of the objects written"),
            failures: add(it, "failures", "Failed attempts to store changes"),
            full_failures: add(
                it,
                "full_failures",
                "Failed periodic full backups and deletions",
            ),
            last_gap: add(
                it,
                "last_gap_timestamp_seconds",
                "When this process last left a gap",
            ),
            registry,
        }
    }

    /// Records that the state `mark` is stored, which was still current at `time_ms`.
    pub(super) fn stored(&self, mark: &Mark, time_ms: u64) {
        self.revision.set(mark.revision);
        self.last_success.set(seconds(time_ms));
    }

    pub(super) fn set_last_full(&self, mark: &Mark) {
        self.last_full.set(seconds(mark.time_ms));
    }

    pub(super) fn record_gap(&self) {
        self.last_gap.set(seconds(now_ms()));
    }

    fn respond(&self, path: &str) -> Response<Full<Bytes>> {
        let mut response = Response::default();
        if path != "/metrics" {
            *response.status_mut() = StatusCode::NOT_FOUND;
            return response;
        }
        let since = Some(self.last_success.get()).filter(|&time| time > 0.0);
        let lag = seconds(now_ms()) - since.unwrap_or(self.started);
        self.lag.set(lag.max(0.0));
        let kind = HeaderValue::from_static(quorate_runtime::CONTENT_TYPE);
        response.headers_mut().insert(CONTENT_TYPE, kind);
        *response.body_mut() = quorate_runtime::encode_metrics(&self.registry).into();
        response
    }

    /// Serves one request on each connection.
    pub(super) async fn serve(self: Arc<Self>, listener: TcpListener) {
        let slots = Arc::new(Semaphore::new(CONNECTIONS_MAX));
        while let Ok(slot) = Arc::clone(&slots).acquire_owned().await {
            let Ok((stream, _)) = listener.accept().await else {
                sleep(Duration::from_millis(100)).await;
                continue;
            };
            let metrics = Arc::clone(&self);
            let service = service_fn(move |request: http::Request<_>| {
                std::future::ready(Ok::<_, Infallible>(metrics.respond(request.uri().path())))
            });
            let connection = http1::Builder::new()
                .keep_alive(false)
                .serve_connection(TokioIo::new(stream), service);
            tokio::spawn(async move {
                let _ = timeout(CONNECTION_TIMEOUT, connection).await;
                drop(slot);
            });
        }
    }
}

fn seconds(time_ms: u64) -> f64 {
    Duration::from_millis(time_ms).as_secs_f64()
}
