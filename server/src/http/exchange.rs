//! Connects one request, of any HTTP version, to the client memory budget (see `crate::admission`).
//! An [`Exchange`] opens the request's account, charges its response, reports whether its client
//! makes progress, and lets the budget evict the request.
//!
//! A transport does not poll a response while the client does not read, so a stalled response could
//! not notice its eviction and free itself. It is therefore kept in `Shared::response`, from which
//! an eviction can drop it.
//!
//! The *account* is the request's entry in the budget, and a *charge* reserves bytes for it. `core`
//! in the closures is the budget's state machine. It is told when the server starts to wait for the
//! client (`await_client`) and when the client reads or sends (`record_progress`), because it
//! prefers to evict stalled clients. *Multiplexed* means HTTP/2 or HTTP/3.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed, Ordering::SeqCst};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::task::{Context, Poll, Waker, ready};

use bytes::Bytes;
use futures_util::task::AtomicWaker;
use http::header::CONTENT_TYPE;
use http::{HeaderMap, HeaderValue, Request, StatusCode, Version};
use http_body::{Body as _, Frame, SizeHint};

use super::body::{Aborted, Body};
use super::meter::Meter;
use super::reply::{self, Reply};
use crate::admission::{Account, LIMIT_HEADER, Limit, Measure, RULE_HEADER, Victim};

/// The part of a request's memory that the transport allocates before any handler can refuse it.
const STREAM_BYTES: usize = 4 << 10;

/// The request's own charge covers a first chunk of this size.
const COVERED_BYTES_MAX: usize = 4 << 10;

/// The memory overhead of a chunk that is queued in its connection.
const CHUNK_OVERHEAD_BYTES: usize = 512;

/// A larger chunk of a multiplexed response is sent in pieces of `PIECE_BYTES`. The transport asks
/// for each piece, which shows that the client still reads. Unless v2 watches share the chunk, the
/// pieces are copies, so that an eviction frees it.
const CHUNK_BYTES_MAX: usize = 256 << 10;
const PIECE_BYTES: usize = 32 << 10;

/// A client must send this much of a request body, or its end, to count as making progress.
const PROGRESS_BYTES: usize = 16 << 10;

/// The body of a request, as its transport delivers it.
pub(super) trait Incoming: http_body::Body<Data = Bytes> + Unpin {}

impl<B: http_body::Body<Data = Bytes> + Unpin> Incoming for B {}

/// Represents a request while its handler runs, and then serves as the body of its response.
pub(super) struct Exchange {
    shared: Arc<Shared>,
    is_grpc: bool,
    /// Whether the chunks are encoded events that v2 watches share. The watch charges those itself.
    is_shared: bool,
    /// Whether any data of the response body has been passed to the transport.
    has_sent: bool,
    /// Whether the server waits for the client to take the most recent chunk.
    is_awaited: bool,
    is_done: bool,
}

/// The body of the request.
pub(super) struct MeteredBody<B: Incoming> {
    body: B,
    shared: Arc<Shared>,
    /// The bytes received since the handler began to wait for the client. `None` if it does not
    /// wait, or the client has made progress since.
    awaited: Option<usize>,
    is_http2: bool,
    is_done: bool,
}

/// The state that the exchange, the request body and the budget share.
struct Shared {
    meter: Arc<Meter>,
    account: Account,
    is_multiplexed: bool,
    has_responded: AtomicBool,
    is_evicted: AtomicBool,
    waker: AtomicWaker,
    /// The response, and the rest of its current chunk.
    response: Mutex<(Body, Bytes)>,
}

impl Exchange {
    /// Call this in the connection's task, before that task reads more input.
    pub(super) fn begin<B: Incoming>(
        meter: &Arc<Meter>,
        mut request: Request<B>,
    ) -> (Request<MeteredBody<B>>, Self) {
        meter.begun.fetch_add(1, Relaxed);
        meter.open.fetch_add(1, Relaxed);
        meter.open_bodies.fetch_add(1, Relaxed);
        meter.update(|it| it.input.on_delivery(0));
        let (connection, bytes) = (meter.connection.account(), head_bytes(&request));
        let shared = Arc::new_cyclic(|shared: &Weak<Shared>| Shared {
            meter: Arc::clone(meter),
            account: connection.for_request(shared.clone(), STREAM_BYTES + bytes),
            is_multiplexed: request.version() >= Version::HTTP_2,
            has_responded: AtomicBool::new(false),
            is_evicted: AtomicBool::new(false),
            waker: AtomicWaker::new(),
            response: Mutex::new((Body::Empty, Bytes::new())),
        });
        request.extensions_mut().insert(shared.account.clone());
        let exchange = Self {
            shared: Arc::clone(&shared),
            is_grpc: is_grpc(request.headers()),
            is_shared: false,
            has_sent: false,
            is_awaited: false,
            is_done: false,
        };
        let is_http2 = request.version() == Version::HTTP_2;
        let request = request.map(|body| MeteredBody {
            is_http2,
            is_done: body.is_end_stream(),
            body,
            shared,
            awaited: None,
        });
        (request, exchange)
    }

    pub(super) fn account(&self) -> &Account {
        &self.shared.account
    }

    /// Runs the handler, unless the request is evicted first.
    pub(super) async fn respond(
        mut self,
        mut handler: Pin<&mut (impl Future<Output = Reply> + ?Sized)>,
    ) -> http::Response<Self> {
        let handled = poll_fn(|context| {
            if self.shared.poll_evicted(context) {
                return Poll::Ready(None);
            }
            handler.as_mut().poll(context).map(Some)
        });
        let mut reply = handled.await.unwrap_or_else(|| self.evicted_reply());
        self.shared.has_responded.store(true, Relaxed);
        self.name_limit(reply.headers_mut());
        self.is_grpc = is_grpc(reply.headers());
        self.is_shared = matches!(reply.body(), Body::Watch(_) | Body::Shared(_));
        self.is_done = reply.body().is_end_stream();
        reply.map(|body| {
            self.shared.response().0 = body;
            self
        })
    }

    /// The response to a request that was evicted while its handler ran. A write may still take
    /// effect, so it is gRPC's `UNAVAILABLE` or HTTP's 500, which both leave the outcome open.
    fn evicted_reply(&self) -> Reply {
        if !self.is_grpc {
            return reply::empty(StatusCode::INTERNAL_SERVER_ERROR);
        }
        let mut reply = reply::empty(StatusCode::OK);
        *reply.headers_mut() = evicted_status();
        let grpc = HeaderValue::from_static("application/grpc");
        reply.headers_mut().insert(CONTENT_TYPE, grpc);
        reply
    }

    fn name_limit(&self, headers: &mut HeaderMap) {
        if let Some(limit) = self.account().limit() {
            headers.insert(LIMIT_HEADER, HeaderValue::from_static(limit.name()));
            headers.extend(self.account().rule().map(|it| (RULE_HEADER, it.clone())));
        }
    }

    /// The next frame of the response. See [`CHUNK_BYTES_MAX`] for when a chunk is split.
    fn poll_response(
        &self,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Aborted>>> {
        let (body, rest) = &mut *self.shared.response();
        if self.shared.poll_evicted(context) {
            let trailers = self.is_grpc.then(|| Frame::trailers(evicted_status()));
            return Poll::Ready(Some(trailers.ok_or(Aborted)));
        }
        let has_begun = !rest.is_empty();
        if !has_begun {
            let frame = ready!(Pin::new(body).poll_frame(context)).transpose()?;
            match frame.map(Frame::into_data) {
                Some(Ok(chunk)) if self.is_shared => *rest = chunk,
                Some(Ok(chunk)) => *rest = self.charged(chunk),
                Some(Err(trailers)) => return Poll::Ready(Some(Ok(trailers))),
                None => return Poll::Ready(None),
            }
        }
        let is_split = has_begun || self.shared.is_multiplexed && rest.len() > CHUNK_BYTES_MAX;
        let length = rest.len().min(PIECE_BYTES);
        Poll::Ready(Some(Ok(Frame::data(match (is_split, self.is_shared) {
            (false, _) => std::mem::take(rest),
            (true, true) => rest.split_to(length),
            (true, false) => self.charged(Bytes::copy_from_slice(&rest.split_to(length))),
        }))))
    }

    /// Keeps a chunk charged, and the account open, until the connection has written it.
    fn charged(&self, chunk: Bytes) -> Bytes {
        let is_small = chunk.len() <= COVERED_BYTES_MAX;
        if is_small && !self.shared.is_multiplexed {
            return chunk;
        }
        // A small first chunk is part of the request's own charge, and a streamed response may have
        // reserved its chunks in advance. They get an empty charge, which keeps the account open.
        let is_covered = is_small && !self.has_sent || self.account().covers_chunk(chunk.len());
        let bytes = if is_covered {
            0
        } else {
            CHUNK_OVERHEAD_BYTES + chunk.len()
        };
        self.account().charge(bytes).attach(chunk)
    }
}

impl http_body::Body for Exchange {
    type Data = Bytes;
    type Error = Aborted;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Aborted>>> {
        if self.is_done {
            return Poll::Ready(None);
        }
        let mut polled = self.poll_response(context);
        let mut is_data = false;
        if let Poll::Ready(Some(Ok(frame))) = &mut polled {
            is_data = frame.is_data();
            if let Some(data) = frame.data_ref() {
                (self.account()).trace(|trace| trace.counts.sent += data.len() as u64);
            }
            if let Some(trailers) = frame.trailers_mut() {
                self.name_limit(trailers);
            }
        }
        self.is_done = polled.is_ready() && !is_data;
        self.has_sent |= is_data;
        // A poll shows that the client has taken the previous chunk. A new chunk starts a new wait.
        let was_awaited = std::mem::replace(&mut self.is_awaited, is_data);
        if (is_data || was_awaited) && !self.is_done {
            self.account().update(|core, now, id| {
                core.record_progress(now, id);
                if is_data {
                    core.await_client(now, id);
                }
            });
        }
        polled
    }

    fn is_end_stream(&self) -> bool {
        let (body, rest) = &*self.shared.response();
        let is_evicted = self.shared.is_evicted.load(SeqCst);
        self.is_done || !is_evicted && rest.is_empty() && body.is_end_stream()
    }

    /// Transports call this before the first frame.
    fn size_hint(&self) -> SizeHint {
        let response = self.shared.response();
        // An evicted response must not look complete.
        if self.shared.is_evicted.load(SeqCst) && !self.is_done || !response.1.is_empty() {
            return SizeHint::default();
        }
        response.0.size_hint()
    }
}

impl Drop for Exchange {
    fn drop(&mut self) {
        self.shared.drop_response();
        self.shared.meter.on_request_end(self.has_sent);
        self.account().update(|core, now, id| core.finish(now, id));
    }
}

impl Shared {
    fn response(&self) -> MutexGuard<'_, (Body, Bytes)> {
        self.response.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn drop_response(&self) {
        let response = std::mem::replace(&mut *self.response(), (Body::Empty, Bytes::new()));
        drop(response);
    }

    fn poll_evicted(&self, context: &Context<'_>) -> bool {
        self.waker.register(context.waker());
        self.is_evicted.load(SeqCst)
    }
}

impl Victim for Shared {
    fn account(&self) -> &Account {
        &self.account
    }

    fn evict(self: Arc<Self>, _: Measure, limit: Limit) {
        self.account.name_limit(limit);
        // HTTP/1 can end a request only by closing its connection.
        if !self.is_multiplexed {
            return self.meter.connection.close();
        }
        self.is_evicted.store(true, SeqCst);
        self.waker.wake();
        // The caller may hold any lock, so another task drops the response.
        let runtime = self.meter.runtime.clone();
        runtime.spawn(async move { self.drop_response() });
    }
}

impl<B: Incoming> http_body::Body for MeteredBody<B> {
    type Data = Bytes;
    type Error = B::Error;

    fn poll_frame(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, B::Error>>> {
        let this = self.get_mut();
        let (polled, shared) = (Pin::new(&mut this.body).poll_frame(context), &this.shared);
        match &polled {
            Poll::Ready(Some(Ok(frame))) => {
                let bytes = frame.data_ref().map_or(0, Bytes::len);
                shared.meter.update(|it| it.input.on_delivery(bytes));
                (shared.account).trace(|trace| trace.counts.received += bytes as u64);
                this.awaited = this.awaited.map(|it| it + bytes);
                this.is_done = this.body.is_end_stream();
            }
            Poll::Ready(end) => this.is_done = end.is_none(),
            Poll::Pending => {}
        }
        // Count as waiting for the client only before the response begins. A body that is read
        // later belongs to a stream such as a watch, whose client may rightly be idle.
        let is_awaited = polled.is_pending() && !shared.has_responded.load(Relaxed);
        let has_progressed =
            (this.awaited).is_some_and(|bytes| this.is_done || bytes >= PROGRESS_BYTES);
        if is_awaited {
            this.awaited.get_or_insert(0);
            (shared.account).update(|core, now, id| core.await_client(now, id));
        } else if has_progressed {
            this.awaited = None;
            (shared.account).update(|core, now, id| core.record_progress(now, id));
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

impl<B: Incoming> Drop for MeteredBody<B> {
    fn drop(&mut self) {
        let meter = &self.shared.meter;
        let open_bodies = meter.open_bodies.fetch_sub(1, Relaxed) - 1;
        if self.is_done {
            return;
        }
        // Drain the frames that h2 has buffered, so that the meter stops counting them. With other
        // protocols, polling the body would read more input.
        let mut context = Context::from_waker(Waker::noop());
        while self.is_http2
            && let Poll::Ready(Some(Ok(frame))) = Pin::new(&mut self.body).poll_frame(&mut context)
        {
            let bytes = frame.data_ref().map_or(0, Bytes::len);
            meter.update(|it| it.input.on_delivery(bytes));
        }
        meter.update(|it| it.input.on_discard(open_bodies));
    }
}

/// Estimates the memory of a request's head. The target counts three times, because a v2 request
/// copies its key, and each header has 128 bytes of overhead.
fn head_bytes<B>(request: &Request<B>) -> usize {
    let target = request.uri().path_and_query();
    let fields = request.headers().iter();
    let fields = fields.map(|(name, value)| 128 + name.as_str().len() + value.len());
    3 * target.map_or(0, |it| it.as_str().len()) + fields.sum::<usize>()
}

fn is_grpc(headers: &HeaderMap) -> bool {
    let kind = headers.get(CONTENT_TYPE);
    kind.is_some_and(|it| it.as_bytes().starts_with(b"application/grpc"))
}

/// The gRPC status of an evicted call: `UNAVAILABLE`, after which clients resume their streams if
/// they can.
fn evicted_status() -> HeaderMap {
    let mut headers = HeaderMap::new();
    headers.insert("grpc-status", HeaderValue::from_static("14"));
    let message = HeaderValue::from_static("quorate: ended to free the memory that it held");
    headers.insert("grpc-message", message);
    headers
}
