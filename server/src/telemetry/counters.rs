//! Counters for key requests, open watches and health checks. The store counts writes.
//!
//! Label sets are resolved once at startup to keep lookups off the request path.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use http::StatusCode;
use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use prometheus_client::registry::Registry;

use crate::telemetry::timing::{Kind, Times};

/// Counters since the start of the process.
#[derive(Debug)]
pub struct Counters {
    /// Non-recursive and recursive reads.
    reads: [Reads; 2],
    watchers: Arc<AtomicU64>,
    /// Indexed by `Kind`.
    requests: [Requests; Kind::ALL.len()],
    failed: Family<FailureLabel, Counter>,
    healthy: Counter,
    unhealthy: Counter,
    /// The durations of the three `Phases`, with `--metrics extensive`.
    phases: Option<[Histogram; 3]>,
}

/// Counts of successful and failed reads.
#[derive(Debug)]
struct Reads {
    succeeded: Counter,
    failed: Counter,
}

/// Requests of one kind.
#[derive(Debug)]
struct Requests {
    received: Counter,
    seconds: Histogram,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct ActionLabel {
    action: &'static str,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct KindLabel {
    method: &'static str,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct FailureLabel {
    code: u16,
    method: &'static str,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct PhaseLabel {
    phase: &'static str,
}

/// Counts a watch as open until it is dropped.
#[derive(Debug)]
pub struct Open(Arc<AtomicU64>);

impl Counters {
    /// Registers the counters. `extensive` adds phase histograms, at a small cost per request.
    pub fn registered(registry: &mut Registry, extensive: bool) -> Self {
        let failed = Family::default();
        registry.register(
            "etcd_http_failed",
            "Failed key requests, excluding watches, by method and status",
            failed.clone(),
        );
        let healthy = Counter::default();
        registry.register(
            "etcd_server_health_success",
            "Successful /health checks",
            healthy.clone(),
        );
        let unhealthy = Counter::default();
        registry.register(
            "etcd_server_health_failures",
            "Failed /health checks",
            unhealthy.clone(),
        );
        Self {
            reads: reads(registry),
            watchers: Arc::default(),
            requests: requests(registry),
            failed,
            healthy,
            unhealthy,
            phases: extensive.then(|| phases(registry)),
        }
    }

    /// Counts a successful or failed read.
    pub fn read(&self, recursive: bool, succeeded: bool) {
        let reads = &self.reads[usize::from(recursive)];
        if succeeded {
            reads.succeeded.inc();
        } else {
            reads.failed.inc();
        }
    }

    /// Records a completed request other than a watch.
    pub fn request(&self, status: StatusCode, times: &Times) {
        let Some((kind, parts)) = &times.parts else {
            return;
        };
        let requests = &self.requests[*kind as usize];
        requests.received.inc();
        if status.is_client_error() || status.is_server_error() {
            let (code, method) = (status.as_u16(), kind.label());
            let label = FailureLabel { code, method };
            self.failed.get_or_create(&label).inc();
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
    pub fn health(&self, is_healthy: bool) {
        if is_healthy {
            self.healthy.inc();
        } else {
            self.unhealthy.inc();
        }
    }

    /// Counts a watch as open until the returned guard is dropped.
    #[must_use]
    pub fn watcher(&self) -> Open {
        self.watchers.fetch_add(1, Ordering::Relaxed);
        Open(Arc::clone(&self.watchers))
    }

    /// The numbers of successful and failed reads.
    #[must_use]
    pub fn reads(&self) -> (u64, u64) {
        let [single, recursive] = &self.reads;
        (
            single.succeeded.get() + recursive.succeeded.get(),
            single.failed.get() + recursive.failed.get(),
        )
    }

    /// The number of open watches.
    #[must_use]
    pub fn watchers(&self) -> u64 {
        self.watchers.load(Ordering::Relaxed)
    }
}

impl Drop for Open {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

fn reads(registry: &mut Registry) -> [Reads; 2] {
    let succeeded = Family::<ActionLabel, Counter>::default();
    let failed = Family::<ActionLabel, Counter>::default();
    registry.register(
        "etcd_debugging_store_reads",
        "Successful store reads, by action",
        succeeded.clone(),
    );
    registry.register(
        "etcd_debugging_store_reads_failed",
        "Failed store reads, by action",
        failed.clone(),
    );
    ["get", "getRecursive"].map(|action| {
        let label = ActionLabel { action };
        Reads {
            succeeded: succeeded.get_or_create_owned(&label),
            failed: failed.get_or_create_owned(&label),
        }
    })
}

fn requests(registry: &mut Registry) -> [Requests; Kind::ALL.len()] {
    let received = Family::<KindLabel, Counter>::default();
    registry.register(
        "etcd_http_received",
        "Valid key requests received, excluding watches, by method",
        received.clone(),
    );
    let seconds = Family::<KindLabel, Histogram, _>::new_with_constructor(duration_histogram);
    let requests = Kind::ALL.map(|kind| {
        let method = kind.label();
        let label = KindLabel { method };
        Requests {
            received: received.get_or_create_owned(&label),
            seconds: seconds.get_or_create_owned(&label),
        }
    });
    registry.register(
        "etcd_http_successful_duration_seconds",
        "Duration of successful key requests, by method",
        seconds,
    );
    requests
}

fn phases(registry: &mut Registry) -> [Histogram; 3] {
    let seconds = Family::<PhaseLabel, Histogram, _>::new_with_constructor(duration_histogram);
    let phases = ["body", "member", "answer"]
        .map(|phase| seconds.get_or_create_owned(&PhaseLabel { phase }));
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
    Histogram::new(exponential_buckets(0.0005, 2.0, 13))
}
