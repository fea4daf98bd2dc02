//! An HTTP/3 client that keeps one connection per endpoint.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};
use std::time::{Duration, Instant};
use std::{fmt, io, mem, thread};

use bytes::{Buf as _, Bytes};
use futures_util::future::select_ok;
use h3::client::{RequestStream, SendRequest};
use h3::error::Code;
use http::header::CONTENT_LENGTH;
use http::{Request, Response, Uri};
use http_body::Frame;
use http_body_util::{BodyExt as _, Full};
use quinn::crypto::rustls::QuicClientConfig;
use quinn::{ClientConfig, Endpoint};
use quorate_util::sync::lock;
use quorate_util::zones::{bare_host, resolvable};
use tokio::net::lookup_host;
use tokio::time::timeout;

use crate::attempt::{AttemptError, ResponseBody};
use crate::dial::socket_path;
use crate::quic::{WINDOW_BYTES, transport_config, varint};

/// How long dropping the client waits for its last packets to be sent.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

pub(super) struct Http3Client {
    config: ClientConfig,
    dial_timeout: Duration,
    /// By host and port.
    connections: Mutex<BTreeMap<String, Connection>>,
}

/// The connection closes when the last clone is dropped.
#[derive(Clone)]
struct Connection {
    quic: Arc<quinn::Connection>,
    requests: SendRequest<h3_quinn::OpenStreams, Bytes>,
}

impl Http3Client {
    pub(super) fn new(
        mut tls: rustls::ClientConfig,
        dial_timeout: Duration,
    ) -> Result<Self, String> {
        tls.alpn_protocols = vec![b"h3".to_vec()];
        let tls = QuicClientConfig::try_from(tls).map_err(|error| error.to_string())?;
        let mut config = ClientConfig::new(Arc::new(tls));
        config.transport_config(transport_config(0, WINDOW_BYTES));
        Ok(Self {
            config,
            dial_timeout,
            connections: Mutex::default(),
        })
    }

    pub(super) async fn request(
        &self,
        request: Request<Full<Bytes>>,
    ) -> Result<Response<ResponseBody>, AttemptError> {
        let (mut head, body) = request.into_parts();
        let Ok(body) = body.collect().await.map(|body| body.to_bytes());
        head.headers.insert(CONTENT_LENGTH, body.len().into());
        let host = head.uri.host().unwrap_or_default();
        let address = format!("{host}:{}", head.uri.port_u16().unwrap_or(443));
        let connected = self.connection(&head.uri, &address).await;
        let mut connection = connected.map_err(|error| AttemptError::new(&error, false))?;
        let mut eviction = Eviction {
            client: self,
            address: Some(address),
        };
        let opened = connection
            .requests
            .send_request(Request::from_parts(head, ()))
            .await;
        let mut stream = opened.map_err(|error| AttemptError::new(&error, false))?;
        // A server may respond without reading the body, so errors in sending it are ignored.
        if body.is_empty() || stream.send_data(body).await.is_ok() {
            let _ = stream.finish().await;
        }
        let response = stream.recv_response().await;
        let response = response.map_err(|error| AttemptError::new(&error, true))?;
        eviction.address = None;
        Ok(response.map(|()| {
            Body {
                stream,
                _connection: connection,
            }
            .boxed()
        }))
    }

    async fn connection(&self, url: &Uri, address: &str) -> io::Result<Connection> {
        if url.scheme_str() != Some("https") || socket_path(url).is_some() {
            return Err(io::Error::other("HTTP/3 needs an https URL"));
        }
        let known = lock(&self.connections).get(address).cloned();
        if let Some(open) = known.filter(|known| known.quic.close_reason().is_none()) {
            return Ok(open);
        }
        let host = bare_host(url.host().unwrap_or_default());
        // Over UDP, a wrong address only causes a timeout, so all addresses are tried at once.
        let attempts = lookup_host(resolvable(address))
            .await?
            .map(|to| Box::pin(self.dial(to, host)));
        let attempts: Vec<_> = attempts.collect();
        if attempts.is_empty() {
            return Err(io::Error::other("the host has no address"));
        }
        let silent = "no QUIC response; check that the member runs with --http3 and that the \
                      firewall allows UDP on this port";
        let first = timeout(self.dial_timeout, select_ok(attempts)).await;
        let quic = first
            .map_err(|_| io::Error::other(silent))??
            .0
            .map_err(io::Error::other)?;
        let started = h3::client::new(h3_quinn::Connection::new(quic.clone())).await;
        let (mut driver, requests) = started.map_err(io::Error::other)?;
        tokio::spawn(async move { driver.wait_idle().await });
        let quic = Arc::new(quic);
        let connection = Connection { quic, requests };
        lock(&self.connections).insert(address.to_owned(), connection.clone());
        Ok(connection)
    }

    /// The outer error is local, such as a missing address family; the inner is the handshake's.
    async fn dial(
        &self,
        to: SocketAddr,
        host: &str,
    ) -> io::Result<Result<quinn::Connection, quinn::ConnectionError>> {
        let any: IpAddr = match to {
            SocketAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
            SocketAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
        };
        let connecting =
            Endpoint::client((any, 0).into())?.connect_with(self.config.clone(), to, host);
        Ok(connecting.map_err(io::Error::other)?.await)
    }
}

impl Drop for Http3Client {
    /// Closes the idle connections, and blocks until the runtime's other threads have sent the
    /// closing packets. Otherwise quoratectl could exit first, and the server would keep each
    /// connection until its idle timeout.
    fn drop(&mut self) {
        let deadline = Instant::now() + CLOSE_TIMEOUT;
        let connections = mem::take(&mut *lock(&self.connections));
        for Connection { quic, requests } in connections.into_values() {
            let idle = Arc::into_inner(quic).filter(|quic| quic.close_reason().is_none());
            let Some(quic) = idle else { continue };
            let sent = quic.stats().udp_tx.datagrams;
            quic.close(varint(Code::H3_NO_ERROR), b"");
            drop(requests);
            while quic.stats().udp_tx.datagrams == sent && Instant::now() < deadline {
                thread::sleep(Duration::from_millis(1));
            }
        }
    }
}

impl fmt::Debug for Http3Client {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Http3Client").finish_non_exhaustive()
    }
}

/// Forgets the connection of a request that failed or timed out. A member that has restarted
/// ignores the packets of its old connections.
struct Eviction<'a> {
    client: &'a Http3Client,
    address: Option<String>,
}

impl Drop for Eviction<'_> {
    fn drop(&mut self) {
        if let Some(address) = &self.address {
            lock(&self.client.connections).remove(address);
        }
    }
}

struct Body {
    stream: RequestStream<h3_quinn::BidiStream<Bytes>, Bytes>,
    _connection: Connection,
}

impl http_body::Body for Body {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<io::Result<Frame<Bytes>>>> {
        self.stream
            .poll_recv_data(context)
            .map(Result::transpose)
            .map_ok(|mut data| Frame::data(data.copy_to_bytes(data.remaining())))
            .map_err(io::Error::other)
    }
}
