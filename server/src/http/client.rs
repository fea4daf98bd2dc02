//! HTTP client for requests to other members and to discovery services.

use std::net::SocketAddr;
use std::path::Path;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;
use std::{io, vec};

use bytes::Bytes;
use http::header::{CONTENT_TYPE, HeaderMap, LOCATION, SERVER};
use http::{Method, Request, StatusCode, Uri};
use http_body_util::{BodyExt as _, Full, Limited};
use hyper_rustls::{HttpsConnector, HttpsConnectorBuilder};
use hyper_util::client::legacy::Client;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::client::legacy::connect::dns::Name;
use hyper_util::rt::{TokioExecutor, TokioTimer};
use quorate_runtime::DnsCache;
use quorate_runtime::tls::{PemFile, Verifier, provider};
use rustls::client::Resumption;
use rustls::sign::SingleCertAndKey;
use rustls::{ALL_VERSIONS, ClientConfig, SupportedProtocolVersion};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tower_service::Service;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// The size limit for a response body.
const ANSWER_BYTES_MAX: usize = 1 << 20;

/// The header that identifies a member list, for use in a long poll.
pub(crate) const MEMBERS_VERSION: &str = "x-quorate-members-version";

/// An HTTP/1 client with a connection pool.
pub(crate) type HttpClient = Client<HttpsConnector<HttpConnector<Hosts>>, Full<Bytes>>;

/// A caching DNS resolver for hyper.
#[derive(Clone, Debug, Default)]
pub(crate) struct Hosts(DnsCache);

impl Service<Name> for Hosts {
    type Response = vec::IntoIter<SocketAddr>;
    type Error = io::Error;
    type Future = Pin<Box<dyn Future<Output = io::Result<Self::Response>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, host: Name) -> Self::Future {
        let names = self.0.clone();
        // The connector replaces port 0 with the URL's port.
        Box::pin(async move { Ok(names.addresses(&format!("{host}:0")).await?.into_iter()) })
    }
}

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
    pub(crate) const fn by(carrier: HttpClient) -> Self {
        Self(carrier)
    }

    /// Sends a request and reads the whole response, within the timeout `patience`.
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
        let asking = async {
            let answer = self.0.request(request).await.map_err(|e| causes(&e))?;
            let (head, body) = answer.into_parts();
            let body = Limited::new(body, ANSWER_BYTES_MAX).collect().await;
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
        let late = |_| format!("timed out after {timeout:?}");
        tokio::time::timeout(timeout, asking).await.map_err(late)?
    }
}

/// Builds a client that, for `https` URLs, checks servers with `verifier` and presents `pair`.
///
/// # Errors
/// The cryptography provider supports no TLS version.
pub(crate) fn carrier(
    mut http: HttpConnector<Hosts>,
    verifier: Verifier,
    pair: Option<Arc<SingleCertAndKey>>,
    versions: &[&'static SupportedProtocolVersion],
) -> Result<HttpClient, String> {
    let tls = tls_config(verifier, pair, versions)?;
    http.enforce_http(false);
    let https = HttpsConnectorBuilder::new()
        .with_tls_config(tls)
        .https_or_http()
        .enable_http1()
        .wrap_connector(http);
    Ok(Client::builder(TokioExecutor::new())
        .pool_timer(TokioTimer::new())
        .build(https))
}

/// The TLS settings of a client that checks servers with `verifier` and presents `pair`.
pub(crate) fn tls_config(
    verifier: Verifier,
    pair: Option<Arc<SingleCertAndKey>>,
    versions: &[&'static SupportedProtocolVersion],
) -> Result<ClientConfig, String> {
    let tls = ClientConfig::builder_with_provider(provider())
        .with_protocol_versions(versions)
        .map_err(|error| error.to_string())?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(verifier));
    let mut tls = match pair {
        Some(pair) => tls.with_client_cert_resolver(pair),
        None => tls.with_no_client_auth(),
    };
    // A resumed session would skip the check for an expired certificate.
    tls.resumption = Resumption::disabled();
    Ok(tls)
}

/// Whether these response headers come from quorate.
pub(crate) fn is_quorate(headers: &HeaderMap) -> bool {
    let server = headers.get(SERVER);
    server.is_some_and(|server| server.as_bytes().starts_with(b"quorate/"))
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
    pub(crate) fn are_whole(body: &Value) -> bool {
        members(body).all(|member| member["clientURLs"].get(0).is_some())
    }
}

fn members(body: &Value) -> impl Iterator<Item = &Value> {
    let members = body.as_array().or_else(|| body["members"].as_array());
    members.into_iter().flatten()
}

/// Formats an error with its chain of sources, because the outermost one says little.
pub(crate) fn causes(error: &(dyn std::error::Error + 'static)) -> String {
    let mut text = error.to_string();
    let mut source = error.source();
    while let Some(error) = source {
        let more = error.to_string();
        if !text.contains(&more) {
            text = format!("{text}: {more}");
        }
        source = error.source();
    }
    text
}
