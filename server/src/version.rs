//! `/version`: the etcd version reported to clients.

use http::{Method, StatusCode};
use quorate_runtime::Node;

use crate::config::ETCD_VERSION;
use crate::http::reply::{self, Reply};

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
    let (server, cluster) = if has_v3 {
        (ETCD_VERSION, "3.5.0")
    } else {
        ("3.4.23", "3.4.0")
    };
    let document = format!(r#"{{"etcdserver":"{server}","etcdcluster":"{cluster}"}}"#);
    reply::json(StatusCode::OK, document)
}
