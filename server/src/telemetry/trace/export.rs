//! Sends spans to the collector. Any client can ask for sampling, so the queue is bounded, one
//! export is in flight, and the excess is dropped. No request waits for any of this.

use std::sync::Arc;
use std::time::Duration;

use opentelemetry_proto::tonic::collector::trace::v1::{
    ExportTraceServiceRequest, ExportTraceServiceResponse,
};
use opentelemetry_proto::tonic::common::v1::InstrumentationScope;
use opentelemetry_proto::tonic::resource::v1::Resource;
use opentelemetry_proto::tonic::trace::v1::{ResourceSpans, ScopeSpans};
use prometheus_client::metrics::counter::Counter;
use quorate_client::{GrpcClient, Trust};
use quorate_runtime::LogThrottle;
use tokio::sync::{Notify, mpsc};
use tokio::time::{sleep, timeout};
use tonic::Status;
use tracing::warn;

use super::span::{self, Ended, text};
use crate::config::TraceOptions;

const METHOD: &str = "/opentelemetry.proto.collector.trace.v1.TraceService/Export";

const QUEUED_SPANS_MAX: usize = 2048;
const BATCH_SPANS_MAX: usize = 256;

/// The most memory of a span in flight, as OTLP's message and encoded.
const SENT_BYTES_MAX: usize = 5 << 10;

const _: () =
    assert!(QUEUED_SPANS_MAX * span::BYTES_MAX + BATCH_SPANS_MAX * SENT_BYTES_MAX <= 4 << 20);

/// How long spans collect while there is no full batch. The queue lasts that long at 90,000
/// requests a second.
const BATCH_PAUSE: Duration = Duration::from_millis(20);

/// OTLP's default.
const EXPORT_TIMEOUT: Duration = Duration::from_secs(10);

/// Keeps a missing collector from being dialed for every batch.
const FAILURE_PAUSE: Duration = Duration::from_secs(1);

const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub(super) struct Exporter {
    queue: mpsc::Sender<Ended>,
    /// Ends the task once the queue is empty.
    stop: Arc<Notify>,
    pub(super) dropped: Counter,
}

struct Task {
    client: GrpcClient,
    resource: Resource,
    dropped: Counter,
}

impl Exporter {
    /// Connects only once there is a span.
    pub(super) fn start(options: &TraceOptions) -> Result<Self, String> {
        let mut resource = Resource::default();
        resource
            .attributes
            .push(text("service.name", &options.service_name));
        if let Some(id) = &options.instance_id {
            resource.attributes.push(text("service.instance.id", id));
        }
        let (queue, queued) = mpsc::channel(QUEUED_SPANS_MAX);
        let exporter = Self {
            queue,
            stop: Arc::default(),
            dropped: Counter::default(),
        };
        let task = Task {
            client: GrpcClient::new(&options.collector_url, &Trust::default())?,
            resource,
            dropped: exporter.dropped.clone(),
        };
        tokio::spawn(task.run(queued, Arc::clone(&exporter.stop)));
        Ok(exporter)
    }

    pub(super) fn push(&self, span: Ended) {
        if self.queue.try_send(span).is_err() {
            self.dropped.inc();
        }
    }

    pub(super) async fn flush(&self) {
        self.stop.notify_one();
        let _ = timeout(FLUSH_TIMEOUT, self.queue.closed()).await;
    }
}

impl Task {
    async fn run(self, mut queued: mpsc::Receiver<Ended>, stop: Arc<Notify>) {
        let warnings = LogThrottle::<()>::default();
        loop {
            let mut batch = Vec::new();
            let count = tokio::select! {
                biased;
                count = queued.recv_many(&mut batch, BATCH_SPANS_MAX) => count,
                () = stop.notified() => 0,
            };
            if count == 0 {
                return;
            }
            if let Err(status) = self.export(batch).await {
                self.dropped.inc_by(count as u64);
                if warnings.allow(()) {
                    let error = format!("{:?}: {:.256}", status.code(), status.message());
                    warn!(
                        error,
                        "cannot export spans; check --distributed-tracing-address"
                    );
                }
                sleep(FAILURE_PAUSE).await;
            } else if queued.len() < BATCH_SPANS_MAX {
                sleep(BATCH_PAUSE).await;
            }
        }
    }

    async fn export(&self, batch: Vec<Ended>) -> Result<(), Status> {
        let spans = ScopeSpans {
            scope: Some(InstrumentationScope {
                name: "quorate".to_owned(),
                version: env!("CARGO_PKG_VERSION").to_owned(),
                ..InstrumentationScope::default()
            }),
            spans: batch.into_iter().map(Ended::into_message).collect(),
            ..ScopeSpans::default()
        };
        let request = ExportTraceServiceRequest {
            resource_spans: vec![ResourceSpans {
                resource: Some(self.resource.clone()),
                scope_spans: vec![spans],
                ..ResourceSpans::default()
            }],
        };
        let sent = timeout(EXPORT_TIMEOUT, self.client.unary(METHOD, request)).await;
        let response: ExportTraceServiceResponse =
            sent.map_err(|_| Status::deadline_exceeded("the collector does not respond"))??;
        let rejected = response.partial_success.map_or(0, |it| it.rejected_spans);
        self.dropped.inc_by(rejected.try_into().unwrap_or(0));
        Ok(())
    }
}
