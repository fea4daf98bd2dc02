//! The etcd version reported to clients, in `/version` and as metrics. It depends on the cluster
//! format, and on the version that this member is configured to report.

use std::fmt;
use std::sync::{Arc, Weak};

use http::{Method, StatusCode};
use prometheus_client::collector::Collector;
use prometheus_client::encoding::DescriptorEncoder;
use prometheus_client::metrics::MetricType;
use quorate_core::membership::ClusterFormat;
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
    pub(crate) fn of(node: &Node, reported: EtcdVersion) -> Self {
        let format = if is_v3_active(node) {
            node.membership().format().max(ClusterFormat::V3)
        } else {
            ClusterFormat::V2
        };
        Self::in_format(format, reported)
    }

    /// The versions for a cluster in `format`. Before v3 is active, a member reports the same fixed
    /// versions as the older releases that may be in its cluster. Below format 5, the cluster may
    /// have members that report 3.5, so that is the cluster's version.
    pub(crate) fn in_format(format: ClusterFormat, reported: EtcdVersion) -> Self {
        let (server, cluster) = if format < ClusterFormat::V3 {
            ("3.4.23", "3.4.0")
        } else if format < ClusterFormat::V5 || reported == EtcdVersion::V3_5 {
            (reported.server(), "3.5.0")
        } else {
            (reported.server(), "3.7.0")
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

/// `GET /version`, for a cluster in the latest format.
pub(crate) fn serve(method: &Method) -> Reply {
    Versions::in_format(ClusterFormat::LATEST, EtcdVersion::V3_7).serve(method)
}

#[derive(Debug)]
struct VersionMetrics {
    member: Weak<Member>,
    reported: EtcdVersion,
}

pub(crate) fn register_metrics(member: &Arc<Member>, reported: EtcdVersion) {
    // A strong reference would be a cycle, because the member owns the registry.
    let collector = Box::new(VersionMetrics {
        member: Arc::downgrade(member),
        reported,
    });
    let metrics = member.node.metrics();
    metrics.register(|registry| registry.register_collector(collector));
}

impl Collector for VersionMetrics {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let Some(member) = self.member.upgrade() else {
            return Ok(());
        };
        let Versions { server, cluster } = Versions::of(&member.node, self.reported);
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
