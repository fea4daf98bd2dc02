//! Logging, and the metrics that the server adds to those of the member.

mod audit_file;
pub(crate) mod certificates;
mod collection;
pub(crate) mod counter_history;
pub(crate) mod counters;
pub(crate) mod event_log;
pub(crate) mod health_inputs;
mod history_span;
pub(crate) mod monitoring;
pub(crate) mod process;
pub(crate) mod scrape;
pub(crate) mod security;
pub(crate) mod stuck_clients;
pub(crate) mod timing;
pub(crate) mod tls_record;
pub(crate) mod trace;

/// The handle through which `PUT /config/local/log` changes the log level.
pub mod logging {
    pub use quorate_config::logging::LogLevel;
}

use std::path::PathBuf;
use std::sync::Arc;

use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use quorate_config::logging::{DROPPED, ERROR_COUNT};
use quorate_runtime::Node;

use counters::Counters;
use process::ProcessMetrics;

/// Adds the server's metrics to the member's registry.
#[must_use]
pub(crate) fn register(
    node: &Node,
    extensive: bool,
    data_dir: PathBuf,
) -> (Counters, Arc<ProcessMetrics>) {
    node.metrics().register(|registry| {
        register_build_info(registry);
        registry.register(
            "quorate_log_lines_dropped",
            "Log lines dropped because an output was blocked or failed",
            DROPPED.clone(),
        );
        let errors = ERROR_COUNT.clone();
        registry.register("quorate_log_errors", "Errors logged", errors);
        let counts = Counters::registered(registry, extensive);
        (
            counts,
            Arc::new(ProcessMetrics::registered(registry, data_dir)),
        )
    })
}

pub(crate) fn register_build_info(registry: &mut Registry) {
    let build = Family::<[(&str, &str); 1], Gauge>::default();
    build
        .get_or_create(&[("version", env!("CARGO_PKG_VERSION"))])
        .set(1);
    registry.register("quorate_build_info", "Version of the running binary", build);
}
