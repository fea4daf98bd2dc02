//! Serves `/version` and `/metrics` while a member starts or waits for the other initial members.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use http::request::Parts;
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::registry::Registry;
use quorate_runtime::Node;
use quorate_runtime::internal::encode_metrics;
use tokio::time::Instant;

use crate::config::Settings;
use crate::http::access::AccessPolicy;
use crate::http::body::Body;
use crate::http::reply::Reply;
use crate::telemetry;
use crate::telemetry::process::ProcessMetrics;
use crate::version::Versions;

/// For this long after launch, `/version` and `/metrics` wait for the member like other requests.
/// An ordinary start is over by then, so scripts that poll `/version` find the member ready.
const ORDINARY_START: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub(super) struct Starting {
    pub(super) responds_from: Instant,
    /// The member, once it has loaded its state.
    pub(super) node: OnceLock<Node>,
    versions: Versions,
    pub(super) access: AccessPolicy,
    registry: Arc<Registry>,
    process: Arc<ProcessMetrics>,
}

impl Starting {
    pub(super) fn new(settings: &Settings) -> Self {
        let mut registry = Registry::default();
        telemetry::register_build_info(&mut registry);
        let help = "Whether a leader is known: 1 or 0";
        registry.register("etcd_server_has_leader", help, ConstGauge::new(0_i64));
        let process = ProcessMetrics::registered(&mut registry, settings.data_dir.clone());
        Self {
            responds_from: Instant::now() + ORDINARY_START,
            access: AccessPolicy::new(settings.cors.clone(), settings.host_whitelist.clone()),
            versions: Versions::of(settings.v3.etcd_version),
            node: OnceLock::new(),
            registry: Arc::new(registry),
            process: Arc::new(process),
        }
    }

    pub(super) fn serves(head: &Parts) -> bool {
        matches!(head.uri.path(), "/version" | "/metrics")
    }

    /// `--host-whitelist` and `--cors` apply on client listeners only.
    pub(super) async fn respond(&self, head: &Parts, is_client: bool) -> Reply {
        if is_client && let Some(refusal) = self.access.refuse(head) {
            return refusal;
        }
        let mut reply = if head.uri.path() == "/version" {
            self.versions.serve(&head.method)
        } else {
            let (process, registry) = (Arc::clone(&self.process), Arc::clone(&self.registry));
            let encode = move || {
                process.look();
                encode_metrics(&registry)
            };
            let scrape = self.process.scraper.scrape(async {}, encode);
            scrape.await.map(Body::Full)
        };
        if is_client {
            self.access.allow(head, reply.headers_mut());
        }
        reply
    }
}
