//! Metrics of the v3 API under etcd's names. Gateway calls count as gRPC calls.

use std::sync::OnceLock;
use std::time::Duration;

use http::HeaderValue;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::registry::Registry;
use quorate_storage::metrics;
use quorate_storage::metrics::histogram;
use tonic::Code;

use super::error::code_name;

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
        contenders: Gauge => "quorate_lock_contenders",
            "Lock and Campaign calls that wait, or that were canceled and are deleting their keys";
        /// In the order of the method table.
        methods: Vec<MethodMetrics>;
    }
}

/// The series of one method, resolved once to keep label lookups off the request path. Histograms
/// are created by the first call, so that unused methods do not fill `/metrics` with buckets.
#[derive(Debug, Default)]
pub(super) struct MethodMetrics {
    labels: Labels,
    is_unary: bool,
    /// etcd's label `type` in `request_durations`, for the methods that it times there.
    request_type: Option<&'static str>,
    /// The series of `client_requests`, in the order of [`API_VERSIONS`].
    by_version: [OnceLock<Counter>; API_VERSIONS.len()],
    started: Counter,
    succeeded: Counter,
    received: Counter,
    sent: Counter,
    duration: OnceLock<Histogram>,
    /// The series of request and range durations for successful reads, and for writes.
    success_durations: [OnceLock<(Histogram, Option<Histogram>)>; 2],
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
            MethodMetrics {
                is_unary: kind == "unary",
                request_type: match method {
                    "Range" | "RangeStream" => Some("Range"),
                    "Compact" => Some("Compaction"),
                    "Put" | "DeleteRange" | "Txn" | "LeaseGrant" | "LeaseRevoke" => Some(method),
                    _ => None,
                },
                started: all.started.get_or_create_owned(&labels),
                succeeded: (all.handled).get_or_create_owned(&with_code(&labels, Code::Ok)),
                received: all.received.get_or_create_owned(&labels),
                sent: all.sent.get_or_create_owned(&labels),
                labels,
                ..MethodMetrics::default()
            }
        });
        all.methods = methods.collect();
        all
    }

    pub(super) fn on_start(&self, method: usize, api_version: Option<&HeaderValue>) {
        let method = &self.methods[method];
        method.started.inc();
        let version =
            api_version.and_then(|sent| API_VERSIONS.iter().position(|&known| sent == known));
        let version = version.unwrap_or(0);
        let labels = [
            ("client_api_version", API_VERSIONS[version]),
            ("type", if method.is_unary { "unary" } else { "stream" }),
        ];
        let create = || self.client_requests.get_or_create_owned(&labels);
        method.by_version[version].get_or_init(create).inc();
    }

    pub(super) fn on_received(&self, method: usize, bytes: usize) {
        self.methods[method].received.inc();
        self.received_bytes.inc_by(bytes as u64);
    }

    /// Counts `bytes` of a message, and the message itself unless it `continues`.
    pub(super) fn on_sent(&self, method: usize, bytes: usize, continues: bool) {
        self.methods[method].sent.inc_by(u64::from(!continues));
        self.sent_bytes.inc_by(bytes as u64);
    }

    /// Counts a call that has ended. `is_write` is known if it was submitted to the member.
    pub(super) fn on_end(&self, method: usize, code: Code, took: Duration, is_write: Option<bool>) {
        let (method, seconds) = (&self.methods[method], took.as_secs_f64());
        if code == Code::Ok {
            method.succeeded.inc();
        } else {
            let labels = with_code(&method.labels, code);
            self.handled.get_or_create(&labels).inc();
        }
        let create = || self.durations.get_or_create_owned(&method.labels);
        method.duration.get_or_init(create).observe(seconds);
        if took > SLOW_READ && method.is_unary && method.request_type == Some("Range") {
            self.slow_reads.inc();
        }
        let (Some(kind), Some(is_write)) = (method.request_type, is_write) else {
            return;
        };
        let create = || {
            let is_read_txn = kind == "Txn" && !is_write;
            let kind = if is_read_txn { "ReadonlyTxn" } else { kind };
            let success = ("success", (code == Code::Ok).to_string());
            let labels = [success.clone(), ("type", kind.to_owned())];
            let range = || self.range_durations.get_or_create_owned(&[success]);
            let request = self.request_durations.get_or_create_owned(&labels);
            (request, (kind == "Range").then(range))
        };
        let successes = &method.success_durations[usize::from(is_write)];
        let (request, range) = if code == Code::Ok {
            successes.get_or_init(create)
        } else {
            &create()
        };
        request.observe(seconds);
        range.iter().for_each(|it| it.observe(seconds));
    }
}
