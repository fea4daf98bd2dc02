//! The etcd version reported to clients, in `/version` and as metrics.

use std::fmt;
use std::sync::{Arc, Weak};

use http::{Method, StatusCode};
use prometheus_client::collector::Collector;
use prometheus_client::encoding::DescriptorEncoder;
use prometheus_client::metrics::MetricType;
use quorate_runtime::Node;

use crate::config::ETCD_VERSION;
use crate::http::reply::{self, Reply};
use crate::state::App;

/// The version of the cluster and of its storage, once v3 is active.
pub(crate) const CLUSTER_VERSION: &str = "3.5.0";

/// Whether the cluster has activated the format that includes the v3 API.
pub(crate) fn is_v3_active(node: &Node) -> bool {
    node.v3_header().revision > 0
}

/// `GET /version`.
pub fn serve(method: &Method) -> Reply {
    serve_for(method, true)
}

/// Without v3, a member reports the same versions as the older members of its cluster.
pub(crate) fn serve_for(method: &Method, has_v3: bool) -> Reply {
    if *method != Method::GET {
        return reply::not_allowed("GET");
    }
    let (server, cluster) = versions(has_v3);
    let document = format!(r#"{{"etcdserver":"{server}","etcdcluster":"{cluster}"}}"#);
    reply::json(StatusCode::OK, document)
}

/// The versions of the server and of the cluster.
const fn versions(has_v3: bool) -> (&'static str, &'static str) {
    if has_v3 {
        (ETCD_VERSION, CLUSTER_VERSION)
    } else {
        ("3.4.23", "3.4.0")
    }
}

/// etcd's metrics that carry the versions as labels.
#[derive(Debug)]
struct VersionMetrics(Weak<App>);

pub(crate) fn register_metrics(app: &Arc<App>) {
    // A strong reference would be a cycle, because the member owns the registry.
    let collector = Box::new(VersionMetrics(Arc::downgrade(app)));
    let metrics = app.node.metrics();
    metrics.register(|registry| registry.register_collector(collector));
}

impl Collector for VersionMetrics {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let has_v3 = self.0.upgrade().is_some_and(|app| is_v3_active(&app.node));
        let (server, cluster) = versions(has_v3);
        let cluster = cluster.trim_end_matches(".0");
        for (name, label, version) in [
            ("etcd_server_version", "server_version", server),
            ("etcd_cluster_version", "cluster_version", cluster),
        ] {
            let help = "The etcd version reported to clients, as a label";
            encoder
                .encode_descriptor(name, help, None, MetricType::Gauge)?
                .encode_family(&[(label, version)])?
                .encode_gauge(&1_i64)?;
        }
        Ok(())
    }
}
