//! Request and watch metrics of the proxy.

use std::path::PathBuf;
use std::sync::Mutex;

use http::{Method, StatusCode};
use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::registry::Registry;
use quorate_runtime::internal::encode_metrics;
use quorate_storage::metrics;

use crate::sync::lock;
use crate::telemetry::process::ProcessMetrics;

#[derive(Debug)]
pub(super) struct Counts {
    registry: Mutex<Registry>,
    process: ProcessMetrics,
    requests: Requests,
}

metrics! {
    struct Requests {
        received: Family<MethodLabel, Counter>
            => "etcd_proxy_requests", "Client requests received, by method";
        handled: Family<StatusLabel, Counter>
            => "etcd_proxy_handled", "Requests completed, by method and status";
        dropped: Family<MethodLabel, Counter>
            => "etcd_proxy_dropped", "Requests dropped because no member responded, by method";
    }
}

type MethodLabel = [(&'static str, &'static str); 1];

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct StatusLabel {
    code: u16,
    method: &'static str,
}

impl Counts {
    pub(super) fn new(data_dir: PathBuf) -> Self {
        let mut registry = Registry::default();
        let requests = Requests::registered(&mut registry);
        let process = ProcessMetrics::registered(&mut registry, data_dir);
        Self {
            registry: Mutex::new(registry),
            process,
            requests,
        }
    }

    pub(super) fn received(&self, method: &Method) {
        let label = [("method", name(method))];
        self.requests.received.get_or_create(&label).inc();
    }

    pub(super) fn completed(&self, method: &Method, status: StatusCode) {
        let (method, code) = (name(method), status.as_u16());
        let label = StatusLabel { code, method };
        self.requests.handled.get_or_create(&label).inc();
    }

    pub(super) fn dropped(&self, method: &Method) {
        let label = [("method", name(method))];
        self.requests.dropped.get_or_create(&label).inc();
    }

    pub(super) fn text(&self) -> String {
        self.process.look();
        encode_metrics(&lock(&self.registry))
    }
}

/// Unknown methods share one label, so that clients cannot create unlimited series.
fn name(method: &Method) -> &'static str {
    const KNOWN: [&str; 6] = ["GET", "PUT", "POST", "DELETE", "HEAD", "OPTIONS"];
    let known = KNOWN.into_iter().find(|known| method == known);
    known.unwrap_or("other")
}
