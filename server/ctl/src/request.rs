//! Builds HTTP requests and decodes their responses.

use std::fmt::Display;
use std::time::Duration;

use bytes::Bytes;
use http::header::{CONNECTION, CONTENT_TYPE};
use http::{HeaderMap, HeaderValue, Method, StatusCode};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_encode};
use quorate_client::Outgoing;
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::error::{Error, Result, exit};

const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC
    .remove(b'/')
    .remove(b'-')
    .remove(b'_')
    .remove(b'.');

#[derive(Clone)]
pub(crate) struct Request {
    method: Method,
    pub(crate) target: String,
    body: String,
    is_json: bool,
    /// Whether its connection is not kept for another request.
    pub(crate) closes: bool,
    pub(crate) timeout: Option<Duration>,
}

impl Request {
    pub(crate) fn new(method: Method, path: impl AsRef<[u8]>) -> Self {
        Self {
            method,
            target: escape(path),
            body: String::new(),
            is_json: false,
            closes: false,
            timeout: None,
        }
    }

    pub(crate) fn get(path: &str) -> Self {
        Self::new(Method::GET, path)
    }

    /// Asks whether a member serves requests. One that has reached its quota counts as healthy.
    pub(crate) fn health() -> Self {
        Self::get("/health").query("exclude", "NOSPACE")
    }

    /// A request for a key. `..` is resolved here, so that a key cannot name another route.
    pub(crate) fn key(method: Method, key: &str) -> Self {
        Self::new(method, format!("/v2/keys{}", clean_path(key)))
    }

    pub(crate) fn query(mut self, name: &str, value: impl Display) -> Self {
        let separator = if self.target.contains('?') { '&' } else { '?' };
        self.target += &format!("{separator}{name}={}", escape(value.to_string()));
        self
    }

    /// Adds a parameter unless it is zero, empty or false, which etcdctl treats as not given.
    pub(crate) fn query_if_set<T: Display + Default + PartialEq>(
        self,
        name: &str,
        value: T,
    ) -> Self {
        if value == T::default() {
            self
        } else {
            self.query(name, value)
        }
    }

    pub(crate) fn form(mut self, name: &str, value: impl AsRef<[u8]>) -> Self {
        let separator = if self.body.is_empty() { "" } else { "&" };
        self.body += &format!("{separator}{name}={}", escape(value));
        self
    }

    pub(crate) fn json(self, body: &Value) -> Self {
        Self {
            body: body.to_string(),
            is_json: true,
            ..self
        }
    }

    /// Replaces `--total-timeout` for this request.
    pub(crate) fn timeout(self, timeout: Duration) -> Self {
        Self {
            timeout: Some(timeout),
            ..self
        }
    }

    /// The equivalent curl command. JSON bodies are left out because they may hold passwords.
    pub(crate) fn curl(&self, endpoint: &str) -> String {
        let command = format!("curl -X {} '{endpoint}{}'", self.method, self.target);
        if self.is_json || self.body.is_empty() {
            return command;
        }
        format!("{command} -d '{}'", self.body)
    }

    pub(crate) fn into_outgoing(self, mut headers: HeaderMap) -> Result<Outgoing> {
        let kind = if self.is_json {
            "application/json"
        } else {
            "application/x-www-form-urlencoded"
        };
        if !self.body.is_empty() {
            headers.insert(CONTENT_TYPE, HeaderValue::from_static(kind));
        }
        if self.closes {
            headers.insert(CONNECTION, HeaderValue::from_static("close"));
        }
        let target = self.target.parse();
        let target = target.map_err(|error| Error::new(format!("invalid request: {error}")))?;
        Ok(Outgoing::new(
            self.method,
            target,
            headers,
            self.body.into(),
        ))
    }
}

pub(crate) fn clean_path(path: &str) -> String {
    let mut names = Vec::new();
    for name in path.split('/') {
        match name {
            "" | "." => {}
            ".." => drop(names.pop()),
            _ => names.push(name),
        }
    }
    if path.ends_with('/') {
        names.push("");
    }
    format!("/{}", names.join("/"))
}

fn escape(text: impl AsRef<[u8]>) -> String {
    percent_encode(text.as_ref(), ESCAPED).to_string()
}

pub(crate) struct Response {
    pub(crate) status: StatusCode,
    pub(crate) headers: HeaderMap,
    pub(crate) body: Bytes,
}

impl Response {
    pub(crate) fn success(self) -> Result<Self> {
        if self.status.is_success() {
            Ok(self)
        } else {
            Err(self.error())
        }
    }

    pub(crate) fn json<T: DeserializeOwned>(&self) -> Result<T> {
        if !self.status.is_success() {
            return Err(self.error());
        }
        decode(&self.body)
    }

    /// Like [`Response::json`], for an `/admin` route that etcd lacks.
    pub(crate) fn admin_json<T: DeserializeOwned>(&self) -> Result<T> {
        if self.status == StatusCode::NOT_FOUND {
            let message = "this command needs a server of quorate 0.6.0 or later";
            return Err(Error::new(message).with_exit(exit::REQUEST_FAILED));
        }
        self.json()
    }

    fn unexpected_status(&self) -> String {
        let body = String::from_utf8_lossy(&self.body).to_ascii_lowercase();
        let hint = match self.status.as_u16() {
            400 if body.contains("https") => {
                "; the server expects TLS, so use an https:// endpoint"
            }
            404 => {
                "; the server does not serve this route. This command needs the v2 API, which \
                 --enable-v2=false turns off; `quoratectl --help` also lists the v3 commands"
            }
            _ => "",
        };
        format!("unexpected status code {}{hint}", self.status.as_u16())
    }

    pub(crate) fn error(&self) -> Error {
        if let Some(error) = Error::from_document(&self.body) {
            return error;
        }
        let document: Value = serde_json::from_slice(&self.body).unwrap_or_default();
        let mut message = match document["message"].as_str() {
            Some(message) => message.to_owned(),
            None => self.unexpected_status(),
        };
        // For unknown, duplicate and removed members, etcd's message already is the reason.
        let is_explained = matches!(self.status.as_u16(), 404 | 409 | 410);
        if !is_explained && let Some(reason) = self.headers.get("x-quorate-reason") {
            let reason = String::from_utf8_lossy(reason.as_bytes());
            // Like etcd, a member calls every other refused change an "Internal Server Error".
            message = if self.status.canonical_reason() == Some(&message) {
                reason.into_owned()
            } else {
                format!("{message}: {reason}")
            };
        }
        if self.status.is_server_error() {
            return Error::unavailable(message);
        }
        Error::new(message).with_exit(exit::REQUEST_FAILED)
    }
}

/// Parses JSON that may be nested more deeply than `serde_json` allows by default.
pub(crate) fn decode<T: DeserializeOwned>(body: &[u8]) -> Result<T> {
    quorate_backup::json::parse(body).map_err(|error| {
        Error::new(format!(
            "invalid response ({error}); check that the endpoint is a client URL"
        ))
        .with_exit(exit::REQUEST_FAILED)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_stay_inside_the_keys_api() {
        let request = Request::key(Method::GET, "../../members//a?b%").query("x", "&");
        assert_eq!(request.target, "/v2/keys/members/a%3Fb%25?x=%26");
    }

    #[test]
    fn excessive_nesting_is_an_error() {
        let brackets_in_a_string = format!(r#""\"{}""#, "[".repeat(100_000));
        assert!(decode::<Value>(brackets_in_a_string.as_bytes()).is_ok());
        assert!(decode::<Value>(&vec![b'['; 100_000]).is_err());
    }
}
