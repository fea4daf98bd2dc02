//! Exports one OpenTelemetry span for each sampled request.
//!
//! | Step | Where |
//! |---|---|
//! | Decide on sampling when the request arrives | [`Tracer::begin`] |
//! | Copy a few facts when its record ends | [`span`] |
//! | Queue them, and send them in batches | [`export`] |
//!
//! The SDK's own tracer is not used, because it would put span objects on every request's path.

mod export;
mod retry;
mod span;

use std::sync::Arc;

use http::{HeaderMap, Request};
use opentelemetry::propagation::{Extractor, TextMapPropagator as _};
use opentelemetry::trace::TraceContextExt as _;
use opentelemetry_sdk::propagation::TraceContextPropagator;
use opentelemetry_sdk::trace::{IdGenerator as _, RandomIdGenerator};
use prometheus_client::registry::Registry;
use tracing::warn;

use crate::admission::Record;
use crate::config::TraceOptions;
use crate::usage::Traced;
use export::Exporter;
use span::Begun;

/// Longer headers are ignored. W3C Trace Context §3.3.1.5 asks to pass on this much.
const HEADER_BYTES_MAX: usize = 512;

#[derive(Clone, Debug)]
pub(crate) struct Tracer {
    samples_per_million: u32,
    exporter: Arc<Exporter>,
}

struct Headers<'a>(&'a HeaderMap);

impl Tracer {
    /// `None`, after a warning, if the collector's address is unusable.
    pub(crate) fn start(options: &TraceOptions) -> Option<Self> {
        let exporter =
            Exporter::start(options).inspect_err(|error| warn!("tracing is off: {error}"));
        Some(Self {
            samples_per_million: options.samples_per_million,
            exporter: Arc::new(exporter.ok()?),
        })
    }

    pub(crate) fn register_metrics(&self, registry: &mut Registry) {
        registry.register(
            "quorate_trace_spans_dropped",
            "Spans dropped because the collector was slow, failed or refused them",
            self.exporter.dropped.clone(),
        );
    }

    /// Returns whether the request is sampled. Its span is then queued when `record` ends.
    pub(crate) fn begin<B>(&self, request: &Request<B>, record: &Record) -> bool {
        let Some(route) = span::route(request) else {
            return false;
        };
        let context = TraceContextPropagator::new()
            .extract_with_context(&opentelemetry::Context::new(), &Headers(request.headers()));
        let parent = Some(context.span().span_context().clone()).filter(|it| it.is_valid());
        let (trace_id, is_sampled) = match &parent {
            Some(parent) => (parent.trace_id(), parent.is_sampled()),
            None => {
                let id = RandomIdGenerator::default().new_trace_id();
                let lot = u128::from_be_bytes(id.to_bytes()) % 1_000_000;
                (id, lot < self.samples_per_million.into())
            }
        };
        if !is_sampled {
            return false;
        }
        let begun = Begun::new(request, route, parent.as_ref(), record.started().into_std());
        let exporter = Arc::clone(&self.exporter);
        record.facts(|facts| {
            facts.traced = Some(Box::new(Traced {
                trace_id,
                status: None,
                code: None,
                phases: Vec::new(),
                unread_since: None,
            }));
            facts.add_epilogue(move |facts| {
                if let Some(ended) = begun.end(facts) {
                    exporter.push(ended);
                }
            });
        });
        true
    }

    /// Sends the queued spans before a shutdown, unless that takes over a second.
    pub(crate) async fn flush(&self) {
        self.exporter.flush().await;
    }
}

/// Adds to the facts of a sampled request.
pub(crate) fn update(record: &Record, change: impl FnOnce(&mut Traced)) {
    record.facts(|facts| facts.traced.as_deref_mut().map(change));
}

impl Extractor for Headers<'_> {
    fn get(&self, name: &str) -> Option<&str> {
        // etcd's JSON gateway needs this prefix.
        let prefixed = || self.0.get(format!("grpc-metadata-{name}"));
        let value = self.0.get(name).or_else(prefixed)?;
        value
            .to_str()
            .ok()
            .filter(|it| it.len() <= HEADER_BYTES_MAX)
    }

    fn keys(&self) -> Vec<&str> {
        self.0.keys().map(|it| it.as_str()).collect()
    }
}
