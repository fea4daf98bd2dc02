//! Serves an HTTP/2 connection with the h2 library. hyper's server on top of h2 would cost more,
//! and leaves unread input in h2's buffers.

mod request;
mod response;

use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use bytes::Bytes;
use h2::{Ping, PingPong};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::task::yield_now;
use tokio::time::{sleep, timeout};

use super::connection::{BoxError, HEAD_TIMEOUT, HEADER_LIST_BYTES, Handler, Session};
use super::handle::Connection;
use super::quirks::pacing::{EARLY_RESETS_MAX, PacedStream};
use super::quirks::windows;
use super::wake_filter::filtered;
use crate::admission::{Action, Limit};
use crate::config::Http2Options;

/// How long a connection without requests stays open after GOAWAY, if its client does not complete
/// the graceful shutdown.
const GOAWAY_TIMEOUT: Duration = Duration::from_secs(5);

/// Streams that h2 may reset in the lifetime of a connection, as it does when a request's data
/// arrives after its early refusal.
const ERROR_RESETS_MAX: usize = 32_768;

/// The overhead of small DATA frames at which h2 closes a connection. Its default follows the
/// connection's window, which one turn of tiny frames would exceed. Requests take them out at once.
const SMALL_FRAMES_BYTES_MAX: usize = 256 << 20;

/// The stray input that a rejected request counts as. h2 keeps the memory for its largest burst.
const REJECTED_BYTES: usize = 32;

struct Server<S, H> {
    h2: h2::server::Connection<PacedStream<S>, Bytes>,
    socket: PacedStream<S>,
    session: Arc<Session<H>>,
    /// The window with which a stream begins, unless the connection is held back.
    window: u32,
    /// The size of the connection's window in h2.
    target_bytes: usize,
    /// The requests that h2 has passed on.
    accepted: Arc<AtomicUsize>,
    /// The requests that h2 has answered itself.
    rejected: usize,
    /// The malformed ones among them since writes were last possible, and the peak of that count.
    burst: usize,
    burst_max: usize,
}

pub(super) async fn serve<S: AsyncRead + AsyncWrite + Unpin>(
    stream: S,
    session: Session<impl Handler>,
) -> Result<(), BoxError> {
    if let Some(delay) = session.service.handler.handshake_delay() {
        sleep(delay).await;
    }
    let (connection, options) = (session.connection.clone(), session.service.http2);
    let mut stop = session.service.stop.clone();
    let record = connection.record();
    record.set_multiplexed();
    let first = record.allowance(false);
    let window = windows::size(first.stream_bytes);
    let socket = PacedStream::new(stream, &connection);
    if !options.is_limit_given {
        socket.limit_streams(record.update(|core, _| core.stream_limit()));
    }
    let mut handshake = h2::server::Builder::new()
        .max_concurrent_streams(options.streams_max)
        .max_pending_accept_reset_streams(EARLY_RESETS_MAX)
        .max_local_error_reset_streams(Some(ERROR_RESETS_MAX))
        .initial_window_size(windows::wide(window))
        .initial_connection_window_size(windows::size(first.connection_bytes))
        .data_frame_budget(SMALL_FRAMES_BYTES_MAX)
        .max_header_list_size(HEADER_LIST_BYTES)
        .handshake(socket.share());
    let handshake = poll_fn(|context| socket.turn(context, |it| Pin::new(&mut handshake).poll(it)));
    let handshake = timeout(HEAD_TIMEOUT, handshake);
    let Some(h2) = session.until_shutdown(handshake).await else {
        return Ok(());
    };
    let (mut h2, accepted) = (h2???, Arc::default());
    let pings = h2.ping_pong();
    let mut server = Server {
        h2,
        socket,
        session: Arc::new(session),
        window,
        target_bytes: first.connection_bytes,
        accepted: Arc::clone(&accepted),
        rejected: 0,
        burst: 0,
        burst_max: 0,
    };
    let may_close = || !connection.0.stays_open.load(Relaxed);
    let unused = async {
        tokio::select! {
            _ = stop.wait_for(|&stop| stop) => {}
            () = idle(&connection, &accepted, HEAD_TIMEOUT, may_close) => {}
        }
    };
    let serve = async {
        tokio::select! {
            biased;
            served = server.serve() => return served,
            () = connection.draining() => {}
            () = filtered(unused) => record.drain(),
        }
        server.h2.graceful_shutdown();
        tokio::select! {
            served = server.serve() => served,
            () = idle(&connection, &accepted, GOAWAY_TIMEOUT, || true) => Ok(()),
        }
    };
    tokio::select! {
        biased;
        served = serve => served,
        () = filtered(keepalive_timeout(&connection, pings, options)) => {
            record.report(Limit::Silence, Action::Closed);
            Ok(())
        }
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin, H: Handler> Server<S, H> {
    /// Runs the connection until it ends. While it has several requests, the other tasks that are
    /// ready run before each turn, so that their responses share a write.
    async fn serve(&mut self) -> Result<(), BoxError> {
        let (socket, mut has_yielded) = (self.socket.share(), false);
        let served = poll_fn(|context| {
            if !has_yielded && self.session.connection.record().open_requests() > 1 {
                has_yielded = true;
                ready!(pin!(yield_now()).poll(context));
            }
            has_yielded = false;
            self.apply_allowance();
            let polled = socket.turn(context, |context| self.poll_accept(context));
            self.count_rejected();
            polled
        });
        let served = served.await?;
        if served.as_ref().is_err_and(h2::Error::is_library) {
            (self.session.connection.record()).report(Limit::Protocol, Action::Closed);
        }
        Ok(served?)
    }

    fn apply_allowance(&mut self) {
        // h2 counts unread bodies against the connection's window. Those of requests that wait for
        // memory must not use it up, or they would block the requests that have theirs.
        let bytes = self.socket.begin_turn() + self.session.connection.0.unread_bytes.load(Relaxed);
        if std::mem::replace(&mut self.target_bytes, bytes) != bytes {
            self.h2.set_target_window_size(windows::size(bytes));
        }
    }

    fn poll_accept(&mut self, context: &mut Context<'_>) -> Poll<Result<(), h2::Error>> {
        while let Some((request, mut response)) = ready!(self.h2.poll_accept(context)?) {
            self.accepted.fetch_add(1, Relaxed);
            // A call whose client has given up on it in the backlog would only delay the others.
            if self.session.connection.record().has_backlog()
                && response.poll_reset(context).is_ready()
            {
                continue;
            }
            let (request, receiver) =
                request::receive(&self.session.connection, request, self.window);
            let session = Arc::clone(&self.session);
            // Boxed, because tokio would copy the future ten times.
            let serve = Box::pin(response::serve(session, request, receiver, response));
            tokio::spawn(serve);
        }
        Poll::Ready(Ok(()))
    }

    /// Reports the requests that h2 has refused, or reset as malformed.
    fn count_rejected(&mut self) {
        let (connection, record) = (&self.session.connection, self.session.connection.record());
        let settled = self.accepted.load(Relaxed) + self.rejected;
        let count = self.socket.decoded_requests().saturating_sub(settled);
        self.rejected += count;
        if record.open_requests() >= self.session.service.http2.streams_max as usize {
            (0..count).for_each(|_| record.report(Limit::Streams, Action::Refused));
        } else if !record.is_draining() {
            (0..count).for_each(|_| record.report(Limit::Protocol, Action::Ended));
            self.burst += count;
        }
        if self.burst > self.burst_max {
            self.burst_max = self.burst;
            record.set_stray_input(self.burst * REJECTED_BYTES);
        }
        if !connection.0.is_write_blocked.load(Relaxed) {
            self.burst = 0;
        }
    }
}

/// Completes once two checks, `period` apart, have found the connection without requests or output,
/// none was accepted between them, and `may_close` returns true.
async fn idle(
    connection: &Connection,
    accepted: &AtomicUsize,
    period: Duration,
    may_close: impl Fn() -> bool,
) {
    let mut before = None;
    loop {
        let is_busy =
            connection.record().open_requests() > 0 || connection.0.is_write_blocked.load(Relaxed);
        let now = (!is_busy).then(|| accepted.load(Relaxed));
        if now.is_some() && now == before && may_close() {
            return;
        }
        before = now;
        sleep(period).await;
    }
}

/// Waits until the client has neither sent nor read anything, although it was sent a ping. Any
/// activity counts, because the ping or its response can be stuck behind a large transfer.
async fn keepalive_timeout(
    connection: &Connection,
    pings: Option<PingPong>,
    options: Http2Options,
) {
    /// A period is divided into this many checks, so that a pause of this process counts as one
    /// silent check at most.
    const CHECKS: u32 = 4;

    let (Some(interval), Some(mut pings)) = (options.ping_interval, pings) else {
        return std::future::pending().await;
    };
    let is_silent_for = async |period: Duration| {
        for _ in 0..CHECKS {
            sleep(period / CHECKS).await;
            if connection.0.has_activity.swap(false, Relaxed) {
                return false;
            }
        }
        true
    };
    loop {
        if is_silent_for(interval).await {
            // h2 sends no second ping before the response to the first is taken.
            let _ = pings.poll_pong(&mut Context::from_waker(Waker::noop()));
            let _ = pings.send_ping(Ping::opaque());
            if is_silent_for(options.ping_timeout).await {
                return;
            }
        }
    }
}
