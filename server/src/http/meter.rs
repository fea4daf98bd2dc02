//! Observes a connection's socket and requests, and reports to the client memory budget how much
//! the connection has buffered and whether it is idle.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Wake, Waker};

use bytes::Bytes;
use http::{Request, Version};
use http_body::{Body as _, Frame, SizeHint};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::body::Body;
use super::budget::Charge;
use super::buffers::Buffers;
use super::handle::Connection;
use super::reply::Reply;
use crate::net::socket::ReadObserver;

/// The part of a request's memory that the transport allocates before any handler can refuse it.
const STREAM_BYTES: usize = 4 << 10;

/// Keeps the charge of a connection up to date with its [`Buffers`].
#[derive(Debug)]
pub(super) struct Meter {
    connection: Connection,
    state: Mutex<MeterState>,
}

#[derive(Debug, Default)]
struct MeterState {
    buffers: Buffers,
    charged: usize,
}

/// The plaintext of a connection, as HTTP reads and writes it.
pub(super) struct MeteredStream<S> {
    stream: S,
    meter: Arc<Meter>,
    is_write_blocked: bool,
}

/// A request, from its head until its response has been handed to the connection. The connection
/// is busy meanwhile, except while the handler waits for more of the request body.
pub(super) struct Exchange {
    progress: Arc<Progress>,
    has_body: bool,
    _charge: Option<Charge>,
}

/// The body of an [`Exchange`].
pub(super) struct MeteredBody<B> {
    body: B,
    progress: Arc<Progress>,
    /// Only for HTTP/2, which buffers a body even while it is not polled: the waker that notices
    /// new data.
    waker: Option<Waker>,
}

/// The state that an [`Exchange`] shares with its request body.
struct Progress {
    meter: Arc<Meter>,
    state: Mutex<ProgressState>,
}

#[derive(Default)]
struct ProgressState {
    /// Whether the server is working on the request, rather than waiting for the client.
    is_working: bool,
    /// The handler has returned its response. From then on, a request that waits for input is a
    /// stream such as a watch, and does not count as idle.
    has_responded: bool,
    /// Whether h2 may hold body data that the handler has not read.
    is_unread: bool,
    is_body_done: bool,
    /// The task that has last polled the body, until data arrives.
    reader: Option<Waker>,
}

impl Meter {
    pub(super) fn new(connection: Connection) -> Arc<Self> {
        Arc::new(Self {
            connection,
            state: Mutex::default(),
        })
    }

    pub(super) fn update<T>(&self, change: impl FnOnce(&mut Buffers) -> T) -> T {
        let mut state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        let result = change(&mut state.buffers);
        let bytes = state.buffers.bytes();
        if bytes != std::mem::replace(&mut state.charged, bytes) {
            self.connection.share().set_buffer_bytes(bytes);
        }
        result
    }

    pub(super) fn observe<S>(self: &Arc<Self>, stream: S) -> MeteredStream<S> {
        MeteredStream {
            stream,
            meter: Arc::clone(self),
            is_write_blocked: false,
        }
    }

    /// Charges a message to the connection until it is dropped.
    pub(super) fn charged(&self, bytes: Bytes) -> Bytes {
        let share = self.connection.share();
        match share.charge_input(STREAM_BYTES + bytes.len()) {
            Some(charge) => charge.attach(bytes),
            None => bytes,
        }
    }

    /// Begins an exchange. Call this in the connection's task, before that task reads more input.
    pub(super) fn begin<B: http_body::Body>(
        self: &Arc<Self>,
        request: Request<B>,
    ) -> (Request<MeteredBody<B>>, Exchange) {
        let progress = Arc::new(Progress {
            meter: Arc::clone(self),
            state: Mutex::default(),
        });
        let is_buffered = request.version() == Version::HTTP_2 && !request.body().is_end_stream();
        self.update(Buffers::on_request);
        progress.set_working(&mut progress.lock(), true);
        progress.set_unread(&mut progress.lock(), is_buffered);
        let exchange = Exchange {
            progress: Arc::clone(&progress),
            has_body: false,
            _charge: self
                .connection
                .share()
                .charge_input(STREAM_BYTES + head_bytes(&request)),
        };
        let request = request.map(|body| MeteredBody {
            body,
            waker: is_buffered.then(|| Arc::clone(&progress).into()),
            progress,
        });
        (request, exchange)
    }
}

impl ReadObserver for Meter {
    fn on_read(&self, bytes: usize) {
        self.update(|buffers| buffers.on_ciphertext(bytes));
    }
}

/// Counts the target three times, because a v2 request copies its key.
fn head_bytes<B>(request: &Request<B>) -> usize {
    let target = request.uri().path_and_query();
    let fields = request.headers().iter();
    let fields = fields.map(|(name, value)| 128 + name.as_str().len() + value.len());
    3 * target.map_or(0, |it| it.as_str().len()) + fields.sum::<usize>()
}

impl Exchange {
    /// Records that the handler has returned `reply`. An error body is charged to the connection,
    /// because a refused request may have no account.
    pub(super) fn respond(&mut self, reply: Reply) -> Reply {
        let mut state = self.progress.lock();
        state.has_responded = true;
        self.progress.set_working(&mut state, true);
        drop(state);
        self.has_body = !reply.body().is_end_stream();
        if reply.status().is_success() || !self.has_body {
            return reply;
        }
        reply.map(|body| match body {
            Body::Full(bytes) => Body::Full(self.progress.meter.charged(bytes)),
            Body::Empty | Body::Watch(_) | Body::Relayed(_) | Body::Shared(_) => body,
        })
    }
}

impl Drop for Exchange {
    fn drop(&mut self) {
        let mut state = self.progress.lock();
        state.has_responded = true;
        self.progress.set_working(&mut state, false);
        drop(state);
        let meter = &self.progress.meter;
        meter.update(|buffers| buffers.on_request_end(self.has_body));
    }
}

impl Progress {
    fn lock(&self) -> MutexGuard<'_, ProgressState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn set_working(&self, state: &mut ProgressState, is_working: bool) {
        if is_working != std::mem::replace(&mut state.is_working, is_working) {
            self.meter.connection.share().set_working(is_working);
        }
    }

    fn set_unread(&self, state: &mut ProgressState, is_unread: bool) {
        let is_unread = is_unread && !state.is_body_done;
        if is_unread != std::mem::replace(&mut state.is_unread, is_unread) {
            self.meter.update(|buffers| buffers.set_unread(is_unread));
        }
    }

    fn finish_body(&self, state: &mut ProgressState) {
        (state.is_body_done, state.reader) = (true, None);
        self.set_unread(state, false);
        if !state.has_responded {
            self.set_working(state, true);
        }
    }
}

impl Wake for Progress {
    fn wake(self: Arc<Self>) {
        let mut state = self.lock();
        self.set_unread(&mut state, true);
        let reader = state.reader.take();
        drop(state);
        if let Some(reader) = reader {
            reader.wake();
        }
    }
}

impl<B: http_body::Body<Data = Bytes> + Unpin> http_body::Body for MeteredBody<B> {
    type Data = Bytes;
    type Error = B::Error;

    fn poll_frame(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, B::Error>>> {
        let this = self.get_mut();
        let (body, progress) = (Pin::new(&mut this.body), &this.progress);
        // h2 wakes under its own lock, so ours must not be held while it is polled.
        let polled = match &this.waker {
            Some(waker) => {
                progress.lock().reader = Some(context.waker().clone());
                body.poll_frame(&mut Context::from_waker(waker))
            }
            None => body.poll_frame(context),
        };
        let is_done = this.body.is_end_stream();
        let mut state = progress.lock();
        match &polled {
            Poll::Pending if state.reader.is_some() => progress.set_unread(&mut state, false),
            Poll::Pending => {}
            Poll::Ready(Some(Ok(frame))) => {
                let bytes = frame.data_ref().map_or(0, Bytes::len);
                progress.meter.update(|buffers| buffers.on_delivery(bytes));
            }
            Poll::Ready(_) => progress.finish_body(&mut state),
        }
        if is_done {
            progress.finish_body(&mut state);
        } else if !state.has_responded {
            progress.set_working(&mut state, polled.is_ready());
        }
        polled
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

impl<B> Drop for MeteredBody<B> {
    fn drop(&mut self) {
        self.progress.finish_body(&mut self.progress.lock());
    }
}

impl<S> MeteredStream<S> {
    fn set_write_blocked(&mut self, is_blocked: bool) {
        if is_blocked != std::mem::replace(&mut self.is_write_blocked, is_blocked) {
            (self.meter).update(|buffers| buffers.set_write_blocked(is_blocked));
        }
    }

    /// Marks the connection as blocked if a write is pending. Only a flush clears that mark,
    /// because a successful write may only have filled a buffer.
    fn record_write<T>(&mut self, polled: Poll<T>) -> Poll<T> {
        if polled.is_pending() {
            self.set_write_blocked(true);
        }
        polled
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for MeteredStream<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        let polled = Pin::new(&mut self.stream).poll_read(context, buffer)?;
        let (input, free) = (&buffer.filled()[before..], buffer.remaining());
        let checked = self.meter.update(|it| it.on_plaintext(input, free));
        checked.map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))?;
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
        self.record_write(polled)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let polled = Pin::new(&mut self.stream).poll_write_vectored(context, slices);
        self.record_write(polled)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let polled = Pin::new(&mut self.stream).poll_flush(context);
        self.set_write_blocked(polled.is_pending());
        polled
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}
