//! Counters for key requests, open watches and health checks. The store counts writes.
//!
//! Label sets are resolved once at startup to keep lookups off the request path.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use http::StatusCode;
use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::registry::Registry;
use quorate_storage::metrics;
use quorate_storage::metrics::histogram;

use crate::telemetry::timing::{Kind, Times};

/// Counters since the start of the process.
#[derive(Debug)]
pub(crate) struct Counters {
    reads: [Reads; 2],
    watchers: Arc<AtomicU64>,
    /// Indexed by `Kind`.
    requests: [Requests; Kind::ALL.len()],
    metrics: Metrics,
    phases: Option<[Histogram; 3]>,
}

metrics! {
    struct Metrics {
        failed: Family<FailureLabel, Counter>
            => "etcd_http_failed", "Failed key requests, excluding watches, by method and status";
        received: Family<Label, Counter>
            => "etcd_http_received", "Valid key requests received, excluding watches, by method";
        seconds: Family<Label, Histogram> = Family::new_with_constructor(duration_histogram)
            => "etcd_http_successful_duration_seconds",
            "Duration of successful key requests, by method";
        reads: Family<Label, Counter>
            => "etcd_debugging_store_reads", "Successful store reads, by action";
        failed_reads: Family<Label, Counter>
            => "etcd_debugging_store_reads_failed", "Failed store reads, by action";
        healthy: Counter => "etcd_server_health_success", "Successful /health checks";
        unhealthy: Counter => "etcd_server_health_failures", "Failed /health checks";
    }
}

#[derive(Debug)]
struct Reads {
    succeeded: Counter,
    failed: Counter,
}

#[derive(Debug)]
struct Requests {
    received: Counter,
    seconds: Histogram,
}

type Label = [(&'static str, &'static str); 1];

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct FailureLabel {
    code: u16,
    method: &'static str,
}

/// Counts a watch as open until it is dropped.
#[derive(Debug)]
pub(crate) struct Open(Arc<AtomicU64>);

impl Counters {
    /// Registers the counters. `extensive` adds phase histograms, at a small cost per request.
    pub(crate) fn registered(registry: &mut Registry, extensive: bool) -> Self {
        let metrics = Metrics::registered(registry);
        let reads = |action| Reads {
            succeeded: metrics.reads.get_or_create_owned(&[("action", action)]),
            failed: (metrics.failed_reads).get_or_create_owned(&[("action", action)]),
        };
        let requests = |method| Requests {
            received: metrics.received.get_or_create_owned(&[("method", method)]),
            seconds: metrics.seconds.get_or_create_owned(&[("method", method)]),
        };
        Self {
            reads: ["get", "getRecursive"].map(reads),
            watchers: Arc::default(),
            requests: Kind::ALL.map(|kind| requests(kind.label())),
            metrics,
            phases: extensive.then(|| phases(registry)),
        }
    }

    /// Counts a successful or failed read.
    pub(crate) fn read(&self, recursive: bool, succeeded: bool) {
        let reads = &self.reads[usize::from(recursive)];
        if succeeded {
            reads.succeeded.inc();
        } else {
            reads.failed.inc();
        }
    }

    /// Records a completed request other than a watch.
    pub(crate) fn request(&self, status: StatusCode, times: &Times) {
        let Some((kind, parts)) = &times.parts else {
            return;
        };
        let requests = &self.requests[*kind as usize];
        requests.received.inc();
        if status.is_client_error() || status.is_server_error() {
            let (code, method) = (status.as_u16(), kind.label());
            let label = FailureLabel { code, method };
            self.metrics.failed.get_or_create(&label).inc();
        } else {
            requests.seconds.observe(times.whole.as_secs_f64());
        }
        if let Some(phases) = &self.phases {
            for (phase, took) in phases.iter().zip([parts.body, parts.member, parts.answer]) {
                phase.observe(took.as_secs_f64());
            }
        }
    }

    /// Counts a health check.
    pub(crate) fn health(&self, is_healthy: bool) {
        if is_healthy {
            self.metrics.healthy.inc();
        } else {
            self.metrics.unhealthy.inc();
        }
    }

    /// Counts a watch as open until the returned guard is dropped.
    #[must_use]
    pub(crate) fn watcher(&self) -> Open {
        self.watchers.fetch_add(1, Ordering::Relaxed);
        Open(Arc::clone(&self.watchers))
    }

    /// The numbers of successful and failed reads.
    #[must_use]
    pub(crate) fn reads(&self) -> (u64, u64) {
        let [single, recursive] = &self.reads;
        (
            single.succeeded.get() + recursive.succeeded.get(),
            single.failed.get() + recursive.failed.get(),
        )
    }

    /// The number of open watches.
    #[must_use]
    pub(crate) fn watchers(&self) -> u64 {
        self.watchers.load(Ordering::Relaxed)
    }
}

impl Drop for Open {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

fn phases(registry: &mut Registry) -> [Histogram; 3] {
    let seconds = Family::<Label, Histogram, _>::new_with_constructor(duration_histogram);
    let phases =
        ["body", "member", "answer"].map(|phase| seconds.get_or_create_owned(&[("phase", phase)]));
    registry.register(
        "quorate_http_phase_seconds",
        "Duration of key requests by phase: reading the body, waiting for the member, encoding \
         the response",
        seconds,
    );
    phases
}

/// A histogram with etcd's buckets for request durations.
fn duration_histogram() -> Histogram {
    histogram(0.0005, 13)
}
