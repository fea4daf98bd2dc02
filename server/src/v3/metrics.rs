//! Metrics of the v3 API under etcd's names. Gateway calls count as gRPC calls.

use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use http::HeaderMap;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::registry::Registry;
use quorate_core::store::v3::{Op, Request};
use quorate_storage::metrics;
use quorate_storage::metrics::histogram;
use tonic::Code;

use super::error::code_name;
use crate::http::grpc_metadata;

type Labels = Vec<(&'static str, String)>;

/// The values of the label `client_api_version`. Clients choose it, so others count as `unknown`.
const API_VERSIONS: [&str; 9] = [
    "unknown", "3.0", "3.1", "3.2", "3.3", "3.4", "3.5", "3.6", "3.7",
];

/// These services have a series for every status code from the start, because `rate` misses the
/// failures that create a series. Other methods start with only `OK` and `Unavailable`.
const USUAL_SERVICES: [&str; 3] = [
    "etcdserverpb.KV",
    "etcdserverpb.Watch",
    "etcdserverpb.Lease",
];

/// The methods of other services for which the same holds.
const USUAL_METHODS: [&str; 3] = ["Authenticate", "MemberList", "Status"];

/// A range that takes longer counts as slow. etcd repeats its read index request after this time.
const SLOW_READ: Duration = Duration::from_millis(500);

metrics! {
    /// The metrics of all services.
    pub(super) struct Metrics {
        started: Family<Labels, Counter> => "grpc_server_started", "v3 calls started";
        handled: Family<Labels, Counter>
            => "grpc_server_handled", "v3 calls completed, by status code";
        received: Family<Labels, Counter> => "grpc_server_msg_received", "v3 request messages";
        sent: Family<Labels, Counter> => "grpc_server_msg_sent", "v3 response messages";
        received_bytes: Counter => "etcd_network_client_grpc_received_bytes", "Size of v3 requests";
        sent_bytes: Counter => "etcd_network_client_grpc_sent_bytes", "Size of v3 responses";
        durations: Family<Labels, Histogram> =
            Family::new_with_constructor(|| histogram(0.000_125, 17))
            => "grpc_server_handling_seconds", "Duration of v3 calls";
        request_durations: Family<[(&'static str, String); 2], Histogram> =
            Family::new_with_constructor(|| histogram(0.001, 14))
            => "etcd_server_request_duration_seconds",
            "Duration of v3 KV requests, lease grants and revocations";
        range_durations: Family<[(&'static str, String); 1], Histogram> =
            Family::new_with_constructor(|| histogram(0.0001, 20))
            => "etcd_server_range_duration_seconds",
            "Duration of v3 ranges, including the wait for the leader";
        client_requests: Family<[(&'static str, &'static str); 2], Counter>
            => "etcd_server_client_requests", "v3 calls, by type and the client's API version";
        slow_reads: Counter => "etcd_server_slow_read_indexes",
            "v3 ranges that took longer than 500 ms, including the wait for the leader";
        ranges: Counter
            => "etcd_mvcc_range", "v3 ranges served"
            => "etcd_debugging_mvcc_range", "The same as etcd_mvcc_range_total";
        puts: Counter => "etcd_mvcc_put", "v3 puts served";
        deletes: Counter => "etcd_mvcc_delete", "v3 deletes served";
        txns: Counter => "etcd_mvcc_txn", "v3 transactions served";
        events: Counter => "etcd_debugging_mvcc_events", "v3 events sent";
        watch_streams: Gauge => "etcd_debugging_mvcc_watch_stream_total", "Open v3 watch streams";
        watches: Gauge => "etcd_debugging_mvcc_watcher_total", "Open v3 watches";
        /// The series of request and range durations for successful requests, by [`RequestKind`].
        success_durations: [OnceLock<(Histogram, Option<Histogram>)>; 8];
        /// In the order of the method table.
        methods: Vec<Arc<MethodMetrics>>;
    }
}

/// The series of one method, resolved once to keep label lookups off the request path.
#[derive(Debug)]
pub(super) struct MethodMetrics {
    labels: Labels,
    is_unary: bool,
    /// The series of `client_requests`, in the order of [`API_VERSIONS`].
    by_version: [OnceLock<Counter>; API_VERSIONS.len()],
    /// Only for Range.
    slow_reads: Option<Counter>,
    started: Counter,
    succeeded: Counter,
    handled: Family<Labels, Counter>,
    received: Counter,
    sent: Counter,
    received_bytes: Counter,
    sent_bytes: Counter,
    durations: Family<Labels, Histogram>,
    /// Created by the first call, so that unused methods do not fill `/metrics` with buckets.
    duration: OnceLock<Histogram>,
}

/// A call in progress, which is counted as handled when this is dropped.
#[derive(Debug)]
pub(super) struct CallMetrics {
    pub(super) method: Arc<MethodMetrics>,
    pub(super) started: Instant,
    pub(super) code: Code,
}

/// A request to the store, whose duration is recorded when this is dropped.
#[derive(Debug)]
pub(super) struct RequestTimer<'a> {
    metrics: &'a Metrics,
    /// `None` for a request that etcd does not time.
    kind: Option<RequestKind>,
    started: Instant,
    pub(super) succeeded: bool,
}

/// The values of etcd's label `type`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum RequestKind {
    Range,
    Put,
    DeleteRange,
    Txn,
    ReadonlyTxn,
    Compaction,
    LeaseGrant,
    LeaseRevoke,
}

fn with_code(labels: &Labels, code: Code) -> Labels {
    [&[("grpc_code", code_name(code))], &labels[..]].concat()
}

impl Metrics {
    /// `methods` yields the service, name and streaming type of each method.
    pub(super) fn new(
        registry: &mut Registry,
        methods: impl Iterator<Item = [&'static str; 3]>,
    ) -> Self {
        let mut all = Self::registered(registry);
        let methods = methods.map(|[service, method, kind]| {
            let labels = vec![
                ("grpc_method", method.to_owned()),
                ("grpc_service", service.to_owned()),
                ("grpc_type", kind.to_owned()),
            ];
            let is_usual = USUAL_SERVICES.contains(&service) || USUAL_METHODS.contains(&method);
            let codes = (Code::Cancelled as i32..=Code::Unauthenticated as i32).map(Code::from);
            for code in codes.filter(|&code| is_usual || code == Code::Unavailable) {
                all.handled.get_or_create_owned(&with_code(&labels, code));
            }
            Arc::new(MethodMetrics {
                is_unary: kind == "unary",
                by_version: Default::default(),
                slow_reads: (method == "Range").then(|| all.slow_reads.clone()),
                started: all.started.get_or_create_owned(&labels),
                succeeded: all
                    .handled
                    .get_or_create_owned(&with_code(&labels, Code::Ok)),
                handled: all.handled.clone(),
                received: all.received.get_or_create_owned(&labels),
                sent: all.sent.get_or_create_owned(&labels),
                received_bytes: all.received_bytes.clone(),
                sent_bytes: all.sent_bytes.clone(),
                durations: all.durations.clone(),
                duration: OnceLock::new(),
                labels,
            })
        });
        all.methods = methods.collect();
        all
    }

    /// Starts to time a request, which counts as failed until it is marked otherwise.
    #[expect(clippy::wildcard_enum_match_arm, reason = "others are not timed")]
    pub(super) fn time(&self, request: &Request) -> RequestTimer<'_> {
        let kind = match request {
            Request::Kv(op) => Some(match op {
                Op::Range(_) => RequestKind::Range,
                Op::Put(_) => RequestKind::Put,
                Op::Delete(_) => RequestKind::DeleteRange,
                Op::Txn(_) if request.is_write() => RequestKind::Txn,
                Op::Txn(_) => RequestKind::ReadonlyTxn,
            }),
            Request::Compact(_) => Some(RequestKind::Compaction),
            Request::Grant { .. } => Some(RequestKind::LeaseGrant),
            Request::Revoke(_) => Some(RequestKind::LeaseRevoke),
            _ => None,
        };
        RequestTimer {
            metrics: self,
            kind,
            started: Instant::now(),
            succeeded: false,
        }
    }

    /// Counts the start of a call to the method at this position of the table.
    pub(super) fn begin(&self, method: usize, headers: &HeaderMap) -> CallMetrics {
        let method = Arc::clone(&self.methods[method]);
        method.started.inc();
        let sent = headers.get(&grpc_metadata::API_VERSION);
        let version = sent.and_then(|sent| API_VERSIONS.iter().position(|&known| sent == known));
        let version = version.unwrap_or(0);
        let labels = [
            ("client_api_version", API_VERSIONS[version]),
            ("type", if method.is_unary { "unary" } else { "stream" }),
        ];
        let create = || self.client_requests.get_or_create_owned(&labels);
        method.by_version[version].get_or_init(create).inc();
        CallMetrics {
            method,
            started: Instant::now(),
            code: Code::Cancelled,
        }
    }
}

impl MethodMetrics {
    pub(super) fn received(&self, bytes: usize) {
        self.received.inc();
        self.received_bytes.inc_by(bytes as u64);
    }

    pub(super) fn sent(&self, bytes: usize) {
        self.sent.inc();
        self.sent_bytes.inc_by(bytes as u64);
    }
}

impl Drop for CallMetrics {
    fn drop(&mut self) {
        let method = &self.method;
        if self.code == Code::Ok {
            method.succeeded.inc();
        } else {
            method
                .handled
                .get_or_create(&with_code(&method.labels, self.code))
                .inc();
        }
        let elapsed = self.started.elapsed();
        if elapsed > SLOW_READ
            && let Some(slow_reads) = &method.slow_reads
        {
            slow_reads.inc();
        }
        let create = || method.durations.get_or_create_owned(&method.labels);
        method
            .duration
            .get_or_init(create)
            .observe(elapsed.as_secs_f64());
    }
}

impl Drop for RequestTimer<'_> {
    fn drop(&mut self) {
        let Some(kind) = self.kind else { return };
        let (metrics, seconds) = (self.metrics, self.started.elapsed().as_secs_f64());
        let create = || {
            let success = ("success", self.succeeded.to_string());
            let labels = [success.clone(), ("type", format!("{kind:?}"))];
            let range = || metrics.range_durations.get_or_create_owned(&[success]);
            (
                metrics.request_durations.get_or_create_owned(&labels),
                (kind == RequestKind::Range).then(range),
            )
        };
        let (request, range) = if self.succeeded {
            metrics.success_durations[kind as usize].get_or_init(create)
        } else {
            &create()
        };
        request.observe(seconds);
        if let Some(range) = range {
            range.observe(seconds);
        }
    }
}
