//! The pooled HTTP/1 client on which requests to members, discovery services and S3 are built.

use std::sync::Arc;

use bytes::Bytes;
use http::header::{HeaderMap, SERVER};
use http_body_util::Full;
use hyper_rustls::{HttpsConnector, HttpsConnectorBuilder};
use hyper_util::client::legacy::Client;
use hyper_util::rt::{TokioExecutor, TokioTimer};
use quorate_tls::{Verifier, provider};
use rustls::client::Resumption;
use rustls::sign::SingleCertAndKey;
use rustls::{ClientConfig, SupportedProtocolVersion};

pub use crate::dial::Hosts;
use crate::dial::{Dialer, server_name};

/// An HTTP/1 client with a connection pool.
pub type HttpClient = Client<HttpsConnector<Dialer>, Full<Bytes>>;

/// Builds a pooled HTTP/1 client that, for `https` URLs, checks servers with `verifier` and
/// presents `pair`. Fails if the cryptography provider supports no TLS version.
pub fn carrier(
    dialer: impl Into<Dialer>,
    verifier: Verifier,
    pair: Option<Arc<SingleCertAndKey>>,
    versions: &[&'static SupportedProtocolVersion],
) -> Result<HttpClient, String> {
    Ok(with_tls(
        dialer.into(),
        tls_config(verifier, pair, versions)?,
    ))
}

pub(crate) fn with_tls(dialer: Dialer, tls: ClientConfig) -> HttpClient {
    let https = HttpsConnectorBuilder::new()
        .with_tls_config(tls)
        .https_or_http()
        .with_server_name_resolver(server_name)
        .enable_http1()
        .wrap_connector(dialer);
    Client::builder(TokioExecutor::new())
        .pool_timer(TokioTimer::new())
        .build(https)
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
pub fn is_quorate(headers: &HeaderMap) -> bool {
    let server = headers.get(SERVER);
    server.is_some_and(|server| server.as_bytes().starts_with(b"quorate/"))
}

/// Formats an error with its chain of sources, because the outermost one says little.
pub fn causes(error: &(dyn std::error::Error + 'static)) -> String {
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
