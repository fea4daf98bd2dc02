//! Splits the URLs and addresses that users give as endpoints.
//!
//! `http::Uri` refuses `unix:///run/kv.sock`, and `url::Url` refuses the zone of an IPv6 address.
//! `Url` also rewrites hosts and drops default ports, while members compare URLs as text.

/// The parts of `SCHEME://HOST:PORT/PATH`, as they are written. Each caller validates them, and
/// names its own flag in the error.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Endpoint<'a> {
    /// `None` for a plain `HOST:PORT` or the path of a file.
    pub scheme: Option<&'a str>,
    /// Everything after the scheme and its `://`.
    pub rest: &'a str,
}

impl<'a> Endpoint<'a> {
    /// Splits off the scheme, if there is one.
    #[must_use]
    pub fn split(text: &'a str) -> Self {
        let parts = text.split_once("://");
        Self {
            scheme: parts.map(|(scheme, _)| scheme),
            rest: parts.map_or(text, |(_, rest)| rest),
        }
    }

    /// The host and port, without the path.
    #[must_use]
    pub fn authority(self) -> &'a str {
        self.rest.split('/').next().unwrap_or_default()
    }

    /// The path with its leading slash, or an empty text.
    #[must_use]
    pub fn path(self) -> &'a str {
        &self.rest[self.authority().len()..]
    }

    /// The host, with any brackets and zone, and the port.
    #[must_use]
    pub fn host_and_port(self) -> (&'a str, Option<&'a str>) {
        match self.authority().rsplit_once(':') {
            Some((host, port)) if !port.ends_with(']') => (host, Some(port)),
            Some(_) | None => (self.authority(), None),
        }
    }

    /// The file of a Unix socket. It is everything after the scheme, so etcd's `unix://name:0` is
    /// the file `name:0`.
    #[must_use]
    pub fn socket_path(self) -> Option<&'a str> {
        matches!(self.scheme, Some("unix" | "unixs")).then_some(self.rest)
    }

    /// The endpoint as a URL, with `default_scheme` if it has none.
    #[must_use]
    pub fn to_url(self, default_scheme: &str) -> String {
        format!("{}://{}", self.scheme.unwrap_or(default_scheme), self.rest)
    }
}

/// Whether `text` is a URL, and not an address or the path of a file.
#[must_use]
pub fn has_scheme(text: &str) -> bool {
    Endpoint::split(text).scheme.is_some()
}

/// Whether the scheme of `url` asks for TLS. etcdctl also takes `unixs:FILE`, without slashes.
#[must_use]
pub fn uses_tls(url: &str) -> bool {
    url.starts_with("https:") || url.starts_with("unixs:")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_part_is_optional() {
        for (text, scheme, host, port, path) in [
            ("http://a:1/b:2", Some("http"), "a", Some("1"), "/b:2"),
            ("https://[::1]:1/", Some("https"), "[::1]", Some("1"), "/"),
            ("http://[::1%25lo]", Some("http"), "[::1%25lo]", None, ""),
            ("a:1", None, "a", Some("1"), ""),
            (":1", None, "", Some("1"), ""),
            ("/var/lib", None, "", None, "/var/lib"),
            ("", None, "", None, ""),
        ] {
            let endpoint = Endpoint::split(text);
            let found = (endpoint.scheme, endpoint.host_and_port(), endpoint.path());
            assert_eq!(found, (scheme, (host, port), path), "{text}");
            assert_eq!(has_scheme(text), scheme.is_some(), "{text}");
        }
    }

    #[test]
    fn the_scheme_selects_a_socket_file_and_tls() {
        for (text, url, socket_path, is_tls) in [
            ("unix:///run/kv", "unix:///run/kv", Some("/run/kv"), false),
            ("unixs://name:0", "unixs://name:0", Some("name:0"), true),
            ("https://a:1", "https://a:1", None, true),
            ("unix:1", "http://unix:1", None, false),
        ] {
            let endpoint = Endpoint::split(text);
            assert_eq!(endpoint.to_url("http"), url);
            assert_eq!(endpoint.socket_path(), socket_path, "{text}");
            assert_eq!(uses_tls(text), is_tls, "{text}");
        }
    }
}
