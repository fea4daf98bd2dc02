//! Protects against foreign web pages in a browser that can reach this server: enforces `--cors`
//! and `--host-whitelist`, and refuses credentials that the browser adds on its own. None of this
//! restricts other programs.

use std::net::IpAddr;
use std::time::{Duration, Instant};

use http::header::{self, HeaderMap, HeaderValue};
use http::request::Parts;
use http::{Method, StatusCode};
use quorate_util::LogThrottle;
use tracing::warn;

pub(crate) use super::cross_site::OverTls;
use super::cross_site::{self, Certified};
use super::reply::{self, Reply};
use crate::config::{Hosts, Origins, origin};

/// The methods and headers that cross-origin requests may use, as in etcd.
const METHODS: HeaderValue = HeaderValue::from_static("POST, GET, OPTIONS, PUT, DELETE");
const HEADERS: HeaderValue = HeaderValue::from_static("accept, content-type, authorization");

/// The longest valid host name (RFC 1035 §2.3.4). Longer ones are truncated before being echoed.
const NAME_BYTES_MAX: usize = 255;

/// The kinds of route for which the rules on cross-site requests differ.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Route {
    /// A static page that cannot be framed. Any site may link to it.
    Page,
    /// Reveals no data, so `--cors` only hides the response.
    Probe,
    /// Writes even when the method is GET.
    WritesOnGet,
    Other,
}

static LOG_THROTTLE: LogThrottle = LogThrottle::new(1, Duration::from_secs(10));

/// Applies `--cors` and `--host-whitelist` to requests.
#[derive(Clone, Debug)]
pub(crate) struct AccessPolicy {
    origins: Origins,
    hosts: Hosts,
}

impl AccessPolicy {
    /// Creates a policy from the values of the two flags.
    #[must_use]
    pub(crate) const fn new(origins: Origins, hosts: Hosts) -> Self {
        Self { origins, hosts }
    }

    /// Refuses a request whose host is not in `--host-whitelist`. This prevents DNS rebinding, in
    /// which a page resolves its own name to this server so that the browser treats both as one
    /// origin.
    #[must_use]
    pub(crate) fn refuse(&self, head: &Parts) -> Option<Reply> {
        // A foreign page cannot get a certificate for its name onto this server.
        if head.extensions.get::<OverTls>().is_some() {
            return None;
        }
        let host = match &self.hosts {
            Hosts::Listed(names) => Some(host(head)).filter(|it| !names.contains(it))?,
            Hosts::Advertised(names) if cross_site::may_be_rebound(head) => {
                Some(host(head)).filter(|it| is_registrable(it) && !names.contains(it))?
            }
            Hosts::Advertised(_) | Hosts::Any => return None,
        };
        if let Some(left_out) = LOG_THROTTLE.admit(Instant::now()) {
            warn!(
                host,
                left_out, "refused a request whose host is not in --host-whitelist"
            );
        }
        Some(reply::misdirected(&host))
    }

    /// Refuses a cross-site request that would use the browser's credentials, or whose page
    /// `--cors` does not list. Hiding the response is not enough: browsers send form posts and
    /// WebSocket handshakes without a preflight request.
    pub(crate) fn refuse_cross_site(&self, head: &Parts, route: Route) -> Option<Reply> {
        if route == Route::Page || !cross_site::is_cross_site(head) {
            return None;
        }
        let page = cross_site::page(head);
        let is_listed = match &self.origins {
            Origins::Any => true,
            Origins::Listed(origins) => page.as_ref().is_some_and(|page| origins.contains(page)),
        };
        // The certificate is a credential even if it names no user: it opened the connection.
        let reason = if head.extensions.get::<Certified>().is_some() {
            "A page of another origin may not use the browser's client certificate."
        } else if !is_listed && route != Route::Probe && head.method != Method::OPTIONS {
            "The request's origin is not listed in --cors."
        } else if cross_site::may_use_cached_password(head, route == Route::WritesOnGet) {
            "A page of another origin may not use a password that the browser could have cached. \
             Use fetch() with Content-Type: application/json, and put v2 parameters in the query."
        } else {
            return None;
        };
        if let Some(left_out) = LOG_THROTTLE.admit(Instant::now()) {
            let page = page.as_deref().unwrap_or("hidden");
            let origin = format!("{page:.NAME_BYTES_MAX$}");
            warn!(origin, left_out, reason, "refused a cross-site request");
        }
        let mut reply = reply::full(StatusCode::FORBIDDEN, reply::TEXT, format!("{reason}\n"));
        self.allow(head, reply.headers_mut());
        Some(reply)
    }

    /// Adds the CORS headers if the request's origin may read the response.
    pub(crate) fn allow(&self, head: &Parts, fields: &mut HeaderMap) {
        let allowed = match &self.origins {
            Origins::Any => HeaderValue::from_static("*"),
            Origins::Listed(origins) if origins.is_empty() => return,
            Origins::Listed(origins) => {
                // The response depends on the origin, so caches must not share it between origins.
                fields.insert(header::VARY, HeaderValue::from_static("Origin"));
                let is_listed = |it: &&HeaderValue| {
                    let normalized = it.to_str().ok().and_then(origin);
                    normalized.is_some_and(|it| origins.contains(&it))
                };
                match head.headers.get(header::ORIGIN).filter(is_listed) {
                    Some(requested) => requested.clone(),
                    None => return,
                }
            }
        };
        fields.insert(header::ACCESS_CONTROL_ALLOW_ORIGIN, allowed);
        fields.insert(header::ACCESS_CONTROL_ALLOW_METHODS, METHODS);
        fields.insert(header::ACCESS_CONTROL_ALLOW_HEADERS, HEADERS);
    }
}

/// Whether another site could own this name in the public DNS.
fn is_registrable(host: &str) -> bool {
    host.contains('.') && !host.ends_with(".localhost") && host.parse::<IpAddr>().is_err()
}

/// The request's host, in lower case and without a port.
fn host(head: &Parts) -> String {
    let given = head.headers.get(header::HOST);
    let given = given.and_then(|given| given.to_str().ok());
    // HTTP/2 puts the host in the URI, which also takes precedence in HTTP/1.1 (RFC 9112 §3.2.2).
    let given = head.uri.host().or(given).unwrap_or_default();
    let name = match given.rsplit_once(':') {
        Some((name, port)) if port.bytes().all(|byte| byte.is_ascii_digit()) => name,
        Some(_) | None => given,
    };
    let bare = name
        .strip_prefix('[')
        .and_then(|name| name.strip_suffix(']'));
    let name = bare.unwrap_or(name).chars().take(NAME_BYTES_MAX);
    name.collect::<String>().to_ascii_lowercase()
}

#[cfg(test)]
mod tests {
    use http::Request;

    use super::*;

    fn head(uri: &str, fields: &[(&str, &str)]) -> Parts {
        let mut request = Request::get(uri);
        for (name, value) in fields {
            request = request.header(*name, *value);
        }
        request.body(()).expect("a request").into_parts().0
    }

    fn allowed(cors: &str, origin: &str) -> Option<String> {
        let access = AccessPolicy::new(Origins::parse(cors).expect("origins"), Hosts::Any);
        let mut fields = HeaderMap::new();
        access.allow(&head("/", &[("Origin", origin)]), &mut fields);
        let allowed = fields.get(header::ACCESS_CONTROL_ALLOW_ORIGIN);
        let has_methods = fields.contains_key(header::ACCESS_CONTROL_ALLOW_METHODS);
        assert_eq!(has_methods, allowed.is_some());
        allowed.map(|value| value.to_str().expect("ASCII").to_owned())
    }

    #[test]
    fn only_listed_origins_are_allowed() {
        let listed = "http://a.com:80, https://B.com/,http://[::1]:8080";
        for origin in ["http://a.com", "https://b.com", "http://[::1]:8080"] {
            assert_eq!(allowed(listed, origin).as_deref(), Some(origin));
        }
        for origin in [
            "https://a.com",
            "http://a.com:81",
            "http://a.com.evil",
            "null",
            "",
        ] {
            assert_eq!(allowed(listed, origin), None, "{origin}");
        }
        assert_eq!(allowed("*", "http://a.com").as_deref(), Some("*"));
        for wrong in [
            "",
            "a.com",
            "ftp://a.com",
            "http://a.com/x",
            "http://a.com,*",
            "http://",
        ] {
            assert!(Origins::parse(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn names_are_compared_without_port_and_case() {
        let listed = "localhost, Example.com,::1,10.0.0.1";
        for (hosts, uri, host, is_allowed) in [
            (listed, "/", "localhost", true),
            (listed, "/", "LOCALHOST:2379", true),
            (listed, "/", "example.com:1", true),
            (listed, "/", "[::1]:2379", true),
            (listed, "/", "10.0.0.1", true),
            (listed, "/", "evil.com", false),
            (listed, "/", "localhost.evil.com:2379", false),
            (listed, "/", "", false),
            (listed, "/", "::2", false),
            (listed, "/", "localhost:x", false),
            // The host in the URI, as HTTP/2 sends it, overrides the header.
            (listed, "http://evil.com/", "localhost", false),
            ("*", "/", "evil.com", true),
            ("", "/", "evil.com", true),
            ("localhost,*", "/", "evil.com", true),
        ] {
            let access = AccessPolicy::new(Origins::Any, Hosts::parse(hosts));
            let refusal = access.refuse(&head(uri, &[("Host", host)]));
            assert_eq!(refusal.is_none(), is_allowed, "{hosts}: {uri} {host}");
        }
    }
}
