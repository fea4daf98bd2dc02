//! Parses and validates the IDs and bodies of membership requests, with etcd's error messages.

use http::request::Parts;
use http::{HeaderValue, StatusCode, header};
use quorate_core::NodeId;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value};

use crate::http::body_reader::ByteBody;
use crate::http::reply::Failure;
use crate::member::Member;

pub(super) struct Fields(Map<String, Value>);

impl Fields {
    pub(super) async fn read(
        member: &Member,
        head: &Parts,
        body: impl ByteBody,
    ) -> Result<Self, Failure> {
        let kind = head.headers.get(header::CONTENT_TYPE);
        let kind = media_type(&String::from_utf8_lossy(
            kind.map_or(b"", HeaderValue::as_bytes),
        ));
        if kind != "application/json" {
            let text = format!("Bad Content-Type {kind}, accept application/json");
            return Err(Failure::new(StatusCode::UNSUPPORTED_MEDIA_TYPE, text));
        }
        Self::parse(&member.read_json(head, body).await?)
    }

    fn parse(body: &[u8]) -> Result<Self, Failure> {
        if body.trim_ascii().is_empty() {
            return Err(Failure::bad("unexpected end of JSON input"));
        }
        serde_json::from_slice(body)
            .map(Self)
            .map_err(|error| Failure::bad(error.to_string()))
    }

    /// As in Go, names are case-insensitive, and a missing or null field has its default value.
    pub(super) fn get<T: DeserializeOwned + Default>(&self, name: &str) -> Result<T, Failure> {
        match self
            .0
            .iter()
            .find(|(key, _)| key.eq_ignore_ascii_case(name))
        {
            None | Some((_, Value::Null)) => Ok(T::default()),
            Some((_, value)) => T::deserialize(value).map_err(|e| Failure::bad(e.to_string())),
        }
    }

    pub(super) fn peer_urls(&self) -> Result<Vec<String>, Failure> {
        let mut urls: Vec<String> = self.get("peerURLs")?;
        if urls.is_empty() {
            return Err(Failure::bad("no valid URLs given"));
        }
        for url in &mut urls {
            *url = url.trim().to_owned();
            check_url(url).map_err(Failure::bad)?;
        }
        urls.sort();
        urls.dedup();
        Ok(urls)
    }
}

/// Like etcd, normalizes the media type only if it has parameters.
fn media_type(header: &str) -> String {
    match header.split_once(';') {
        None => header.to_owned(),
        Some((kind, _)) => kind.trim().to_lowercase(),
    }
}

fn check_url(url: &str) -> Result<(), String> {
    if url.starts_with(|first: char| !first.is_ascii_alphabetic())
        && url
            .split('/')
            .next()
            .is_some_and(|first| first.contains(':'))
    {
        let description = "first path segment in URL cannot contain colon";
        return Err(format!("parse {url:?}: {description}"));
    }
    let scheme = format!("URL scheme must be http, https, unix, or unixs: {url}");
    let (kind, rest) = url.split_once("://").ok_or_else(|| scheme.clone())?;
    match kind {
        "http" | "https" => {}
        "unix" | "unixs" => return Ok(()),
        _ => return Err(scheme),
    }
    let host = rest.find(['/', '?', '#']).map_or(rest, |end| &rest[..end]);
    let port = host.rsplit_once(':').map(|(_, port)| port);
    let Some(port) = port.filter(|port| !port.contains(']')) else {
        return Err(format!(
            "URL address does not have the form \"host:port\": {url}"
        ));
    };
    if !port.bytes().all(|byte| byte.is_ascii_digit()) {
        let port = format!(":{port}");
        return Err(format!("parse {url:?}: invalid port {port:?} after host"));
    }
    if rest[host.len()..].starts_with('/') {
        return Err(format!("URL must not contain a path: {url}"));
    }
    Ok(())
}

pub(super) fn parse_id(rest: &[u8]) -> Result<NodeId, Failure> {
    let text = String::from_utf8_lossy(rest.strip_prefix(b"/").unwrap_or(rest)).into_owned();
    // `from_str_radix` accepts a sign, but etcd does not.
    let digits = text.bytes().all(|b| b.is_ascii_hexdigit());
    match u64::from_str_radix(&text, 16) {
        Ok(id) if digits => Ok(NodeId(id)),
        Ok(_) | Err(_) => Err(unknown(&text)),
    }
}

pub(super) fn unknown(id: &str) -> Failure {
    Failure::missing(format!("No such member: {id}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_urls_get_etcds_messages() {
        for good in [
            "http://127.0.0.1:9",
            "https://[::1]:2380",
            "unix://localhost:1",
        ] {
            assert_eq!(check_url(good), Ok(()), "{good}");
        }
        let scheme = "URL scheme must be http, https, unix, or unixs: ";
        let port = "URL address does not have the form \"host:port\": ";
        for (url, expected_text) in [
            ("foo", scheme),
            ("ftp://127.0.0.1:9", scheme),
            ("http://127.0.0.1", port),
            ("http://[::1]", port),
            ("http://127.0.0.1:9/path", "URL must not contain a path: "),
        ] {
            assert_eq!(check_url(url), Err(format!("{expected_text}{url}")));
        }
    }

    #[test]
    fn unparsable_urls_get_gos_messages() {
        assert_eq!(
            check_url("127.0.0.1:2380"),
            Err(
                "parse \"127.0.0.1:2380\": first path segment in URL cannot contain colon"
                    .to_owned()
            )
        );
        assert_eq!(
            check_url("http://127.0.0.1:x"),
            Err("parse \"http://127.0.0.1:x\": invalid port \":x\" after host".to_owned())
        );
    }

    #[test]
    fn the_type_is_taken_as_it_is_unless_parameters_follow() {
        for (header, kind) in [
            ("application/json", "application/json"),
            ("Application/JSON; charset=utf-8", "application/json"),
            ("Text/Plain", "Text/Plain"),
            ("", ""),
        ] {
            assert_eq!(media_type(header), kind);
        }
    }

    #[test]
    fn urls_are_read_as_go_reads_them() {
        let read = |text: &str| {
            Fields::parse(text.as_bytes())
                .ok()?
                .get::<Vec<String>>("peerURLs")
                .ok()
        };
        let one = Some(vec!["a".to_owned()]);
        assert_eq!(read(r#"{"peerURLs": ["a"], "name": 7}"#), one);
        assert_eq!(read(r#"{"PeerURLs": ["a"]}"#), one);
        assert_eq!(read(r#"{"peerURLs": null}"#), Some(vec![]));
        assert_eq!(read("{}"), Some(vec![]));
        for bad in ["", "[]", "{", "{} x", r#"{"peerURLs": "a"}"#] {
            assert!(read(bad).is_none(), "{bad}");
        }
    }

    #[test]
    fn ids_are_hexadecimal() {
        assert_eq!(parse_id(b"/00fF").ok(), Some(NodeId(255)));
        for bad in [&b"/xyz"[..], b"/+f", b"/f/", b"/", b"/12345678901234567"] {
            assert!(parse_id(bad).is_err(), "{}", bad.escape_ascii());
        }
    }
}
