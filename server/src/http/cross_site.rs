//! Recognizes requests that a browser sends for a page of another origin, and the credentials that
//! the browser may have added on its own (ambient credentials).
//!
//! Only headers that a page can neither set nor remove count as evidence.

use http::Method;
use http::header::{self, HeaderName};
use http::request::Parts;
use quorate_util::endpoint::Endpoint;

use crate::config::origin;

const SEC_FETCH_SITE: HeaderName = HeaderName::from_static("sec-fetch-site");
const SEC_FETCH_MODE: HeaderName = HeaderName::from_static("sec-fetch-mode");

/// The headers that reveal a request's page. A proxy removes them once it has checked them.
pub(crate) static PAGE_HEADERS: [HeaderName; 4] = [
    SEC_FETCH_SITE,
    header::ORIGIN,
    header::REFERER,
    header::ACCEPT_LANGUAGE,
];

/// An extension of requests whose connection was admitted by its client certificate.
#[derive(Clone, Copy, Debug)]
pub(super) struct Certified;

/// An extension of requests that arrived over TLS.
#[derive(Clone, Copy, Debug)]
pub(crate) struct OverTls;

/// Whether a page of another origin caused this request. Another port or subdomain counts too.
pub(crate) fn is_cross_site(head: &Parts) -> bool {
    // This header is right even behind a reverse proxy that rewrites `Host`, but browsers send it
    // only to https and loopback URLs, and not on WebSocket handshakes.
    if let Some(site) = head.headers.get(SEC_FETCH_SITE) {
        return site != "same-origin" && site != "none";
    }
    if !head.headers.contains_key(header::ORIGIN) && !head.headers.contains_key(header::REFERER) {
        return false;
    }
    let host = head.uri.authority().map(|authority| authority.as_str());
    let host = host.or_else(|| text(head, &header::HOST));
    let (Some(page), Some(host)) = (page(head), host) else {
        return true;
    };
    let is_own = |scheme| origin(&format!("{scheme}://{host}")).is_some_and(|own| own == page);
    // A reverse proxy may have removed TLS. In the other direction, whoever controls the network
    // can forge an http page of this host.
    !is_own("https") && (head.extensions.get::<OverTls>().is_some() || !is_own("http"))
}

/// Whether a browser has sent this request without TLS, for a page of the request's own host. That
/// page may be another site's, whose name now resolves to this server (DNS rebinding).
///
/// Such a GET has no `Origin`, but a page can only change `Accept-Language`, and not remove it.
/// `Sec-Fetch-Mode` or an https page shows that the browser has used TLS up to a reverse proxy.
pub(super) fn may_be_rebound(head: &Parts) -> bool {
    let origin = text(head, &header::ORIGIN);
    head.headers.contains_key(header::ACCEPT_LANGUAGE)
        && !head.headers.contains_key(SEC_FETCH_MODE)
        && !origin.is_some_and(|it| it.starts_with("https://"))
        && !is_cross_site(head)
}

/// The origin of the page that caused this request, unless the page hides it.
pub(super) fn page(head: &Parts) -> Option<String> {
    if head.headers.contains_key(header::ORIGIN) {
        return origin(text(head, &header::ORIGIN)?);
    }
    let referer = Endpoint::split(text(head, &header::REFERER)?);
    origin(&format!("{}://{}", referer.scheme?, referer.authority()))
}

/// Whether the browser may have added a cached password that would have an effect.
///
/// This server never sends `Access-Control-Allow-Credentials`. A browser therefore adds no cached
/// password to a request that needs a preflight, and hides the response to a CORS read with one.
pub(super) fn may_use_cached_password(head: &Parts, get_writes: bool) -> bool {
    let mut values = head.headers.get_all(header::AUTHORIZATION).iter();
    let scheme = |value: &'_ http::HeaderValue| value.as_bytes().first_chunk::<6>().copied();
    if !values.any(|value| scheme(value).is_some_and(|it| it.eq_ignore_ascii_case(b"basic "))) {
        return false;
    }
    let uses_cors = head.headers.contains_key(header::ORIGIN)
        && !head.headers.contains_key(header::UPGRADE)
        && text(head, &SEC_FETCH_MODE).is_none_or(|mode| mode == "cors");
    let media_type = text(head, &header::CONTENT_TYPE).and_then(|it| it.split(';').next());
    let needed_preflight = matches!(head.method, Method::PUT | Method::DELETE)
        || media_type.is_some_and(|it| it.trim().eq_ignore_ascii_case("application/json"));
    let is_read = matches!(head.method, Method::GET | Method::HEAD) && !get_writes;
    !(uses_cors && (needed_preflight || is_read))
}

fn text<'a>(head: &'a Parts, name: &HeaderName) -> Option<&'a str> {
    head.headers.get(name)?.to_str().ok()
}
