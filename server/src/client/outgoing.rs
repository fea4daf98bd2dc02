//! A buffered request that can be sent to several members in turn.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::uri::PathAndQuery;
use http::{HeaderMap, Method, Request, Uri};
use http_body_util::Full;

use super::request_ids::RequestId;
use crate::v2::path;

/// A request without a destination.
#[derive(Clone, Debug)]
pub struct Outgoing {
    pub(crate) method: Method,
    pub(crate) target: PathAndQuery,
    pub(crate) headers: HeaderMap,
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

    pub(crate) const fn get(target: PathAndQuery, headers: HeaderMap) -> Self {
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

    /// Addresses the request. A path in `endpoint` becomes a prefix.
    pub(super) fn to(&self, endpoint: &str) -> Result<Request<Full<Bytes>>, http::Error> {
        let endpoint: Uri = endpoint.parse()?;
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
pub(crate) fn is_discovery(path: &str) -> bool {
    path::decode(path.as_bytes()).is_ok_and(|path| *path == *b"/new")
}
