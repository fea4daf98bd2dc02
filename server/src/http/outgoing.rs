//! Where a response of any HTTP version leaves: its chunks are charged to the request's [`Record`],
//! and an eviction ends it.

use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::Bytes;
use http::header::CONTENT_TYPE;
use http::{HeaderMap, HeaderValue, Response, StatusCode};
use http_body::{Frame, SizeHint};

use super::body::{Aborted, Body, PollFrame};
use super::reply::{self, Reply};
use crate::admission::{LIMIT_HEADER, RULE_HEADER, Record, attach};

/// The request's own charge covers a first chunk of this size.
const COVERED_BYTES_MAX: usize = 4 << 10;

/// A larger chunk of an HTTP/2 or HTTP/3 response is sent in pieces of `PIECE_BYTES`, each of which
/// shows that the client still reads. Unless v2 watches share the chunk, the pieces are copies, so
/// that an eviction frees it.
const CHUNK_BYTES_MAX: usize = 256 << 10;
const PIECE_BYTES: usize = 32 << 10;

pub(super) struct Outgoing {
    body: Body,
    /// The rest of a chunk that is sent in pieces.
    rest: Bytes,
    pub(super) record: Record,
    /// Whether this is a gRPC call that has not failed on the level of HTTP.
    pub(super) is_grpc: bool,
    has_sent: bool,
    /// Whether the transport may still hold a chunk that keeps the record open.
    pub(super) is_held: bool,
}

impl Outgoing {
    /// `reply` is `None` if the request was evicted while its handler ran. A write may still take
    /// effect, so it gets gRPC's `UNAVAILABLE` or HTTP's 500, which both leave the outcome open.
    pub(super) fn respond(record: Record, is_grpc: bool, reply: Option<Reply>) -> Response<Self> {
        let mut reply = reply.unwrap_or_else(|| {
            let mut reply = reply::empty(StatusCode::INTERNAL_SERVER_ERROR);
            if is_grpc {
                (*reply.status_mut(), *reply.headers_mut()) = (StatusCode::OK, evicted_status());
                let grpc = HeaderValue::from_static("application/grpc");
                reply.headers_mut().insert(CONTENT_TYPE, grpc);
            }
            reply
        });
        record.on_response();
        name_limit(&record, reply.headers_mut());
        let is_grpc = is_grpc && reply.status() == StatusCode::OK;
        reply.map(|body| Self {
            body,
            rest: Bytes::new(),
            record,
            is_grpc,
            has_sent: false,
            is_held: false,
        })
    }

    fn next_piece(&mut self, is_split: bool) -> Bytes {
        // The watch charges the events that it shares.
        let is_shared = matches!(self.body, Body::Watch(_) | Body::Shared(_));
        let length = self.rest.len().min(PIECE_BYTES);
        let piece = match (is_split, is_shared) {
            (false, _) => std::mem::take(&mut self.rest),
            (true, true) => self.rest.split_to(length),
            (true, false) => Bytes::copy_from_slice(&self.rest.split_to(length)),
        };
        (self.record).facts(|facts| facts.counts.sent += piece.len() as u64);
        let is_covered = piece.len() <= COVERED_BYTES_MAX && !self.has_sent;
        self.has_sent = true;
        // HTTP/1 has only one response at a time, so a small one can hold up no other.
        if is_covered && !self.record.connection().is_multiplexed() {
            return piece;
        }
        self.is_held = true;
        if is_covered {
            return attach(piece, self.record.clone());
        }
        self.record.track(piece, is_shared)
    }
}

impl http_body::Body for Outgoing {
    type Data = Bytes;
    type Error = Aborted;

    fn poll_frame(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> PollFrame<Aborted> {
        let mut frame = if self.record.is_ended() {
            (self.is_grpc.then(|| Frame::trailers(evicted_status()))).ok_or(Aborted)?
        } else if !self.rest.is_empty() {
            return Poll::Ready(Some(Ok(Frame::data(self.next_piece(true)))));
        } else {
            match std::task::ready!(Pin::new(&mut self.body).poll_frame(context)?) {
                Some(frame) => frame,
                None => return Poll::Ready(None),
            }
        };
        if let Some(chunk) = frame.data_mut() {
            let is_split =
                chunk.len() > CHUNK_BYTES_MAX && self.record.connection().is_multiplexed();
            self.rest = std::mem::take(chunk);
            *chunk = self.next_piece(is_split);
        } else if let Some(trailers) = frame.trailers_mut() {
            name_limit(&self.record, trailers);
        }
        Poll::Ready(Some(Ok(frame)))
    }

    fn is_end_stream(&self) -> bool {
        self.rest.is_empty() && self.body.is_end_stream()
    }

    /// Transports call this before the first frame.
    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

impl Drop for Outgoing {
    fn drop(&mut self) {
        if self.is_held {
            self.record.update_now(|core, now, id| core.finish(now, id));
        }
    }
}

fn name_limit(record: &Record, headers: &mut HeaderMap) {
    if let Some(limit) = record.limit() {
        headers.insert(LIMIT_HEADER, HeaderValue::from_static(limit.name()));
        headers.extend(record.rule().map(|it| (RULE_HEADER, it.clone())));
    }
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
