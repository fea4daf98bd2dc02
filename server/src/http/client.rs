//! HTTP client for requests to other members and to discovery services.

use std::path::Path;
use std::time::Duration;

use http::header::{CONTENT_TYPE, LOCATION};
use http::{Method, Request, StatusCode, Uri};
use http_body_util::{BodyExt as _, Full, Limited};
use hyper_util::client::legacy::connect::HttpConnector;
use quorate_client::http1::{Hosts, HttpClient, carrier, causes, is_quorate};
use quorate_runtime::tls::{PemFile, Verifier};
use rustls::ALL_VERSIONS;
use serde::{Deserialize, Serialize};
use serde_json::Value;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// The size limit for a response body.
const RESPONSE_BYTES_MAX: usize = 1 << 20;

/// The header that identifies a member list, for use in a long poll.
pub(crate) const MEMBERS_VERSION: &str = "x-quorate-members-version";

/// Sends requests and parses their JSON responses.
#[derive(Clone, Debug)]
pub(crate) struct ApiClient(HttpClient);

/// A parsed response.
#[derive(Clone, Debug)]
pub(crate) struct Answer {
    pub(crate) status: StatusCode,
    /// The target of a redirect, possibly relative.
    pub(crate) location: Option<String>,
    /// `X-Etcd-Index`, or 0 if it is absent.
    pub(crate) index: u64,
    /// Whether the server is quorate rather than etcd.
    pub(crate) is_quorate: bool,
    /// The [`MEMBERS_VERSION`] header.
    pub(crate) members_version: Option<String>,
    /// Null if the body is not JSON.
    pub(crate) body: Value,
}

impl ApiClient {
    /// Creates a client that trusts the CAs in `trusted_ca`, or else the system's. They are read
    /// only if `uses_tls`.
    ///
    /// # Errors
    ///
    /// The CAs cannot be read.
    pub(crate) fn new(uses_tls: bool, trusted_ca: Option<&Path>) -> Result<Self, String> {
        let verifier = if uses_tls {
            Verifier::new(&PemFile::read_ca(trusted_ca, "--trusted-ca-file")?)?
        } else {
            Verifier::default()
        };
        let mut http = HttpConnector::new_with_resolver(Hosts::default());
        http.set_connect_timeout(Some(CONNECT_TIMEOUT));
        Ok(Self(carrier(http, verifier, None, ALL_VERSIONS)?))
    }

    /// Wraps an existing HTTP client.
    pub(crate) const fn from_client(client: HttpClient) -> Self {
        Self(client)
    }

    /// Sends a request and reads the whole response, within `timeout`.
    ///
    /// # Errors
    ///
    /// A one-line message if the request fails or times out.
    pub(crate) async fn ask(
        &self,
        method: Method,
        url: &str,
        form: &str,
        timeout: Duration,
    ) -> Result<Answer, String> {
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
            let index = head.headers.get("X-Etcd-Index");
            let location = head
                .headers
                .get(LOCATION)
                .filter(|_| head.status.is_redirection());
            Ok(Answer {
                status: head.status,
                location: location
                    .and_then(|url| url.to_str().ok())
                    .map(str::to_owned),
                is_quorate: is_quorate(&head.headers),
                members_version: head
                    .headers
                    .get(MEMBERS_VERSION)
                    .and_then(|version| Some(version.to_str().ok()?.to_owned())),
                index: index
                    .and_then(|index| index.to_str().ok()?.parse().ok())
                    .unwrap_or(0),
                body: serde_json::from_slice(&body).unwrap_or(Value::Null),
            })
        };
        let timed_out = |_| format!("timed out after {timeout:?}");
        tokio::time::timeout(timeout, exchange)
            .await
            .map_err(timed_out)?
    }
}

/// The member URLs in a response from `/v2/members` or a peer's `/members`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct MemberUrls {
    #[serde(rename = "PeerURLs")]
    pub(crate) peers: Vec<String>,
    #[serde(rename = "ClientURLs")]
    pub(crate) clients: Vec<String>,
}

impl MemberUrls {
    pub(crate) fn read(body: &Value) -> Self {
        let urls = |kind: &str| {
            let urls = members(body).flat_map(|member| member[kind].as_array());
            let urls = urls.flatten().filter_map(Value::as_str);
            urls.map(str::to_owned).collect()
        };
        Self {
            peers: urls("peerURLs"),
            clients: urls("clientURLs"),
        }
    }

    /// Whether every member in the response has published its client URLs.
    pub(crate) fn all_have_client_urls(body: &Value) -> bool {
        members(body).all(|member| member["clientURLs"].get(0).is_some())
    }
}

fn members(body: &Value) -> impl Iterator<Item = &Value> {
    let members = body.as_array().or_else(|| body["members"].as_array());
    members.into_iter().flatten()
}
