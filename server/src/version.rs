//! `/version`: the etcd version reported to clients.

use http::{Method, StatusCode};
use quorate_core::membership::ClusterFormat;
use quorate_runtime::Node;

use crate::config::ETCD_VERSION;
use crate::http::reply::{self, Reply};

/// Whether the cluster has activated the format that includes the v3 API.
pub(crate) fn is_v3_active(node: &Node) -> bool {
    node.membership().format() > ClusterFormat::V2
}

/// `GET /version`.
pub fn serve(method: &Method) -> Reply {
    if *method != Method::GET {
        return reply::not_allowed("GET");
    }
    let document = format!(r#"{{"etcdserver":"{ETCD_VERSION}","etcdcluster":"3.4.0"}}"#);
    reply::json(StatusCode::OK, document)
}
