//! The etcd version reported to clients, in `/version` and as metrics. It depends on the version
//! that this member is configured to report.

use std::fmt;

use http::{Method, StatusCode};
use prometheus_client::collector::Collector;
use prometheus_client::encoding::DescriptorEncoder;
use prometheus_client::metrics::MetricType;
use quorate_runtime::Node;

use crate::config::EtcdVersion;
use crate::http::reply::{self, Reply};
use crate::member::Member;

#[derive(Clone, Copy, Debug)]
pub(crate) struct Versions {
    pub(crate) server: &'static str,
    /// As in etcd, the lowest minor version that a member may have.
    pub(crate) cluster: &'static str,
}

impl Versions {
    pub(crate) fn of(reported: EtcdVersion) -> Self {
        let server = reported.server();
        let cluster = if reported == EtcdVersion::V3_5 {
            "3.5.0"
        } else {
            "3.7.0"
        };
        Self { server, cluster }
    }

    pub(crate) fn serve(self, method: &Method) -> Reply {
        if *method != Method::GET {
            return reply::not_allowed("GET");
        }
        let Self { server, cluster } = self;
        let document = format!(r#"{{"etcdserver":"{server}","etcdcluster":"{cluster}"}}"#);
        reply::json(StatusCode::OK, document)
    }
}

/// Whether the cluster has activated the format that includes the v3 API.
pub(crate) fn is_v3_active(node: &Node) -> bool {
    node.v3_header().revision > 0
}

/// `GET /version`, with the default version.
pub(crate) fn serve(method: &Method) -> Reply {
    Versions::of(EtcdVersion::V3_7).serve(method)
}

#[derive(Debug)]
struct VersionMetrics(Versions);

pub(crate) fn register_metrics(member: &Member, reported: EtcdVersion) {
    let collector = Box::new(VersionMetrics(Versions::of(reported)));
    let metrics = member.node.metrics();
    metrics.register(|registry| registry.register_collector(collector));
}

impl Collector for VersionMetrics {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let Versions { server, cluster } = self.0;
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
