//! Sends JSON requests to other members and to the Kubernetes API.

use std::fmt;
use std::sync::Mutex;
use std::time::Duration;

use bytes::Bytes;
use http::header::{AUTHORIZATION, CONTENT_TYPE};
use http::{Method, Request, StatusCode};
use http_body_util::{BodyExt as _, Full, Limited};
use quorate_tls::Source;
use quorate_util::sync::lock;
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::time::timeout;

use crate::connector::{Connector, Trust};
use crate::http1::{HttpClient, causes};

const TIMEOUT: Duration = Duration::from_secs(3);
const RESPONSE_BYTES_MAX: usize = 1 << 20;

/// An HTTP client that follows changes to its TLS files.
pub struct JsonClient {
    connector: Connector,
    /// The contents of the TLS files when they were last read, and the client built from them.
    current: Mutex<Option<(<Connector as Source>::Read, HttpClient)>>,
}

impl fmt::Debug for JsonClient {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("JsonClient").field(&self.connector).finish()
    }
}

impl JsonClient {
    /// Creates a client that reads its TLS files at the first request.
    pub fn new(trust: Trust) -> Self {
        let connector = Connector {
            trust,
            tls_versions: rustls::ALL_VERSIONS.to_vec(),
            dial_timeout: Some(TIMEOUT),
            write_timeout: Some(TIMEOUT),
        };
        Self {
            connector,
            current: Mutex::default(),
        }
    }

    /// Reads the TLS files, and returns the cached client unless they have changed.
    fn client(&self) -> Result<HttpClient, String> {
        let files = self.connector.read()?;
        let mut current = lock(&self.current);
        if let Some((_, client)) = current.as_ref().filter(|(known, _)| *known == files) {
            return Ok(client.clone());
        }
        let client = self.connector.make(&files)?;
        *current = Some((files, client.clone()));
        Ok(client)
    }

    /// Sends a GET, with a bearer token if there is one, and parses the response.
    pub async fn get<T: DeserializeOwned>(
        &self,
        url: &str,
        token: Option<&str>,
    ) -> Result<T, String> {
        let (status, body) = self.send(Method::GET, url, token, &Value::Null).await?;
        parse(status, &body).map_err(|error| format!("GET {url}: {error}"))
    }

    /// Whether a GET gets a successful response.
    pub(crate) async fn succeeds(&self, url: &str) -> bool {
        let response = self.send(Method::GET, url, None, &Value::Null).await;
        response.is_ok_and(|(status, _)| status.is_success())
    }

    /// A null `body` is not sent.
    pub(crate) async fn send(
        &self,
        method: Method,
        url: &str,
        token: Option<&str>,
        body: &Value,
    ) -> Result<(StatusCode, Bytes), String> {
        let mut request = Request::builder().method(&method).uri(url);
        if let Some(token) = token {
            request = request.header(AUTHORIZATION, format!("Bearer {token}"));
        }
        let request = if body.is_null() {
            request.body(Full::default())
        } else {
            let kind = if method == Method::PATCH {
                "application/merge-patch+json"
            } else {
                "application/json"
            };
            let request = request.header(CONTENT_TYPE, kind);
            request.body(Full::from(body.to_string()))
        };
        let exchange = async {
            let request = request.map_err(|e| causes(&e))?;
            let response = self.client()?.request(request).await;
            let (head, body) = response.map_err(|e| causes(&e))?.into_parts();
            let body = Limited::new(body, RESPONSE_BYTES_MAX).collect().await;
            let body = body.map_err(|error| causes(&*error))?;
            Ok((head.status, body.to_bytes()))
        };
        let result = timeout(TIMEOUT, exchange).await;
        let result = result.unwrap_or_else(|_| Err(format!("timed out after {TIMEOUT:?}")));
        result.map_err(|error| format!("{method} {url}: {error}"))
    }
}

/// Parses a successful response. For any other, the error has its status and its field `message`.
pub(crate) fn parse<T: DeserializeOwned>(status: StatusCode, body: &[u8]) -> Result<T, String> {
    if !status.is_success() {
        let body: Value = serde_json::from_slice(body).unwrap_or_default();
        let message = body["message"].as_str().unwrap_or_default();
        return Err(format!("{status} {message}"));
    }
    serde_json::from_slice(body).map_err(|error| error.to_string())
}
