//! Reads a request body in either wire format as protobuf messages, within the size limits.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll};

use bytes::{Bytes, BytesMut};
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use http::header::EXPECT;
use http_body_util::BodyDataStream;
use quorate_core::RequestError;
use tonic::Status;

use super::call::{Call, Format, INLINE_BYTES_MAX, Messages};
use super::grpc::Payload;
use super::wake_filter::WakeFilter;
use super::{error, grpc, import, json};
use crate::http::RequestBody;
use crate::http::body_reader::{BODY_COPIES, BodyError};
use crate::http::budget::Charge;

/// The limit for a watch or keepalive request, which holds at most two keys.
const STREAM_MESSAGE_BYTES_MAX: usize = 128 << 10;

/// The requests of a stream that are read before its handler asks for them: 75,000 keepalives.
const READ_AHEAD_BYTES_MAX: usize = 1 << 20;

/// Reads the only message of a call.
pub(super) async fn read_one(call: &Call, body: &mut impl RequestBody) -> Result<Bytes, Status> {
    let limit = call.api.message_bytes_max;
    let expects_continue = call.head.headers.contains_key(EXPECT);
    let body = call
        .api
        .bodies
        .read_charged(body, expects_continue, Some(&call.account));
    let body = body.await.map_err(|error| body_error(error, limit))?;
    if body.len() > INLINE_BYTES_MAX {
        authenticate(call).await?;
    }
    let message = match call.format {
        Format::Grpc(encoding) => match grpc::single_message(body, encoding)? {
            Payload::Plain(message) => message,
            Payload::Gzip(compressed) => Box::pin(decompress(call, compressed)).await?,
        },
        Format::Json(method) if body.len() <= INLINE_BYTES_MAX => {
            json::decode_request(method, &body)?
        }
        Format::Json(method) => {
            let account = call.account.clone();
            let decode = move || {
                account.hold(json::tree_bytes(&body))?;
                json::decode_request(method, &body)
            };
            Box::pin(call.api.offload(decode)).await?
        }
    };
    // etcd has two limits with different errors: gRPC's, and the smaller `--max-request-bytes`.
    if message.len() > limit {
        return Err(error::oversized(Some(message.len()), limit));
    }
    if message.len() > call.app().value_bytes_max + import::extra_bytes(call) {
        return Err(error::invalid("request is too large"));
    }
    Ok(message)
}

/// Spares the work of decoding a large message from a client without a login. The few methods that
/// need none have short requests.
async fn authenticate(call: &Call) -> Result<(), Status> {
    Box::pin(call.caller.authenticate(call.node())).await?;
    Ok(())
}

/// The result counts against the memory for request bodies, as if it had been sent uncompressed.
async fn decompress(call: &Call, compressed: Bytes) -> Result<Bytes, Status> {
    let (account, limit) = (call.account.clone(), call.api.message_bytes_max);
    let hold = move |message: Vec<u8>| {
        account.hold(BODY_COPIES * message.len())?;
        Ok(Bytes::from(message))
    };
    // A small input can expand greatly, so the inline attempt also limits its output. Anything
    // larger is decompressed on another thread, where it cannot delay heartbeats.
    if compressed.len() <= INLINE_BYTES_MAX
        && let Ok(message) = grpc::gunzip(&compressed, INLINE_BYTES_MAX)
    {
        return hold(message);
    }
    authenticate(call).await?;
    let work = move || hold(grpc::gunzip(&compressed, limit)?);
    call.api.offload(work).await
}

fn body_error(error: BodyError, limit: usize) -> Status {
    match error {
        BodyError::TooLarge => error::oversized(None, limit),
        BodyError::Busy => error::from_request(RequestError::Busy),
        BodyError::Slow | BodyError::Broken => Status::cancelled(error.to_string()),
    }
}

/// The body of a streaming call. What it has buffered counts against the memory budget.
#[derive(Clone)]
pub(super) struct RequestStream(Arc<Mutex<Reader>>);

struct Reader {
    format: Format,
    chunks: Messages<Bytes>,
    filter: WakeFilter,
    /// How the body ended, once it has.
    end: Option<Result<(), Status>>,
    buffer: BytesMut,
    charge: Charge,
}

impl RequestStream {
    pub(super) fn new(call: &Call, body: impl RequestBody) -> Self {
        let chunks = BodyDataStream::new(body)
            .map_err(|_| Status::cancelled(BodyError::Broken.to_string()))
            .boxed();
        Self(Arc::new(Mutex::new(Reader {
            format: call.format,
            chunks,
            filter: WakeFilter::default(),
            end: None,
            buffer: BytesMut::new(),
            charge: call.account.charge(0),
        })))
    }

    /// The messages, which only the stream passed to [`Self::read_ahead_of`] may poll.
    pub(super) fn messages(&self) -> Messages<Bytes> {
        let this = self.clone();
        stream::poll_fn(move |context| this.reader().poll_message(context)).boxed()
    }

    /// Keeps reading the body while the handler is busy. h2 counts 256 bytes for each unread frame,
    /// however small, and closes the whole connection when they add up.
    pub(super) fn read_ahead_of<T: 'static>(self, mut responses: Messages<T>) -> Messages<T> {
        stream::poll_fn(move |context| {
            self.reader().fill(context);
            responses.poll_next_unpin(context)
        })
        .boxed()
    }

    fn reader(&self) -> MutexGuard<'_, Reader> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Reader {
    /// Buffers what has arrived, and returns whether anything has.
    fn fill(&mut self, context: &Context<'_>) -> bool {
        let mut has_read = false;
        while self.end.is_none()
            && self.buffer.len() < READ_AHEAD_BYTES_MAX
            && let Poll::Ready(chunk) =
                (self.filter).poll(context, |context| self.chunks.poll_next_unpin(context))
        {
            has_read = true;
            match chunk.transpose() {
                Ok(Some(chunk)) => {
                    self.buffer.extend_from_slice(&chunk);
                    self.charge.resize(self.buffer.capacity());
                }
                end => self.end = Some(end.map(drop)),
            }
        }
        has_read
    }

    fn poll_message(&mut self, context: &Context<'_>) -> Poll<Option<Result<Bytes, Status>>> {
        loop {
            let result = match (self.take_message(), &self.end) {
                (Ok(Some(message)), _) => return Poll::Ready(Some(Ok(message))),
                (Err(status), _) => status,
                (Ok(None), Some(Err(status))) => status.clone(),
                (Ok(None), Some(Ok(()))) if self.buffer.is_empty() => return Poll::Ready(None),
                (Ok(None), Some(Ok(()))) => Status::invalid_argument("unexpected EOF"),
                (Ok(None), None) => {
                    if self.fill(context) {
                        continue;
                    }
                    return Poll::Pending;
                }
            };
            // The first error ends the stream.
            (self.buffer, self.end) = (BytesMut::new(), Some(Ok(())));
            return Poll::Ready(Some(Err(result)));
        }
    }

    fn take_message(&mut self) -> Result<Option<Bytes>, Status> {
        const LIMIT: usize = STREAM_MESSAGE_BYTES_MAX;

        let before = self.buffer.len();
        let message = match self.format {
            Format::Grpc(encoding) => {
                match grpc::take_message(&mut self.buffer, encoding, LIMIT)? {
                    Some(Payload::Gzip(compressed)) => {
                        Some(grpc::gunzip(&compressed, LIMIT)?.into())
                    }
                    Some(Payload::Plain(message)) => Some(message),
                    None => None,
                }
            }
            Format::Json(method) => json::take_request(method, &mut self.buffer)?,
        };
        let consumed = before - self.buffer.len();
        // JSON has no length prefix, so the limit must also apply to an incomplete message.
        let length = if message.is_some() {
            consumed
        } else {
            self.buffer.len()
        };
        if length > grpc::PREFIX_BYTES + LIMIT {
            return Err(error::oversized(None, LIMIT));
        }
        if self.buffer.is_empty() {
            // Most streams are idle watches, which should hold no buffer.
            self.buffer = BytesMut::new();
            self.charge.resize(0);
        }
        Ok(message)
    }
}
