//! Sends spans to the collector. Any client can ask for sampling, so the queue is bounded, one
//! export is in flight, and the excess is dropped. No request waits for any of this.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use opentelemetry_proto::tonic::collector::trace::v1::ExportTraceServiceResponse;
use opentelemetry_proto::tonic::common::v1::InstrumentationScope;
use opentelemetry_proto::tonic::resource::v1::Resource;
use opentelemetry_proto::tonic::trace::v1::{ResourceSpans, ScopeSpans};
use prometheus_client::metrics::counter::Counter;
use prost::Message;
use quorate_client::{GrpcClient, Trust};
use quorate_util::LogThrottle;
use quorate_util::task::spawn;
use tokio::sync::{SetOnce, mpsc};
use tokio::time::{Instant, sleep, timeout};
use tonic::Status;
use tracing::warn;

use super::retry;
use super::span::{self, Ended, text};
use crate::config::TraceOptions;

const METHOD: &str = "/opentelemetry.proto.collector.trace.v1.TraceService/Export";

const QUEUED_SPANS_MAX: usize = 2048;
const BATCH_SPANS_MAX: usize = 256;

/// The most memory of a span in flight, as OTLP's message and encoded.
const SENT_BYTES_MAX: usize = 5 << 10;

const _: () =
    assert!(QUEUED_SPANS_MAX * span::BYTES_MAX + BATCH_SPANS_MAX * SENT_BYTES_MAX <= 4 << 20);

/// How often the task checks for a full batch. The queue lasts that long at 90,000
/// requests a second.
const BATCH_PAUSE: Duration = Duration::from_millis(20);

/// The next two are OpenTelemetry's defaults.
const BATCH_DELAY: Duration = Duration::from_secs(5);
const EXPORT_TIMEOUT: Duration = Duration::from_secs(10);

/// How long a batch is sent again.
const RETRY_PERIOD: Duration = Duration::from_secs(60);

/// Keeps a collector that refuses everything from getting every batch.
const FAILURE_PAUSE: Duration = Duration::from_secs(1);

const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub(super) struct Exporter {
    queue: mpsc::Sender<Ended>,
    /// Ends the task once the queue is empty.
    stop: Arc<SetOnce<()>>,
    pub(super) dropped: Counter,
}

struct Task {
    client: GrpcClient,
    options: TraceOptions,
    resource: Resource,
    dropped: Counter,
    stop: Arc<SetOnce<()>>,
    warnings: LogThrottle,
}

/// `ExportTraceServiceRequest` with its spans encoded, which makes it cheap to keep for a retry.
#[derive(Clone, Message)]
struct Request {
    #[prost(bytes = "bytes", tag = "1")]
    resource_spans: Bytes,
}

impl Exporter {
    /// Connects only once there is a span.
    pub(super) fn start(options: &TraceOptions) -> Result<Self, String> {
        let (queue, queued) = mpsc::channel(QUEUED_SPANS_MAX);
        let exporter = Self {
            queue,
            stop: Arc::default(),
            dropped: Counter::default(),
        };
        let task = Task {
            client: client(options)?,
            options: options.clone(),
            resource: resource(options),
            stop: Arc::clone(&exporter.stop),
            warnings: LogThrottle::default(),
            dropped: exporter.dropped.clone(),
        };
        spawn(task.run(queued));
        Ok(exporter)
    }

    pub(super) fn push(&self, span: Ended) {
        if self.queue.try_send(span).is_err() {
            self.dropped.inc();
        }
    }

    pub(super) async fn flush(&self) {
        let _ = self.stop.set(());
        let _ = timeout(FLUSH_TIMEOUT, self.queue.closed()).await;
    }
}

fn client(options: &TraceOptions) -> Result<GrpcClient, String> {
    let (mut url, trust) = (options.collector_url.clone(), &options.variables.trust);
    if *trust != Trust::default() {
        // The scheme becomes `https` or `unixs`.
        url = url.replacen(':', "s:", 1);
    }
    let mut client = GrpcClient::new(&url, trust)?;
    client.set_headers(options.variables.headers.clone());
    Ok(client)
}

/// As in etcd, the flags override the variable.
fn resource(options: &TraceOptions) -> Resource {
    let mut attributes = options.variables.attributes.clone();
    attributes.insert("service.name".to_owned(), options.service_name.clone());
    if let Some(id) = &options.instance_id {
        attributes.insert("service.instance.id".to_owned(), id.clone());
    }
    Resource {
        attributes: attributes.iter().map(|(key, it)| text(key, it)).collect(),
        ..Resource::default()
    }
}

impl Task {
    async fn run(self, mut queued: mpsc::Receiver<Ended>) {
        while let Some(batch) = self.next_batch(&mut queued).await {
            let count = batch.len() as u64;
            if !self.deliver(self.encode(batch)).await {
                self.dropped.inc_by(count);
                sleep(FAILURE_PAUSE).await;
            }
        }
    }

    /// Waits until a batch is full or due. `None` once the task is to end.
    async fn next_batch(&self, queued: &mut mpsc::Receiver<Ended>) -> Option<Vec<Ended>> {
        let first = tokio::select! {
            biased;
            first = queued.recv() => first?,
            () = self.stop.wait() => return None,
        };
        let variables = &self.options.variables;
        let others = variables
            .batch_spans
            .unwrap_or(usize::MAX)
            .clamp(1, BATCH_SPANS_MAX)
            - 1;
        let due = Instant::now() + variables.delay.unwrap_or(BATCH_DELAY);
        while queued.len() < others && Instant::now() < due && !self.stop.initialized() {
            sleep(BATCH_PAUSE).await;
        }
        let rest = std::iter::from_fn(|| queued.try_recv().ok()).take(others);
        Some([first].into_iter().chain(rest).collect())
    }

    /// Returns whether the collector has taken the request.
    async fn deliver(&self, request: Request) -> bool {
        let (began, mut failures) = (Instant::now(), 0);
        while let Err(status) = self.export(request.clone()).await {
            self.log(&status);
            let Some(pause) = retry::pause(&status, failures) else {
                return false;
            };
            // A shutdown ends the pause for a last attempt.
            let is_stopping = self.stop.initialized();
            let _ = timeout(pause.min(RETRY_PERIOD), self.stop.wait()).await;
            if is_stopping || began.elapsed() >= RETRY_PERIOD {
                return false;
            }
            failures += 1;
        }
        true
    }

    fn log(&self, status: &Status) {
        if !self.warnings.allow(()) {
            return;
        }
        // A collector may quote the credentials that it refuses, with or without their scheme.
        let mut message = format!("{:.8192}", status.message());
        for value in self.options.variables.headers.values() {
            for word in String::from_utf8_lossy(value.as_bytes()).split_whitespace() {
                message = message.replace(word, "*");
            }
        }
        let error = format!("{:?}: {message:.256}", status.code());
        warn!(
            error,
            "cannot export spans; check --distributed-tracing-address"
        );
    }

    fn encode(&self, batch: Vec<Ended>) -> Request {
        let spans = ScopeSpans {
            scope: Some(InstrumentationScope {
                name: "quorate".to_owned(),
                version: env!("CARGO_PKG_VERSION").to_owned(),
                ..InstrumentationScope::default()
            }),
            spans: batch.into_iter().map(Ended::into_message).collect(),
            ..ScopeSpans::default()
        };
        let resource_spans = ResourceSpans {
            resource: Some(self.resource.clone()),
            scope_spans: vec![spans],
            ..ResourceSpans::default()
        };
        Request {
            resource_spans: resource_spans.encode_to_vec().into(),
        }
    }

    async fn export(&self, request: Request) -> Result<(), Status> {
        let limit = self.options.variables.timeout.unwrap_or(EXPORT_TIMEOUT);
        let sent = timeout(limit, self.client.unary(METHOD, request)).await;
        let response: ExportTraceServiceResponse =
            sent.map_err(|_| Status::deadline_exceeded("the collector does not respond"))??;
        let rejected = response.partial_success.map_or(0, |it| it.rejected_spans);
        self.dropped.inc_by(rejected.try_into().unwrap_or(0));
        Ok(())
    }
}
