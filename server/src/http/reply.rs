//! Response constructors, including the plain-text errors of Go's HTTP server.

use bytes::Bytes;
use http::header::{self, HeaderValue, IntoHeaderName};
use http::{Method, Response, StatusCode};
use quorate_core::RequestError;

use super::body::Body;
use super::json as write;

/// An HTTP response.
pub(crate) type Reply = Response<Body>;

/// The content type of JSON responses.
pub(crate) const JSON: HeaderValue = HeaderValue::from_static("application/json");

/// The content type of plain-text responses.
pub(crate) const TEXT: HeaderValue = HeaderValue::from_static("text/plain; charset=utf-8");

/// A response with a complete body of the content type `kind`.
#[must_use]
pub(crate) fn full(status: StatusCode, kind: HeaderValue, body: impl Into<Bytes>) -> Reply {
    let mut reply = Reply::new(Body::Full(body.into()));
    *reply.status_mut() = status;
    // A key response has six headers, and the map grows before it is full.
    reply.headers_mut().reserve(8);
    reply.headers_mut().insert(header::CONTENT_TYPE, kind);
    reply
}

/// A JSON response.
#[must_use]
pub(crate) fn json(status: StatusCode, document: impl Into<Bytes>) -> Reply {
    full(status, JSON, document)
}

/// A response without a body.
#[must_use]
pub(crate) fn empty(status: StatusCode) -> Reply {
    let mut reply = Reply::new(Body::Empty);
    *reply.status_mut() = status;
    reply
}

/// Adds the `Server` header with quorate's name and version.
#[must_use]
pub(crate) fn signed(mut reply: Reply) -> Reply {
    let server = HeaderValue::from_static(concat!("quorate/", env!("CARGO_PKG_VERSION")));
    reply.headers_mut().insert(header::SERVER, server);
    reply
}

/// An error response of an endpoint other than the keys API.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Failure {
    status: StatusCode,
    text: String,
}

impl Failure {
    /// Creates an error with this status and message.
    #[must_use]
    pub(crate) fn new(status: StatusCode, text: impl Into<String>) -> Self {
        let text = text.into();
        Self { status, text }
    }

    /// 400 Bad Request.
    #[must_use]
    pub(crate) fn bad(text: impl Into<String>) -> Self {
        Self::new(StatusCode::BAD_REQUEST, text)
    }

    /// 404 Not Found.
    #[must_use]
    pub(crate) fn missing(text: impl Into<String>) -> Self {
        Self::new(StatusCode::NOT_FOUND, text)
    }

    /// 503 Service Unavailable. The client may retry soon.
    #[must_use]
    pub(crate) fn busy(text: impl Into<String>) -> Self {
        Self::new(StatusCode::SERVICE_UNAVAILABLE, text)
    }

    /// 500 Internal Server Error.
    #[must_use]
    pub(crate) fn refused(text: impl Into<String>) -> Self {
        Self::new(StatusCode::INTERNAL_SERVER_ERROR, text)
    }

    /// Replaces the text of an overload with its real `cause`, if there is one.
    pub(crate) fn explain_busy(self, cause: Option<String>) -> Self {
        let cause = cause.filter(|_| self.text == RequestError::Busy.to_string());
        cause.map_or(self, Self::busy)
    }

    pub(crate) fn into_parts(self) -> (StatusCode, String) {
        (self.status, self.text)
    }

    /// Builds the response, whose body is `{"message": …}`.
    #[must_use]
    pub(crate) fn reply(&self) -> Reply {
        let mut document = br#"{"message":"#.to_vec();
        write::string(&mut document, self.text.as_bytes());
        document.push(b'}');
        let reply = json(self.status, document);
        if self.status == StatusCode::SERVICE_UNAVAILABLE {
            return with_header(reply, header::RETRY_AFTER, "1");
        }
        reply
    }
}

/// The response for an unknown path.
#[must_use]
pub(crate) fn not_found() -> Reply {
    go_error(StatusCode::NOT_FOUND, "404 page not found\n")
}

/// The response for an unsupported method. `allow` lists the supported ones.
#[must_use]
pub(crate) fn not_allowed(allow: &'static str) -> Reply {
    with_header(method_not_allowed(), header::ALLOW, allow)
}

/// Like [`not_allowed`], without an `Allow` header.
#[must_use]
pub(crate) fn method_not_allowed() -> Reply {
    go_error(StatusCode::METHOD_NOT_ALLOWED, "Method Not Allowed\n")
}

/// The response for a host that is not in `--host-whitelist`.
#[must_use]
pub(crate) fn misdirected(host: &str) -> Reply {
    let text = format!(
        "Host {host:?} is not in --host-whitelist, which protects against DNS rebinding. Add the \
         host there, or use TLS.\n"
    );
    go_error(StatusCode::MISDIRECTED_REQUEST, text)
}

/// The response to a malformed request. It closes the connection.
#[must_use]
pub(crate) fn bad_request(why: &str) -> Reply {
    let text = format!("400 Bad Request{why}");
    let reply = full(StatusCode::BAD_REQUEST, TEXT, text);
    with_header(reply, header::CONNECTION, "close")
}

/// Redirects a request with a non-canonical path to `location`.
#[must_use]
pub(crate) fn redirect(method: &Method, location: &str) -> Reply {
    let mut reply = empty(StatusCode::MOVED_PERMANENTLY);
    if matches!(*method, Method::GET | Method::HEAD) {
        let link = location
            .replace('&', "&amp;")
            .replace('<', "&lt;")
            .replace('>', "&gt;")
            .replace('"', "&#34;")
            .replace('\'', "&#39;");
        let page = format!("<a href=\"{link}\">Moved Permanently</a>.\n\n");
        let html = HeaderValue::from_static("text/html; charset=utf-8");
        reply = full(StatusCode::MOVED_PERMANENTLY, html, page);
    }
    let location = HeaderValue::try_from(location).expect("an escaped path and a parsed query");
    reply.headers_mut().insert(header::LOCATION, location);
    reply
}

fn go_error(status: StatusCode, text: impl Into<Bytes>) -> Reply {
    let reply = full(status, TEXT, text);
    with_header(reply, header::X_CONTENT_TYPE_OPTIONS, "nosniff")
}

pub(crate) fn with_header(
    mut reply: Reply,
    name: impl IntoHeaderName,
    text: &'static str,
) -> Reply {
    let value = HeaderValue::from_static(text);
    reply.headers_mut().insert(name, value);
    reply
}
