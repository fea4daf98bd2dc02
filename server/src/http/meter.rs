//! Estimates the memory that TLS and the HTTP libraries hold for a connection, by observing its
//! reads and writes, and charges it to the client memory budget (see `crate::admission`). Also
//! notes whether the client is active, for the idle and keepalive timeouts.
//!
//! A *charge* is the bytes reserved in that budget for the connection's *account*. `core` in the
//! closures is the budget's state machine, which picks the clients to evict.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::runtime::Handle;
use tokio::time::{Sleep, sleep};

use super::handle::Connection;
use super::input::{Frame, FrameScanner, GOAWAY, Input, RST_STREAM};
use crate::admission::{Action, Charge, Limit};
use crate::net::socket::ReadObserver;

/// The output that TLS and HTTP/2 buffer while the socket takes no data.
const UNSENT_BYTES: usize = 64 << 10;

/// The memory of an HTTP/2 stream whose response has no body, and could not be written yet.
const UNSENT_RESPONSE_BYTES: usize = 1 << 10;

/// The charge is a multiple of this, so that most reads leave it unchanged.
const STEP_BYTES: usize = 4 << 10;

/// How often a connection whose input is paused checks again.
const PAUSE: Duration = Duration::from_millis(5);

/// Error codes of HTTP/2 (RFC 9113 §7).
const PROTOCOL_ERROR: u32 = 1;
const FLOW_CONTROL_ERROR: u32 = 3;
const REFUSED_STREAM: u32 = 7;

/// Keeps the charge of a connection up to date.
#[derive(Debug)]
pub(super) struct Meter {
    pub(super) connection: Connection,
    pub(super) runtime: Handle,
    state: Mutex<State>,
    /// The number of requests that have begun on this connection.
    pub(super) begun: AtomicU64,
    /// The number of requests that have not ended.
    pub(super) open: AtomicU64,
    /// Set whenever the client sends anything, or takes output that was blocked.
    pub(super) has_activity: AtomicBool,
    /// The request bodies that have not ended.
    pub(super) open_bodies: AtomicUsize,
}

#[derive(Debug)]
pub(super) struct State {
    pub(super) input: Input,
    /// The fixed state of TLS, HTTP/2 and a WebSocket.
    pub(super) protocol_bytes: usize,
    /// Whether TLS has yet to yield any plaintext.
    is_handshaking: bool,
    is_write_blocked: bool,
    /// The responses without a body that have ended since writing became blocked.
    unsent_responses: usize,
    /// The input that belongs to no request, such as trailers, as last reported to the budget.
    stray_bytes: usize,
    charge: Charge,
}

/// The plaintext of a connection, as HTTP reads and writes it.
pub(super) struct MeteredStream<S> {
    stream: S,
    meter: Arc<Meter>,
    is_write_blocked: bool,
    /// Finds the resets and GOAWAY frames that h2 sends. `None` for HTTP/1.
    output: Option<FrameScanner>,
    pause: Option<Pin<Box<Sleep>>>,
}

impl Meter {
    pub(super) fn new(connection: Connection) -> Arc<Self> {
        let state = State {
            input: Input::default(),
            protocol_bytes: 0,
            is_handshaking: true,
            is_write_blocked: false,
            unsent_responses: 0,
            stray_bytes: 0,
            charge: connection.account().charge(0),
        };
        Arc::new(Self {
            connection,
            runtime: Handle::current(),
            state: Mutex::new(state),
            begun: AtomicU64::new(0),
            open: AtomicU64::new(0),
            has_activity: AtomicBool::new(false),
            open_bodies: AtomicUsize::new(0),
        })
    }

    /// Runs `change`, and then recomputes the connection's charge.
    pub(super) fn update<T>(&self, change: impl FnOnce(&mut State) -> T) -> T {
        let mut state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        let result = change(&mut state);
        // Only TLS, HTTP/2 and WebSockets buffer output here. Plain HTTP/1 has no `protocol_bytes`.
        let unsent = if state.is_write_blocked && state.protocol_bytes > 0 {
            UNSENT_BYTES + state.unsent_responses * UNSENT_RESPONSE_BYTES
        } else {
            0
        };
        let bytes = state.protocol_bytes + state.input.bytes() + unsent;
        state.charge.resize_input(bytes / STEP_BYTES * STEP_BYTES);
        let stray_bytes = state.input.stray_bytes();
        if stray_bytes != state.stray_bytes {
            state.stray_bytes = stray_bytes;
            self.connection.account().set_stray_input(stray_bytes);
        }
        result
    }

    pub(super) fn observe_http1<S>(self: &Arc<Self>, stream: S) -> MeteredStream<S> {
        self.update(|it| {
            it.is_handshaking = false;
            it.input.on_delivery(0);
        });
        MeteredStream {
            stream,
            meter: Arc::clone(self),
            is_write_blocked: false,
            output: None,
            pause: None,
        }
    }

    pub(super) fn observe_http2<S>(self: &Arc<Self>, stream: S) -> MeteredStream<S> {
        let mut stream = self.observe_http1(stream);
        stream.output = Some(FrameScanner::default());
        self.update(|it| it.input.begin_http2());
        (self.connection.account()).update(|core, _, id| core.set_multiplexed(id));
        stream
    }

    /// Records the end of a request. A response with a body is charged by that body instead.
    pub(super) fn on_request_end(&self, has_body: bool) {
        self.open.fetch_sub(1, Relaxed);
        if !has_body {
            self.update(|it| it.unsent_responses += usize::from(it.is_write_blocked));
        }
    }

    /// Whether the connection has no request, and nothing left to write.
    pub(super) fn is_idle(&self) -> bool {
        self.update(|it| !it.is_write_blocked) && self.has_no_request()
    }

    /// Whether no request is open, not even one whose response is still in a buffer.
    fn has_no_request(&self) -> bool {
        self.open.load(Relaxed) == 0
            && (self.connection.account()).update(|core, _, id| core.is_idle(id))
    }

    /// Reports the errors with which h2 resets a stream or a connection by itself.
    fn on_output(&self, frame: &Frame) {
        // The error code is at payload offset 0 in RST_STREAM, and 4 in GOAWAY. 0 means no error.
        let (limit, action) = match (frame.kind(), frame.payload_word(0)) {
            (RST_STREAM, PROTOCOL_ERROR | FLOW_CONTROL_ERROR) => (Limit::Protocol, Action::Ended),
            (RST_STREAM, REFUSED_STREAM) => (Limit::Streams, Action::Refused),
            (GOAWAY, _) if frame.payload_word(4) != 0 => (Limit::Protocol, Action::Closed),
            _ => return,
        };
        self.connection.account().record(limit, action);
    }
}

impl ReadObserver for Meter {
    /// Counts the input of a TLS handshake twice, because it is kept both as received and as
    /// parsed.
    fn on_read(&self, bytes: usize) {
        self.update(|it| {
            if it.is_handshaking {
                it.input.on_buffered(2 * bytes, 0);
            }
        });
    }
}

impl<S> MeteredStream<S> {
    fn set_write_blocked(&mut self, is_blocked: bool) {
        if is_blocked != self.is_write_blocked {
            self.is_write_blocked = is_blocked;
            self.meter
                .update(|it| (it.is_write_blocked, it.unsent_responses) = (is_blocked, 0));
        }
    }

    /// Marks the connection as blocked if a write is pending. Only a flush clears that mark,
    /// because a successful write may only have filled a buffer.
    fn on_write(&mut self, slices: &[IoSlice<'_>], polled: &Poll<io::Result<usize>>) {
        let &Poll::Ready(Ok(mut written)) = polled else {
            return self.set_write_blocked(true);
        };
        if self.is_write_blocked {
            self.meter.has_activity.store(true, Relaxed);
            let account = self.meter.connection.account();
            account.update(|core, now, id| core.record_progress(now, id));
        }
        if let Some(output) = &mut self.output {
            for slice in slices {
                let length = written.min(slice.len());
                output.scan(&slice[..length], |frame| self.meter.on_output(frame));
                written -= length;
            }
        }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for MeteredStream<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        while self.pause.is_some() || self.meter.connection.account().pauses_input() {
            let pause = self.pause.get_or_insert_with(|| Box::pin(sleep(PAUSE)));
            ready!(pause.as_mut().poll(context));
            self.pause = None;
        }
        let before = buffer.filled().len();
        let polled = Pin::new(&mut self.stream).poll_read(context, buffer)?;
        let (input, free, meter) = (&buffer.filled()[before..], buffer.remaining(), &self.meter);
        if !input.is_empty() {
            meter.has_activity.store(true, Relaxed);
        } else if polled.is_ready() && free > 0 {
            // Nothing was read although the buffer had space: the client has closed its side.
            meter.connection.account().on_input_end();
        }
        let is_idle = meter.open.load(Relaxed) == 0;
        let checked = meter.update(|it| it.input.on_read(input, free, is_idle));
        if let Err(flood) = checked {
            (meter.connection.account()).record(Limit::Protocol, Action::Closed);
            return Poll::Ready(Err(io::Error::new(io::ErrorKind::InvalidData, flood)));
        }
        // The library must not decode the input for which the connection was just closed.
        if meter.connection.is_closed() {
            return Poll::Ready(Err(io::ErrorKind::ConnectionAborted.into()));
        }
        polled.map(Ok)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for MeteredStream<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let polled = Pin::new(&mut self.stream).poll_write(context, bytes);
        self.on_write(&[IoSlice::new(bytes)], &polled);
        polled
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let polled = Pin::new(&mut self.stream).poll_write_vectored(context, slices);
        self.on_write(slices, &polled);
        polled
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let polled = Pin::new(&mut self.stream).poll_flush(context);
        self.set_write_blocked(polled.is_pending());
        if self.output.is_some() && polled.is_ready() {
            // `PacedStream` flushes only after h2 has handed out every stream that it has read.
            // Without an open request, h2 therefore holds no input of a stream.
            self.meter.update(|it| {
                if it.input.has_stream_input() && self.meter.has_no_request() {
                    it.input.forget_streams();
                }
            });
        }
        polled
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}
