//! A buffered request that can be sent to several members in turn.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::uri::PathAndQuery;
use http::{HeaderMap, Method, Request, Uri};
use http_body_util::Full;
use percent_encoding::percent_decode_str;

use crate::dial;
use crate::request_ids::RequestId;

/// A request without a destination.
#[derive(Clone, Debug)]
pub struct Outgoing {
    /// The HTTP method.
    pub method: Method,
    /// The path and query.
    pub target: PathAndQuery,
    /// The request headers.
    pub headers: HeaderMap,
    body: Bytes,
    /// How long each member may take to begin its response, if not the client's default.
    pub timeout: Option<Duration>,
    /// Held for as long as the write may be sent again.
    pub(super) id: Option<Arc<RequestId>>,
}

impl Outgoing {
    /// Creates a request that has no ID yet.
    #[must_use]
    pub const fn new(
        method: Method,
        target: PathAndQuery,
        headers: HeaderMap,
        body: Bytes,
    ) -> Self {
        Self {
            method,
            target,
            headers,
            body,
            timeout: None,
            id: None,
        }
    }

    /// Creates a GET request.
    pub const fn get(target: PathAndQuery, headers: HeaderMap) -> Self {
        Self::new(Method::GET, target, headers, Bytes::new())
    }

    /// Sets [`Self::timeout`].
    #[must_use]
    pub const fn with_timeout(mut self, timeout: Duration) -> Self {
        self.timeout = Some(timeout);
        self
    }

    pub(super) fn is_read(&self) -> bool {
        let is_safe = matches!(self.method, Method::GET | Method::HEAD | Method::OPTIONS);
        is_safe && !is_discovery(self.target.path())
    }

    pub(super) fn is_for_keys(&self) -> bool {
        self.target.path().starts_with("/v2/keys")
    }

    pub(super) fn to(&self, endpoint: &str) -> Result<Request<Full<Bytes>>, http::Error> {
        let endpoint = dial::uri(endpoint)?;
        let target = match endpoint.path().trim_end_matches('/') {
            "" => self.target.clone(),
            prefix => format!("{prefix}{}", self.target).parse()?,
        };
        let mut parts = endpoint.into_parts();
        parts.path_and_query = Some(target);
        let mut request = Request::new(Full::new(self.body.clone()));
        *request.method_mut() = self.method.clone();
        *request.uri_mut() = Uri::from_parts(parts)?;
        *request.headers_mut() = self.headers.clone();
        Ok(request)
    }
}

/// Whether a path creates a discovery token, which is a write even with GET.
pub fn is_discovery(path: &str) -> bool {
    percent_decode_str(path).eq(*b"/new")
}

/// Whether the path is that of a health probe.
#[must_use]
pub fn is_probe(path: &str) -> bool {
    let probes = ["/health", "/livez", "/readyz"];
    probes.iter().any(|probe| path.starts_with(probe))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_discovery_path_is_recognized_in_any_encoding() {
        for path in ["/new", "/%6eew", "%2F%6E%65%77"] {
            assert!(is_discovery(path), "{path}");
        }
        for path in ["/new/", "/ne", "/new%", "/%6", "/%256eew"] {
            assert!(!is_discovery(path), "{path}");
        }
    }
}
