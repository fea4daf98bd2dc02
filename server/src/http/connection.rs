//! Serves one connection: detects TLS, HTTP/1.1 or HTTP/2 from its first bytes, and limits header
//! size, idle time and write buffers, so that a slow client delays only itself.
//!
//! A connection's memory is *charged* to the budget that all clients share, which may evict it (see
//! `crate::admission`). Its `Meter` keeps that charge up to date, and counts its requests.

use std::convert::Infallible;
use std::io;
use std::pin::pin;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use http::header::ALT_SVC;
use http::{HeaderValue, Request, Response};
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use hyper::server::conn::{http1, http2};
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::{OwnedSemaphorePermit, watch};
use tokio::time::{sleep, timeout};
use tracing::debug;

use super::cross_site::{Certified, OverTls};
use super::exchange::Exchange;
use super::handle::Connection;
use super::meter::Meter;
use super::quirks::authority::LenientAuthority;
use super::quirks::lenient::LenientStream;
use super::quirks::pacing::{PacedStream, TURN_BYTES};
use super::reply::{self, Reply};
use super::streaming::Streamed;
use super::websocket::{Messages, Upgrade};
use crate::admission::{Action, Limit};
use crate::config::Http2Options;
use crate::net::socket::Stream;
use crate::tls::{CommonName, DeferredTls};

/// The estimated memory of a new TCP connection, and what each further protocol adds.
const CONNECTION_BYTES: usize = 16 << 10;
const TLS_BYTES: usize = 16 << 10;
const HTTP2_BYTES: usize = 8 << 10;
const WEBSOCKET_BYTES: usize = 16 << 10;

/// How long a connection without requests stays open after GOAWAY, if its client does not complete
/// the graceful shutdown.
const GOAWAY_TIMEOUT: Duration = Duration::from_secs(5);

/// So long that it disables hyper's own keepalive timeout. Only a pong resets that timeout, and the
/// ping can be stuck behind a large download, so it would close healthy connections.
/// [`keepalive_timeout`] takes its place.
const PONG_TIMEOUT: Duration = Duration::from_secs(365 * 24 * 3600);

/// How long a connection may wait for a complete request head, whether it is idle or the head is
/// arriving slowly.
pub(super) const HEAD_TIMEOUT: Duration = Duration::from_secs(75);

/// The size of HTTP/1's buffers, which also limits the request line and headers. A larger head gets
/// 431, and a longer request line 414.
const BUFFER_BYTES: usize = 128 << 10;

/// The longest headers of HTTP/2 and HTTP/3, after decompression.
pub(super) const HEADER_LIST_BYTES: u32 = 64 << 10;

/// Streams that a client may cancel before the server has accepted them; beyond this, h2 closes the
/// connection. Opening and canceling a stream takes more than 20 bytes, and one poll reads less
/// than twice [`TURN_BYTES`] before the server accepts its streams. So no client can reach this
/// limit.
const EARLY_RESETS_MAX: usize = 2 * TURN_BYTES / 20;

/// Streams that h2 may reset in the lifetime of a connection, as it does when a request's data
/// arrives after its early refusal. The limit bounds the resets queued for a client that never
/// reads.
const ERROR_RESETS_MAX: usize = 32_768;

/// The size of the connection's receive window, as a multiple of a stream's. It is large for two
/// reasons. Unread bodies of requests that wait for memory must not use it up, or they would block
/// the requests that already have their memory. And h2 closes a connection whose unread small
/// frames, counted as 256 bytes each, exceed half of it.
const CONNECTION_WINDOW_STREAMS: u32 = 8000;

/// HTTP/2's send buffer for one response.
const SEND_BYTES: usize = 64 << 10;

/// The HTTP/2 connection preface (RFC 9113 §3.4).
const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

/// The length of the preface's prefix that no valid HTTP/1 request starts with.
const PREFACE_PREFIX_LEN: usize = 6;

/// The first byte of a TLS handshake record (RFC 8446 §5.1). No HTTP request starts with it.
const TLS_HANDSHAKE_BYTE: u8 = 22;

/// At shutdown, how long a new connection may take to send its first bytes, so that a request
/// already in transit is served rather than cut off.
const SHUTDOWN_GRACE: Duration = Duration::from_millis(100);

/// Responds to the requests that listeners receive.
pub trait Handler: Clone + Send + Sync + 'static {
    /// Responds to one request.
    fn handle(
        &self,
        request: Request<impl RequestBody>,
        connection: &Connection,
    ) -> impl Future<Output = Reply> + Send;

    /// Whether an HTTP/1 request to `path` is canceled when its client closes the sending side.
    fn cancels_on_eof(&self, path: &str) -> bool;

    /// How long a new HTTP/2 connection waits for the server's preface, if at all.
    fn handshake_delay(&self) -> Option<Duration> {
        None
    }
}

/// A request body that a streaming response can keep reading.
pub trait RequestBody: http_body::Body<Data = Bytes, Error: Send> + Unpin + Send + 'static {}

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
    stream: Stream,
    handle: Connection,
    service: Service<impl Handler>,
    _slot: OwnedSemaphorePermit,
) {
    // Until its protocol is known, the connection is charged for the most expensive one that the
    // listener allows.
    let protocol_bytes = HTTP2_BYTES + TLS_BYTES * usize::from(service.tls.is_some());
    let serve = || serve(stream, &handle, service, protocol_bytes);
    handle.run(CONNECTION_BYTES, protocol_bytes, serve).await;
}

async fn serve(
    mut stream: Stream,
    handle: &Connection,
    service: Service<impl Handler>,
    protocol_bytes: usize,
) {
    let meter = Meter::new(handle.clone());
    meter.update(|it| it.protocol_bytes = protocol_bytes);
    let Service {
        handler,
        http,
        tls,
        http2,
        alt_svc,
        stop,
    } = service;
    let detected = until_shutdown(
        stop.clone(),
        timeout(HEAD_TIMEOUT, detect_protocol(&mut stream)),
    )
    .await;
    let Some(Ok(Ok(protocol))) = detected else {
        return;
    };
    let session = Session {
        handler,
        connection: handle.clone(),
        meter,
        http2,
        alt_svc,
        speaks_tls: false,
        is_certified: false,
        name: None,
        needs_tls: !http,
    };
    let served = match (protocol, tls) {
        // Boxed, or every connection's future would be as large as a TLS one.
        (Protocol::Tls, Some(tls)) => Box::pin(serve_tls(stream, &tls, session, stop)).await,
        (Protocol::Http2, _) => serve_http2(stream, session, stop).await,
        (Protocol::Http1 | Protocol::Tls, _) => serve_http1(stream, session, stop).await,
    };
    if let Err(error) = served {
        debug!(%error, "connection failed");
    }
}

async fn serve_tls(
    mut stream: Stream,
    tls: &DeferredTls,
    session: Session<impl Handler>,
    stop: watch::Receiver<bool>,
) -> hyper::Result<()> {
    stream.observe(Arc::<Meter>::clone(&session.meter));
    let accepted = async {
        let tls = timeout(HEAD_TIMEOUT, tls.wait()).await.ok()?;
        tls.accept(stream).await
    };
    let accepted = until_shutdown(stop.clone(), accepted).await;
    let Some(Some(secured)) = accepted else {
        return Ok(());
    };
    let session = Session {
        speaks_tls: true,
        is_certified: requires_certificate(tls),
        name: secured.name,
        needs_tls: false,
        ..session
    };
    if secured.is_http_2 {
        serve_http2(secured.stream, session, stop).await
    } else {
        serve_http1(secured.stream, session, stop).await
    }
}

fn requires_certificate(tls: &DeferredTls) -> bool {
    tls.get().is_some_and(|tls| tls.requires_certificate())
}

/// Awaits `future`, or returns `None` if it is still pending shortly after shutdown begins.
pub(super) async fn until_shutdown<T>(
    mut stop: watch::Receiver<bool>,
    future: impl Future<Output = T>,
) -> Option<T> {
    let shutdown = async {
        let _ = stop.wait_for(|&stop| stop).await;
        sleep(SHUTDOWN_GRACE).await;
    };
    tokio::select! {
        output = future => Some(output),
        () = shutdown => None,
    }
}

/// The protocol that a connection's first bytes indicate.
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

/// The state shared by the requests of one connection.
pub(super) struct Session<H> {
    handler: Arc<H>,
    pub(super) connection: Connection,
    pub(super) meter: Arc<Meter>,
    http2: Http2Options,
    alt_svc: Option<HeaderValue>,
    speaks_tls: bool,
    /// Whether the client had to present a certificate.
    is_certified: bool,
    /// The common name in the client's certificate.
    name: Option<CommonName>,
    /// Whether the client sent plaintext to a listener that requires TLS.
    needs_tls: bool,
}

impl<H: Handler> Session<H> {
    pub(super) fn over_quic(
        service: &Service<H>,
        name: Option<CommonName>,
        connection: Connection,
    ) -> Self {
        Self {
            handler: Arc::clone(&service.handler),
            meter: Meter::new(connection.clone()),
            connection,
            http2: service.http2,
            alt_svc: service.alt_svc.clone(),
            speaks_tls: true,
            is_certified: service.tls.as_ref().is_some_and(requires_certificate),
            name,
            needs_tls: false,
        }
    }

    /// Runs the handler for a request. `request` and `exchange` come from [`Exchange::begin`].
    pub(super) async fn respond(
        &self,
        request: Request<impl RequestBody>,
        exchange: Exchange,
    ) -> Response<Exchange> {
        exchange.respond(pin!(self.handle(request))).await
    }

    fn tls_bytes(&self) -> usize {
        TLS_BYTES * usize::from(self.speaks_tls)
    }

    async fn handle(&self, mut request: Request<impl RequestBody>) -> Reply {
        if self.needs_tls {
            return reply::bad_request(": this port requires TLS; use https://");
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
        let mut reply = self.handler.handle(request, &self.connection).await;
        if self.speaks_tls
            && let Some(alt_svc) = &self.alt_svc
        {
            reply.headers_mut().insert(ALT_SVC, alt_svc.clone());
        }
        reply
    }
}

async fn serve_http1<S>(
    stream: S,
    session: Session<impl Handler>,
    mut stop: watch::Receiver<bool>,
) -> hyper::Result<()>
where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    (session.meter).update(|it| it.protocol_bytes = session.tls_bytes());
    let socket = LenientStream::new(session.meter.observe_http1(stream));
    // Tells the socket how far the current request is: `hear` wraps the body while it is read, and
    // `answer` returns a guard that is held while the response is produced.
    let phase = socket.turn();
    let session = Arc::new(session);
    // A WebSocket upgrade that a handler has accepted. It is served after hyper has finished.
    let accepted = Arc::new(Mutex::new(None));
    let (service_session, service_accepted) = (Arc::clone(&session), Arc::clone(&accepted));
    let service = service_fn(move |mut request: Request<Incoming>| {
        let session = Arc::clone(&service_session);
        let upgrade = Upgrade::of(&mut request).map(|it| (it, Arc::clone(&service_accepted)));
        let phase = phase.clone();
        let cancels_on_eof = session.handler.cancels_on_eof(request.uri().path());
        // While the guard lives, a half-close is hidden from hyper, which would cancel the request.
        let request_guard = (!cancels_on_eof).then(|| phase.answer());
        let (request, exchange) = Exchange::begin(&session.meter, request.map(|it| phase.hear(it)));
        async move {
            let reply = session.respond(request, exchange).await;
            if let Some((upgrade, accepted)) = upgrade
                && let Some(&messages) = reply.extensions().get::<Messages>()
            {
                *accepted.lock().unwrap_or_else(PoisonError::into_inner) =
                    Some((upgrade, messages));
            }
            let request_guard = request_guard.unwrap_or_else(|| phase.answer());
            // A client that has half-closed may still be waiting for its response, so the guard is
            // kept until that is sent. A watch, though, never ends by itself, and the end of input
            // is the only sign that its client has gone. It releases the guard, so that hyper sees
            // it.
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
        .max_buf_size(BUFFER_BYTES)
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
        return connection.await;
    }
    let accepted = accepted
        .lock()
        .unwrap_or_else(PoisonError::into_inner)
        .take();
    if let Some((upgrade, messages)) = accepted {
        session
            .meter
            .update(|it| it.protocol_bytes += WEBSOCKET_BYTES + it.input.take_peak());
        Box::pin(upgrade.serve(messages, &session)).await;
    }
    Ok(())
}

async fn serve_http2<S>(
    stream: S,
    session: Session<impl Handler>,
    mut stop: watch::Receiver<bool>,
) -> hyper::Result<()>
where
    S: AsyncRead + AsyncWrite + Unpin,
{
    if let Some(delay) = session.handler.handshake_delay() {
        sleep(delay).await;
    }
    let (meter, options) = (Arc::clone(&session.meter), session.http2);
    meter.update(|it| it.protocol_bytes = session.tls_bytes() + HTTP2_BYTES);
    let stream = PacedStream::new(meter.observe_http2(stream));
    let session = Arc::new(session);
    let service = service_fn(move |request: Request<Incoming>| {
        let session = Arc::clone(&session);
        let (request, exchange) = Exchange::begin(&session.meter, request);
        // Boxed, because spawning and finishing a task copies its future about ten times.
        Box::pin(async move { Ok::<_, Infallible>(session.respond(request, exchange).await) })
    });
    let account = meter.connection.account();
    let window = account.update(|core, _, _| core.stream_window());
    let window = u32::try_from(window).expect("a small window");
    let connection = http2::Builder::new(TokioExecutor::new())
        .timer(TokioTimer::new())
        .keep_alive_interval(options.ping_interval)
        .keep_alive_timeout(PONG_TIMEOUT)
        .max_concurrent_streams(options.streams_max)
        .max_pending_accept_reset_streams(EARLY_RESETS_MAX)
        .max_local_error_reset_streams(ERROR_RESETS_MAX)
        .initial_stream_window_size(window)
        .initial_connection_window_size(CONNECTION_WINDOW_STREAMS * window)
        .max_header_list_size(HEADER_LIST_BYTES)
        .max_send_buf_size(SEND_BYTES)
        .serve_connection(TokioIo::new(LenientAuthority::new(stream.share())), service);
    let mut connection = pin!(connection);
    let has_several_requests = || meter.open.load(Relaxed) > 1;
    let serve = async {
        tokio::select! {
            served = stream.drive(connection.as_mut(), has_several_requests) => return served,
            _ = stop.wait_for(|&stop| stop) => {}
            () = meter.connection.draining() => {}
            () = idle(&meter, HEAD_TIMEOUT, || !meter.connection.stays_open()) => {}
        }
        connection.as_mut().graceful_shutdown();
        tokio::select! {
            served = stream.drive(connection.as_mut(), has_several_requests) => served,
            () = idle(&meter, GOAWAY_TIMEOUT, || true) => Ok(()),
        }
    };
    tokio::select! {
        biased;
        served = serve => served,
        () = keepalive_timeout(&meter, options) => {
            account.record(Limit::Silence, Action::Closed);
            Ok(())
        }
    }
}

/// Completes once two checks, `period` apart, have found the connection idle with no request
/// between them, and `may_close` returns true.
async fn idle(meter: &Meter, period: Duration, may_close: impl Fn() -> bool) {
    // The number of requests begun so far at the previous check, if the connection was idle then.
    let mut before = None;
    loop {
        let begun = meter.is_idle().then(|| meter.begun.load(Relaxed));
        if begun.is_some() && begun == before && may_close() {
            return;
        }
        before = begun;
        sleep(period).await;
    }
}

/// Waits until the client has neither sent nor read anything, although it was sent a ping.
async fn keepalive_timeout(meter: &Meter, options: Http2Options) {
    /// The timeout is divided into this many checks, so that a pause of this process counts as one
    /// silent check at most.
    const CHECKS: u32 = 4;

    let Some(interval) = options.ping_interval else {
        return std::future::pending().await;
    };
    let mut silent_checks = 0;
    while silent_checks < CHECKS {
        sleep(interval.saturating_add(options.ping_timeout) / CHECKS).await;
        let has_activity = meter.has_activity.swap(false, Relaxed);
        silent_checks = if has_activity { 0 } else { silent_checks + 1 };
    }
}

#[cfg(test)]
mod tests {
    use http_body_util::Full;
    use tokio::net::UnixStream;
    use tokio::task::{JoinSet, yield_now};

    use super::*;
    use crate::admission::Budget;

    /// Keeps each request without reading its body.
    #[derive(Clone)]
    struct Stalled;

    impl Handler for Stalled {
        async fn handle(&self, _request: Request<impl RequestBody>, _: &Connection) -> Reply {
            std::future::pending().await
        }

        fn cancels_on_eof(&self, _: &str) -> bool {
            true
        }
    }

    #[tokio::test]
    async fn data_in_the_windows_of_stalled_streams_is_charged_until_they_end() {
        const BODY_BYTES: usize = 200_000;

        let handle = Connection::new(&Budget::new(256 << 20, 1), None);
        let account = handle.account().clone();
        let used = || account.update(|core, _, _| core.used());
        let (client, server) = UnixStream::pair().expect("sockets");
        let session = Session {
            handler: Arc::new(Stalled),
            meter: Meter::new(handle.clone()),
            connection: handle,
            http2: Http2Options::default(),
            alt_svc: None,
            speaks_tls: false,
            is_certified: false,
            name: None,
            needs_tls: false,
        };
        let (_stop, stopped) = watch::channel(false);
        tokio::spawn(serve_http2(server, session, stopped));
        let client =
            hyper::client::conn::http2::handshake(TokioExecutor::new(), TokioIo::new(client));
        let (mut sender, client) = client.await.expect("HTTP/2");
        tokio::spawn(client);
        let mut requests = JoinSet::new();
        for _ in 0..20 {
            let request =
                Request::put("http://a/").body(Full::new(Bytes::from(vec![0; BODY_BYTES])));
            requests.spawn(sender.send_request(request.expect("a request")));
        }
        let test = async {
            while used() < 20 * BODY_BYTES {
                yield_now().await;
            }
            drop(requests);
            while used() > BODY_BYTES {
                yield_now().await;
            }
        };
        timeout(Duration::from_secs(20), test)
            .await
            .expect("the charge rises and falls");
    }
}
