//! Where a request of any HTTP version enters: it gets its [`Record`], and a metered body.

use std::pin::Pin;
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Context, Poll};

use bytes::Bytes;
use http::Request;
use http::header::CONTENT_TYPE;
use http_body::{Body, Frame, SizeHint};
use http_body_util::BodyExt as _;
use http_body_util::combinators::UnsyncBoxBody;
use quorate_core::session::Direction;

use super::body::PollFrame;
use super::body_reader::BodyError;
use super::connection::RequestBody;
use super::handle::Connection;
use crate::admission::Record;

/// A client must send this much of a request body, or its end, to count as making progress.
const PROGRESS_BYTES: usize = 16 << 10;

/// The one type of request body for which the routes are compiled.
#[derive(Debug)]
pub(crate) struct Incoming {
    source: Source,
    /// `None` unless a listener has received the request.
    pub(crate) record: Option<Record>,
    pub(super) is_grpc: bool,
    /// The bytes received since the handler began to wait for the client. `None` if it does not
    /// wait, or the client has made progress since.
    awaited: Option<usize>,
}

#[derive(Debug)]
pub(super) enum Source {
    /// A body that has arrived with its head.
    Whole(Bytes),
    Parts(UnsyncBoxBody<Bytes, BodyError>),
}

impl Source {
    pub(super) fn of(body: impl RequestBody) -> Self {
        if body.is_end_stream() {
            return Self::Whole(Bytes::new());
        }
        Self::Parts(body.map_err(|_| BodyError::Broken).boxed_unsync())
    }
}

impl Incoming {
    pub(crate) fn unrecorded(body: impl RequestBody) -> Self {
        Self {
            source: Source::of(body),
            record: None,
            is_grpc: false,
            awaited: None,
        }
    }

    /// Opens the record of a request whose body is about `length` bytes long, if that is known.
    pub(super) fn receive<B>(
        connection: &Connection,
        request: Request<B>,
        length: Option<u64>,
        source: impl FnOnce(B, &Record) -> Source,
    ) -> Request<Self> {
        // The target counts three times, because a v2 request copies its key.
        let target = request.uri().path_and_query();
        let (mut head_bytes, mut is_grpc) = (3 * target.map_or(0, |it| it.as_str().len()), false);
        for (name, value) in request.headers() {
            head_bytes += 128 + name.as_str().len() + value.len();
            is_grpc |= *name == CONTENT_TYPE && value.as_bytes().starts_with(b"application/grpc");
        }
        let record = Record::new(connection.record(), head_bytes, length);
        request.map(|body| Self {
            source: source(body, &record),
            record: Some(record),
            is_grpc,
            awaited: None,
        })
    }

    /// Like [`Self::receive`], for a transport that delivers a body of its own.
    pub(super) fn receive_from(
        connection: &Connection,
        request: Request<impl RequestBody>,
    ) -> Request<Self> {
        let on_delivery = |it: &Connection| it.0.undelivered_bytes.store(0, Relaxed);
        on_delivery(connection);
        let (length, handle) = (request.body().size_hint().exact(), connection.clone());
        Self::receive(connection, request, length, |body, _| {
            Source::of(body.inspect_frame(move |_| on_delivery(&handle)))
        })
    }
}

impl Body for Incoming {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> PollFrame<BodyError> {
        let polled = match &mut self.source {
            Source::Whole(bytes) if bytes.is_empty() => return Poll::Ready(None),
            Source::Whole(bytes) => Poll::Ready(Some(Ok(Frame::data(std::mem::take(bytes))))),
            Source::Parts(body) => Pin::new(body).poll_frame(context),
        };
        let is_done = matches!(polled, Poll::Ready(None)) || self.is_end_stream();
        let this = &mut *self;
        let (Some(record), awaited) = (&this.record, &mut this.awaited) else {
            return polled;
        };
        if let Poll::Ready(Some(Ok(frame))) = &polled {
            let bytes = frame.data_ref().map_or(0, Bytes::len);
            record.facts(|facts| facts.counts.received += bytes as u64);
            *awaited = awaited.map(|it| it + bytes);
        }
        if polled.is_pending() && !record.has_responded() {
            awaited.get_or_insert(0);
            record.update_now(|core, now, id| core.await_transfer(now, id, Direction::Input));
        } else if awaited.is_some_and(|it| is_done || it >= PROGRESS_BYTES) {
            *awaited = None;
            record.update_now(|core, now, id| core.record_progress(now, id));
        }
        polled
    }

    fn is_end_stream(&self) -> bool {
        match &self.source {
            Source::Whole(bytes) => bytes.is_empty(),
            Source::Parts(body) => body.is_end_stream(),
        }
    }

    fn size_hint(&self) -> SizeHint {
        match &self.source {
            Source::Whole(bytes) => SizeHint::with_exact(bytes.len() as u64),
            Source::Parts(body) => body.size_hint(),
        }
    }
}
