//! HTTP client for requests to other members and to discovery services.

use std::path::Path;
use std::time::Duration;

use http::header::{CONTENT_TYPE, LOCATION};
use http::{Method, Request, StatusCode, Uri};
use http_body_util::{BodyExt as _, Full, Limited};
use hyper_util::client::legacy::connect::HttpConnector;
use quorate_tls::{PemFile, Verifier};
use rustls::ALL_VERSIONS;
use serde_json::Value;

use crate::headers::MEMBERS_VERSION;
use crate::http1::{Hosts, HttpClient, carrier as build_http_client, causes, is_quorate};
use crate::watch::etcd_index;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

const RESPONSE_BYTES_MAX: usize = 1 << 20;

/// Sends requests and parses their JSON responses.
#[derive(Clone, Debug)]
pub struct ApiClient(HttpClient);

/// A parsed response.
#[derive(Clone, Debug)]
pub struct ApiResponse {
    /// The HTTP status.
    pub status: StatusCode,
    /// The target of a redirect, possibly relative.
    pub location: Option<String>,
    /// `X-Etcd-Index`, or 0 if it is absent.
    pub index: u64,
    /// Whether the server is quorate rather than etcd.
    pub is_quorate: bool,
    /// The [`MEMBERS_VERSION`] header.
    pub members_version: Option<String>,
    /// Null if the body is not JSON.
    pub body: Value,
}

impl ApiResponse {
    /// The etcd error code, if the response is an error.
    pub fn error(&self) -> Option<u64> {
        self.body["errorCode"].as_u64()
    }
}

impl ApiClient {
    /// Creates a client that trusts the CAs in `trusted_ca`, or else the system's. They are read
    /// only if `uses_tls`, and this fails if they cannot be.
    pub fn new(uses_tls: bool, trusted_ca: Option<&Path>) -> Result<Self, String> {
        let verifier = if uses_tls {
            Verifier::new(&PemFile::read_ca(trusted_ca, "--trusted-ca-file")?)?
        } else {
            Verifier::default()
        };
        let mut http = HttpConnector::new_with_resolver(Hosts::default());
        http.set_connect_timeout(Some(CONNECT_TIMEOUT));
        Ok(Self(build_http_client(http, verifier, None, ALL_VERSIONS)?))
    }

    /// Wraps an existing HTTP client.
    pub const fn from_client(client: HttpClient) -> Self {
        Self(client)
    }

    /// Sends a request and reads the whole response, within `timeout`. An error is one line.
    pub async fn ask(
        &self,
        method: Method,
        url: &str,
        form: &str,
        timeout: Duration,
    ) -> Result<ApiResponse, String> {
        let uri: Uri = url.parse().map_err(|error| format!("{url}: {error}"))?;
        let mut request = Request::builder().method(method).uri(uri);
        if !form.is_empty() {
            request = request.header(CONTENT_TYPE, "application/x-www-form-urlencoded");
        }
        let request = request.body(Full::from(form.to_owned()));
        let request = request.expect("a method, a URI and a header");
        let exchange = async {
            let response = self.0.request(request).await.map_err(|e| causes(&e))?;
            let (head, body) = response.into_parts();
            let body = Limited::new(body, RESPONSE_BYTES_MAX).collect().await;
            let body = body.map_err(|error| causes(&*error))?.to_bytes();
            let text = |name: &str| Some(head.headers.get(name)?.to_str().ok()?.to_owned());
            Ok(ApiResponse {
                status: head.status,
                location: text(LOCATION.as_str()).filter(|_| head.status.is_redirection()),
                is_quorate: is_quorate(&head.headers),
                members_version: text(MEMBERS_VERSION),
                index: etcd_index(&head.headers).unwrap_or(0),
                body: serde_json::from_slice(&body).unwrap_or(Value::Null),
            })
        };
        let timed_out = |_| format!("timed out after {timeout:?}");
        tokio::time::timeout(timeout, exchange)
            .await
            .map_err(timed_out)?
    }
}
