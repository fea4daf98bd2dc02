//! `/version`: the etcd version reported to clients.

use http::{Method, StatusCode};

use crate::config::ETCD_VERSION;
use crate::http::reply::{self, Reply};

/// `GET /version`.
pub fn serve(method: &Method) -> Reply {
    if *method != Method::GET {
        return reply::not_allowed("GET");
    }
    let document = format!(r#"{{"etcdserver":"{ETCD_VERSION}","etcdcluster":"3.4.0"}}"#);
    reply::json(StatusCode::OK, document)
}
