//! Limits `--listen-client-http-urls` to what etcd serves there.
//!
//! Such a port often has no TLS, for the sake of probes, while the client URLs require a
//! certificate. It must not offer gRPC or the admin API, which an operator of etcd cannot expect.

use http::{Request, header};
use tonic::Status;

use crate::admin::health;
use crate::config::Settings;
use crate::http::Incoming;
use crate::http::body_reader::pass_over;
use crate::http::reply::{self, Reply};
use crate::v3;

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct HttpUrls {
    /// Whether the router serves one of those URLs.
    applies: bool,
    serves_v2: bool,
}

impl HttpUrls {
    pub(super) const fn new(settings: &Settings) -> Self {
        Self {
            applies: false,
            serves_v2: settings.enable_v2_on_http_urls,
        }
    }

    pub(super) const fn applied(self) -> Self {
        Self {
            applies: true,
            ..self
        }
    }

    /// A path with `..` may pass, because a member redirects it instead of serving it.
    pub(super) fn hides(self, path: &str) -> bool {
        let is_served = || {
            health::is_probe(path)
                || matches!(path, "/version" | "/metrics" | "/debug/vars")
                || v3::gateway_path(path).is_some()
                || self.serves_v2 && path.starts_with("/v2/")
        };
        self.applies && !is_served()
    }
}

pub(super) async fn not_found(request: Request<Incoming>) -> Reply {
    let (head, mut body) = request.into_parts();
    if v3::is_grpc(&head) {
        let text = "quorate: this port serves no gRPC; use one of --listen-client-urls";
        return v3::grpc_refusal(Status::unimplemented(text));
    }
    // Discard the body, so that the connection can be reused.
    if !head.headers.contains_key(header::EXPECT) {
        pass_over(&mut body).await;
    }
    reply::signed(reply::not_found())
}
