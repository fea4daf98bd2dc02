//! A gRPC client for one endpoint of the v3 API. It does not retry or fail over.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{BoxFuture, Either, Ready, ready};
use futures_util::stream::{self, Stream};
use http::uri::PathAndQuery;
use http::{HeaderMap, HeaderValue, Uri};
use hyper_rustls::{HttpsConnector, HttpsConnectorBuilder};
use hyper_util::client::legacy::Client;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::{TokioExecutor, TokioTimer};
use prost::Message;
use quorate_proto as pb;
use quorate_tls::{AnyServer, PemFile, Verifier};
use rustls::ALL_VERSIONS;
use tokio::sync::mpsc;
use tonic::client::Grpc;
use tonic::metadata::MetadataMap;
use tonic::{Request, Status, Streaming};
use tonic_prost::ProstCodec;
use tower_service::Service;

use crate::codec::{Encoded, decode};
use crate::connector::Trust;
use crate::dial;
use crate::headers;
use crate::http1::{Hosts, causes, tls_config};

/// How a [`GrpcClient`] opens and monitors its connection.
#[derive(Clone, Copy, Debug)]
pub struct GrpcSettings {
    /// The limit for establishing a TCP connection.
    pub connect_timeout: Duration,
    /// The silence during a call after which the client checks the connection with a ping.
    pub ping_interval: Duration,
    /// The limit for the response to a ping.
    pub ping_timeout: Duration,
    /// Whether to accept any server certificate.
    pub skips_verification: bool,
    /// Whether to replace a closed connection, which may reach another process at that address.
    /// Otherwise later calls fail with `GrpcClient::CLOSED`.
    pub reconnects: bool,
}

impl Default for GrpcSettings {
    fn default() -> Self {
        Self {
            connect_timeout: Duration::from_secs(5),
            ping_interval: Duration::from_secs(30),
            ping_timeout: Duration::from_secs(20),
            skips_verification: false,
            reconnects: true,
        }
    }
}

/// A v3 client. Clones share one connection, which is opened on demand. Each call carries the
/// header `x-quorate-failover: immediate`, which asks an overloaded member to refuse the call at
/// once, so that the caller can try another member.
#[derive(Clone, Debug)]
pub struct GrpcClient {
    url: Arc<str>,
    grpc: Grpc<Client<Dialer, tonic::body::Body>>,
    metadata: MetadataMap,
}

/// A connector that refuses to dial a second time, unless `reconnects` is set.
#[derive(Clone, Debug)]
struct Dialer {
    inner: Inner,
    reconnects: bool,
    has_dialed: Arc<AtomicBool>,
}

type Inner = HttpsConnector<dial::Dialer>;

impl Service<Uri> for Dialer {
    type Response = <Inner as Service<Uri>>::Response;
    type Error = <Inner as Service<Uri>>::Error;
    type Future =
        Either<<Inner as Service<Uri>>::Future, Ready<Result<Self::Response, Self::Error>>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        self.inner.poll_ready(context)
    }

    fn call(&mut self, uri: Uri) -> Self::Future {
        if self.has_dialed.swap(true, Ordering::Relaxed) && !self.reconnects {
            return Either::Right(ready(Err(io::Error::other(GrpcClient::CLOSED).into())));
        }
        Either::Left(self.inner.call(uri))
    }
}

/// Defines one method for each line of the form `name(Request) -> Response = "Service/Method";`.
macro_rules! unary_methods {
    ($($name:ident($request:ident) -> $response:ident = $path:literal;)*) => {$(
        #[doc = concat!("Calls `", $path, "`.")]
        pub async fn $name(&self, request: pb::$request) -> Result<pb::$response, Status> {
            self.unary(concat!("/etcdserverpb.", $path), request).await
        }
    )*};
}

impl GrpcClient {
    /// Part of the error of a call that was not sent; see [`GrpcSettings::reconnects`].
    pub(crate) const CLOSED: &str = "the connection has closed";

    /// Creates a client for an `http`, `https`, `unix` or `unixs` URL, and reads the TLS files.
    pub fn new(url: &str, trust: &Trust) -> Result<Self, String> {
        Self::with_settings(url, trust, GrpcSettings::default())
    }

    /// Like [`Self::new`], with other than the default settings.
    pub fn with_settings(url: &str, trust: &Trust, settings: GrpcSettings) -> Result<Self, String> {
        let origin =
            dial::uri(url.trim_end_matches('/')).map_err(|error| format!("{url}: {error}"))?;
        let verifier = match origin.scheme_str() {
            Some("http") => Verifier::default(),
            Some("https") if settings.skips_verification => Verifier::default(),
            Some("https") => {
                Verifier::new(&PemFile::read_ca(trust.trusted_ca.as_deref(), "--ca-file")?)?
            }
            _ => return Err(format!("{url}: expected an http, https or unix URL")),
        };
        let pair = match &trust.pair {
            Some((cert, key)) => Some(PemFile::read(cert)?.with_key(&PemFile::read(key)?)?),
            None => None,
        };
        let mut http = HttpConnector::new_with_resolver(Hosts::default());
        http.set_connect_timeout(Some(settings.connect_timeout));
        http.set_nodelay(true);
        let mut tls = tls_config(verifier, pair, ALL_VERSIONS)?;
        if settings.skips_verification {
            let verifier = Arc::new(AnyServer::default());
            tls.dangerous().set_certificate_verifier(verifier);
        }
        let https = HttpsConnectorBuilder::new()
            .with_tls_config(tls)
            .https_or_http()
            .with_server_name_resolver(dial::server_name)
            .enable_http2()
            .wrap_connector(dial::Dialer::for_members(http));
        let client = Client::builder(TokioExecutor::new())
            .timer(TokioTimer::new())
            .http2_only(true)
            .http2_keep_alive_interval(settings.ping_interval)
            .http2_keep_alive_timeout(settings.ping_timeout)
            .build(Dialer {
                inner: https,
                reconnects: settings.reconnects,
                has_dialed: Arc::default(),
            });
        let immediate = (headers::FAILOVER, HeaderValue::from_static("immediate"));
        Ok(Self {
            url: url.into(),
            grpc: Grpc::with_origin(client, origin).max_decoding_message_size(usize::MAX),
            metadata: MetadataMap::from_headers(HeaderMap::from_iter([immediate])),
        })
    }

    pub(crate) fn url(&self) -> &str {
        &self.url
    }

    /// A client on the same connection that adds this metadata, a header value, to every call.
    pub fn with_metadata(&self, name: &'static str, value: &str) -> Result<Self, Status> {
        let invalid = |_| Status::invalid_argument(format!("invalid value for metadata {name}"));
        let mut client = self.clone();
        client
            .metadata
            .insert(name, value.parse().map_err(invalid)?);
        Ok(client)
    }

    /// Replaces all metadata of later calls, including the header for failover.
    pub fn set_headers(&mut self, headers: HeaderMap) {
        self.metadata = MetadataMap::from_headers(headers);
    }

    /// Logs in, and uses the token for later calls.
    pub async fn authenticate(&mut self, user: &str, password: &str) -> Result<(), Status> {
        // etcd refuses a login that carries an expired token.
        self.metadata.remove("token");
        let request = pb::AuthenticateRequest {
            name: user.to_owned(),
            password: password.to_owned(),
        };
        let response: pb::AuthenticateResponse = self
            .unary("/etcdserverpb.Auth/Authenticate", request)
            .await?;
        *self = self.with_metadata("token", &response.token)?;
        Ok(())
    }

    /// Calls a unary method such as `/etcdserverpb.KV/Range`.
    pub async fn unary<Req, Resp>(&self, path: &'static str, request: Req) -> Result<Resp, Status>
    where
        Req: Message + 'static,
        Resp: Message + Default + 'static,
    {
        decode(
            self.unary_encoded(path, request.encode_to_vec().into())
                .await?,
        )
    }

    /// Takes and returns encoded messages, and is boxed, so that it is compiled only once.
    pub(crate) fn unary_encoded(
        &self,
        path: &'static str,
        request: Bytes,
    ) -> BoxFuture<'static, Result<Bytes, Status>> {
        let (mut grpc, request) = (self.grpc.clone(), self.request(request));
        Box::pin(async move {
            let response = grpc.unary(request, PathAndQuery::from_static(path), Encoded);
            Ok(response.await.map_err(explain)?.into_inner())
        })
    }

    /// Calls a streaming method.
    pub async fn streaming<Req, Resp>(
        &self,
        path: &'static str,
        requests: impl Stream<Item = Req> + Send + 'static,
    ) -> Result<Streaming<Resp>, Status>
    where
        Req: Message + 'static,
        Resp: Message + Default + 'static,
    {
        Ok(self
            .streaming_with_metadata(path, requests)
            .await?
            .into_inner())
    }

    /// Like [`Self::streaming`], but keeps the response's metadata.
    pub(crate) async fn streaming_with_metadata<Req, Resp>(
        &self,
        path: &'static str,
        requests: impl Stream<Item = Req> + Send + 'static,
    ) -> Result<tonic::Response<Streaming<Resp>>, Status>
    where
        Req: Message + 'static,
        Resp: Message + Default + 'static,
    {
        let (mut grpc, path) = (self.grpc.clone(), PathAndQuery::from_static(path));
        let response = grpc.streaming(self.request(requests), path, ProstCodec::default());
        response.await.map_err(explain)
    }

    /// Opens a watch stream, and returns the sender for its requests together with its responses.
    ///
    /// This waits for the response headers before any request can be sent. etcd sends its headers
    /// only after the first request, so against etcd it would hang: use [`Self::streaming`] with a
    /// request already queued instead.
    pub async fn watch(
        &self,
    ) -> Result<(mpsc::Sender<pb::WatchRequest>, Streaming<pb::WatchResponse>), Status> {
        let (sender, mut receiver) = mpsc::channel(16);
        let requests = stream::poll_fn(move |context| receiver.poll_recv(context));
        Ok((
            sender,
            self.streaming("/etcdserverpb.Watch/Watch", requests)
                .await?,
        ))
    }

    unary_methods! {
        range(RangeRequest) -> RangeResponse = "KV/Range";
        put(PutRequest) -> PutResponse = "KV/Put";
        delete_range(DeleteRangeRequest) -> DeleteRangeResponse = "KV/DeleteRange";
        txn(TxnRequest) -> TxnResponse = "KV/Txn";
        compact(CompactionRequest) -> CompactionResponse = "KV/Compact";
        lease_grant(LeaseGrantRequest) -> LeaseGrantResponse = "Lease/LeaseGrant";
        lease_revoke(LeaseRevokeRequest) -> LeaseRevokeResponse = "Lease/LeaseRevoke";
        lease_time_to_live(LeaseTimeToLiveRequest) -> LeaseTimeToLiveResponse
            = "Lease/LeaseTimeToLive";
        lease_leases(LeaseLeasesRequest) -> LeaseLeasesResponse = "Lease/LeaseLeases";
    }

    fn request<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        request.metadata_mut().clone_from(&self.metadata);
        request
    }
}

fn explain(status: Status) -> Status {
    match std::error::Error::source(&status) {
        Some(error) => Status::unavailable(causes(error)),
        None => status,
    }
}
