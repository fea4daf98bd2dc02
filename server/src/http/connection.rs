//! Serves one connection: detects TLS, HTTP/1.1 or HTTP/2 from its first bytes, and limits header
//! size, idle time and write buffers, so that a slow client delays only itself.

use std::convert::Infallible;
use std::error::Error;
use std::future::{pending, poll_fn};
use std::io;
use std::pin::pin;
use std::sync::{Arc, Mutex};
use std::task::Poll;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{BoxFuture, Either};
use http::header::ALT_SVC;
use http::{HeaderValue, Request, Response};
use http_body_util::BodyExt as _;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use rustls::pki_types::CertificateDer;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tracing::debug;

use super::accept::Arrival;
use super::cross_site::{Certified, OverTls};
use super::handle::Connection;
use super::http2;
use super::incoming::Incoming;
use super::meter::{BUFFER_BYTES_MAX, MeteredStream};
use super::outgoing::Outgoing;
use super::quirks::lenient::LenientStream;
use super::reply::{self, Reply};
use super::streaming::Streamed;
use super::wake_filter::filtered;
use super::websocket::{Messages, Upgrade};
use crate::admission::{Charge, lock};
use crate::config::Http2Options;
use crate::net::socket::Stream;
use crate::tls::{CommonName, DeferredTls};

/// The fixed charge of a new TCP connection, and what each further protocol adds.
const CONNECTION_BYTES: usize = 16 << 10;
const TLS_BYTES: usize = 16 << 10;
const HTTP2_BYTES: usize = 8 << 10;
const WEBSOCKET_BYTES: usize = 16 << 10;

/// How long a connection may wait for a complete request head, whether it is idle or the head is
/// arriving slowly.
pub(super) const HEAD_TIMEOUT: Duration = Duration::from_secs(75);

/// The longest headers of HTTP/2 and HTTP/3, after decompression.
pub(super) const HEADER_LIST_BYTES: u32 = 64 << 10;

/// The HTTP/2 connection preface (RFC 9113 §3.4).
const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

/// The length of the preface's prefix that no valid HTTP/1 request starts with.
const PREFACE_PREFIX_LEN: usize = 6;

/// The first byte of a TLS handshake record (RFC 8446 §5.1). No HTTP request starts with it.
const TLS_HANDSHAKE_BYTE: u8 = 22;

/// At shutdown, how long a new connection may take to send its first bytes, so that a request
/// already in transit is served rather than cut off.
const SHUTDOWN_GRACE: Duration = Duration::from_millis(100);

pub(super) type BoxError = Box<dyn Error + Send + Sync>;

/// Responds to the requests that listeners receive.
pub(crate) trait Handler: Clone + Send + Sync + 'static {
    /// Responds to one request.
    fn handle<'a>(
        &'a self,
        request: Request<Incoming>,
        connection: &'a Connection,
    ) -> BoxFuture<'a, Reply>;

    /// Whether an HTTP/1 request to `path` is canceled when its client closes the sending side.
    fn cancels_on_eof(&self, path: &str) -> bool;

    /// The handler for `--listen-client-http-urls`.
    #[must_use]
    fn for_http_urls(&self) -> Self;

    /// How long a new HTTP/2 connection waits for the server's preface, if at all.
    fn handshake_delay(&self) -> Option<Duration>;
}

/// A request body that a streaming response can keep reading.
pub(crate) trait RequestBody:
    http_body::Body<Data = Bytes, Error: Send> + Unpin + Send + 'static
{
}

impl<B: http_body::Body<Data = Bytes, Error: Send> + Unpin + Send + 'static> RequestBody for B {}

/// What the connections of one listener share.
#[derive(Clone)]
pub(super) struct Service<H> {
    pub(super) handler: Arc<H>,
    /// Whether plain HTTP is allowed.
    pub(super) http: bool,
    /// Present if TLS is allowed.
    pub(super) tls: Option<DeferredTls>,
    pub(super) http2: Http2Options,
    /// Advertises HTTP/3 to TLS clients.
    pub(super) alt_svc: Option<HeaderValue>,
    pub(super) stop: watch::Receiver<bool>,
}

/// Serves a connection until it ends or is evicted.
pub(super) async fn connection(
    arrival: Arrival,
    handle: Connection,
    service: Service<impl Handler>,
) {
    // Until its protocol is known, the connection is charged for the most expensive one that the
    // listener allows.
    let tls_bytes = if service.tls.is_some() { TLS_BYTES } else { 0 };
    let bytes = CONNECTION_BYTES + HTTP2_BYTES + tls_bytes;
    let serve = |charge| {
        drop(arrival.turn);
        let session = Session::new(service, handle.clone());
        serve(arrival.stream, session, charge)
    };
    handle.run(bytes, serve).await;
    drop(arrival.slot);
}

async fn serve(mut stream: Stream, session: Session<impl Handler>, mut charge: Charge) {
    let detection = timeout(HEAD_TIMEOUT, detect_protocol(&mut stream));
    let Some(Ok(Ok(protocol))) = session.until_shutdown(detection).await else {
        return;
    };
    let served = match protocol {
        // Boxed, or every connection's future would be as large as a TLS one.
        Protocol::Tls if session.service.tls.is_some() => {
            Box::pin(serve_tls(stream, session, &mut charge)).await
        }
        Protocol::Http2 => {
            charge.resize(CONNECTION_BYTES + HTTP2_BYTES);
            Box::pin(http2::serve(stream, session)).await
        }
        Protocol::Http1 | Protocol::Tls => {
            charge.resize(CONNECTION_BYTES);
            serve_http1(stream, session).await
        }
    };
    if let Err(error) = served {
        debug!(%error, "connection failed");
    }
}

async fn serve_tls(
    mut stream: Stream,
    mut session: Session<impl Handler>,
    charge: &mut Charge,
) -> Result<(), BoxError> {
    let handshake = Arc::new(Mutex::new(session.connection.record().charge(0)));
    stream.observe(Arc::<Mutex<Charge>>::downgrade(&handshake));
    let accepted = async {
        let loaded = timeout(HEAD_TIMEOUT, session.service.tls.as_ref()?.wait());
        loaded.await.ok()?.accept(stream).await
    };
    let accepted = session.until_shutdown(accepted).await;
    drop(handshake);
    let Some(Some(secured)) = accepted else {
        return Ok(());
    };
    session.on_tls(secured.name);
    let (_, state) = secured.stream.get_ref();
    let revoked = session.revocation_of(state.peer_certificates().map(<[_]>::to_vec));
    let serve = if secured.is_http_2 {
        Either::Left(http2::serve(secured.stream, session))
    } else {
        charge.resize(CONNECTION_BYTES + TLS_BYTES);
        Either::Right(serve_http1(secured.stream, session))
    };
    tokio::select! {
        biased;
        () = revoked => Err("the client's certificate is revoked".into()),
        served = Box::pin(serve) => served,
    }
}

enum Protocol {
    Http1,
    Http2,
    Tls,
}

/// Detects the protocol from the first bytes, so that an idle connection needs no buffer.
async fn detect_protocol(stream: &mut Stream) -> io::Result<Protocol> {
    loop {
        let first = stream.read_ahead(PREFACE.len()).await?;
        if first.starts_with(&[TLS_HANDSHAKE_BYTE]) {
            return Ok(Protocol::Tls);
        }
        if !PREFACE.starts_with(&first[..first.len().min(PREFACE_PREFIX_LEN)]) {
            return Ok(Protocol::Http1);
        }
        // Wait for the whole preface here, because the HTTP/2 server has no timeout for it.
        if !PREFACE.starts_with(first) || first.len() == PREFACE.len() {
            return Ok(Protocol::Http2);
        }
    }
}

pub(super) struct Session<H> {
    pub(super) service: Service<H>,
    pub(super) connection: Connection,
    speaks_tls: bool,
    /// Whether the client had to present a certificate.
    is_certified: bool,
    name: Option<CommonName>,
}

impl<H: Handler> Session<H> {
    pub(super) const fn new(service: Service<H>, connection: Connection) -> Self {
        Self {
            service,
            connection,
            speaks_tls: false,
            is_certified: false,
            name: None,
        }
    }

    /// Records a finished handshake, and the common name in the client's certificate.
    pub(super) fn on_tls(&mut self, name: Option<CommonName>) {
        let tls = self.service.tls.as_ref().and_then(|it| it.get());
        self.is_certified = tls.is_some_and(|it| it.requires_certificate());
        (self.speaks_tls, self.name) = (true, name);
    }

    /// Waits until the client's certificates are revoked. The connection must then close.
    pub(super) fn revocation_of(
        &self,
        chain: Option<Vec<CertificateDer<'static>>>,
    ) -> BoxFuture<'static, ()> {
        let tls = self.service.tls.as_ref().and_then(|it| it.get()).cloned();
        let Some((tls, chain)) = tls.zip(chain) else {
            return Box::pin(pending());
        };
        let bytes = chain.iter().map(|it| it.len()).sum();
        let charge = self.connection.record().charge(bytes);
        Box::pin(async move {
            filtered(tls.revocation_of(&chain)).await;
            drop(charge);
        })
    }

    /// Awaits `future`, or returns `None` if it is still pending shortly after shutdown begins.
    pub(super) async fn until_shutdown<T>(&self, future: impl Future<Output = T>) -> Option<T> {
        let shutdown = async {
            let _ = self.service.stop.clone().wait_for(|&stop| stop).await;
            sleep(SHUTDOWN_GRACE).await;
        };
        tokio::select! {
            output = future => Some(output),
            () = shutdown => None,
        }
    }

    /// Runs the handler for a request, unless it is evicted first.
    pub(super) async fn respond(&self, mut request: Request<Incoming>) -> Response<Outgoing> {
        let body = request.body();
        let record = body.record.clone().expect("a listener has received it");
        let is_grpc = body.is_grpc;
        if !self.service.http && !self.speaks_tls {
            let refusal = reply::bad_request(": this port requires TLS; use https://");
            return Outgoing::respond(record, is_grpc, Some(refusal));
        }
        if self.speaks_tls {
            request.extensions_mut().insert(OverTls);
        }
        if self.is_certified {
            request.extensions_mut().insert(Certified);
        }
        if let Some(name) = &self.name {
            request.extensions_mut().insert(name.clone());
        }
        let mut handler = self.service.handler.handle(request, &self.connection);
        let handled = poll_fn(|context| match handler.as_mut().poll(context) {
            Poll::Ready(reply) => Poll::Ready(Some(reply)),
            Poll::Pending => record.poll_ended(context).map(|()| None),
        });
        let reply = handled.await;
        let mut reply = Outgoing::respond(record, is_grpc, reply);
        if self.speaks_tls
            && let Some(alt_svc) = &self.service.alt_svc
        {
            reply.headers_mut().insert(ALT_SVC, alt_svc.clone());
        }
        reply
    }
}

async fn serve_http1<S>(stream: S, session: Session<impl Handler>) -> Result<(), BoxError>
where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    let socket = LenientStream::new(MeteredStream::new(stream, &session.connection));
    let phase = socket.turn();
    let (mut stop, session) = (session.service.stop.clone(), Arc::new(session));
    // A WebSocket upgrade that a handler has accepted. It is served after hyper has finished.
    let accepted = Arc::new(Mutex::new(None));
    let (service_session, service_accepted) = (Arc::clone(&session), Arc::clone(&accepted));
    let service = service_fn(move |mut request: Request<hyper::body::Incoming>| {
        let session = Arc::clone(&service_session);
        let upgrade = Upgrade::of(&mut request).map(|it| (it, Arc::clone(&service_accepted)));
        let phase = phase.clone();
        let cancels_on_eof = session.service.handler.cancels_on_eof(request.uri().path());
        // While the guard lives, a half-close is hidden from hyper, which would cancel the request.
        let request_guard = (!cancels_on_eof).then(|| phase.answer());
        let request = Incoming::receive_from(&session.connection, request.map(|it| phase.hear(it)));
        async move {
            let reply = session.respond(request).await;
            if let Some((upgrade, accepted)) = upgrade
                && let Some(&messages) = reply.extensions().get::<Messages>()
            {
                *lock(&accepted) = Some((upgrade, messages));
            }
            let request_guard = request_guard.unwrap_or_else(|| phase.answer());
            // A client that has half-closed may still wait for its response, so the guard is kept
            // until that is sent. A watch, though, never ends by itself, and the end of input is
            // the only sign that its client has gone. It releases the guard, so hyper sees that.
            let is_open_ended = http_body::Body::size_hint(reply.body()).exact().is_none();
            let is_streamed = reply.extensions().get::<Streamed>().is_some();
            let request_guard = if is_open_ended && !is_streamed {
                request_guard.let_go();
                None
            } else {
                Some(request_guard)
            };
            // This closure changes no error. It only makes the response body own the guard.
            let keep_guard = move |error| {
                let _guard = &request_guard;
                error
            };
            Ok::<_, Infallible>(reply.map(|body| body.map_err(keep_guard)))
        }
    });
    let connection = http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(HEAD_TIMEOUT)
        // A larger head gets 431, and a longer request line 414.
        .max_buf_size(BUFFER_BYTES_MAX)
        // Scripts match X-Etcd-Index in etcd's capitalization.
        .title_case_headers(true)
        .serve_connection(TokioIo::new(socket), service)
        .with_upgrades();
    let mut connection = pin!(connection);
    let is_stopping = tokio::select! {
        // Read any request that has already arrived before starting the shutdown.
        biased;
        served = connection.as_mut() => served.map(|()| false)?,
        _ = stop.wait_for(|&stop| stop) => true,
        () = session.connection.draining() => true,
    };
    if is_stopping {
        connection.as_mut().graceful_shutdown();
        return Ok(connection.await?);
    }
    let accepted = lock(&accepted).take();
    if let Some((upgrade, messages)) = accepted {
        let _charge = session.connection.record().charge(WEBSOCKET_BYTES);
        Box::pin(upgrade.serve(messages, &session)).await;
    }
    Ok(())
}
