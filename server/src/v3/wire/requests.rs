//! Reads a request body in either wire format as protobuf messages, within the size limits.
//!
//! The thread that serves connections decodes only what costs little more than receiving it. Any
//! other message needs a login, and is decoded on a worker thread.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::{Bytes, BytesMut};
use futures_util::{Stream, StreamExt as _, TryStreamExt as _, stream};
use http_body_util::BodyDataStream;
use quorate_core::RequestError;
use tokio::task::coop::consume_budget;
use tonic::{Code, Result, Status};

use super::grpc::Payload;
use super::json_stream::JsonScanner;
use super::{grpc, json};
use crate::admission::{Charge, ChargeKind, Refused};
use crate::http::Incoming;
use crate::http::body_reader::{BodyError, DeclaredLength};
use crate::http::wake_filter::WakeFilter;
use crate::v3::call::{Call, Format, INLINE_BYTES_MAX};
use crate::v3::methods::SHORT;
use crate::v3::services::import;
use crate::v3::{error, failover};

/// The limit for a watch or keepalive request, which holds at most two keys.
const STREAM_MESSAGE_BYTES_MAX: usize = 128 << 10;

/// A compressed message of up to this size is decompressed on the current thread, as long as the
/// output is at most `INLINE_RATIO_MAX` times its size plus `INLINE_ALLOWANCE_BYTES`: 17 KiB for a
/// message of 1 KiB. Without that bound, deflate could expand it 1,000 times.
const INLINE_COMPRESSED_BYTES_MAX: usize = 16 << 10;
const INLINE_RATIO_MAX: usize = 16;
const INLINE_ALLOWANCE_BYTES: usize = 1 << 10;

/// This many bytes of a stream's messages consume one unit of tokio's cooperative budget, of which
/// a task has 128 per poll.
const BYTES_PER_BUDGET_UNIT: usize = 256;

pub(crate) async fn read_one(call: &Call, body: &mut Incoming) -> Result<Bytes> {
    let limit = call.api.message_bytes_max;
    let length =
        matches!(call.format, Format::Grpc(_)).then_some::<DeclaredLength>(grpc::body_length);
    let body =
        (call.api.bodies).read_charged(body, call.expects_continue, Some(&call.record), length);
    let mut body = pin!(body);
    let body = poll_fn(|context| match body.as_mut().poll(context) {
        Poll::Ready(body) => Poll::Ready(body.map_err(|error| body_error(call, error, limit))),
        Poll::Pending => retry_if_evicted(call).map_or(Poll::Pending, |it| Poll::Ready(Err(it))),
    });
    let body = body.await?;
    if body.len() > INLINE_BYTES_MAX {
        authenticate(call).await?;
    }
    let message = match call.format {
        Format::Grpc(encoding) => match grpc::single_message(body, encoding)? {
            Payload::Plain(message) => message,
            Payload::Gzip(compressed) => Box::pin(decompress(call, compressed, limit)).await?,
        },
        Format::Json(_) => Box::pin(decode(call, Payload::Plain(body), limit)).await?,
    };
    // etcd has two limits with different errors: gRPC's, and the smaller `--max-request-bytes`.
    if message.len() > limit {
        return Err(error::oversized(Some(message.len()), limit));
    }
    let bytes_max = call.member().value_bytes_max;
    if message.len() > INLINE_BYTES_MAX && call.method().has(SHORT)
        || message.len() > bytes_max && message.len() > bytes_max + import::extra_bytes(call)
    {
        return Err(error::invalid("request is too large"));
    }
    Ok(message)
}

/// gzip ends with the length of its content. This waits for that much memory first, and for the
/// rest afterwards if the length was wrong.
async fn decompress(call: &Call, compressed: Bytes, limit: usize) -> Result<Bytes> {
    let trailer = compressed.last_chunk().copied().unwrap_or_default();
    let declared = limit.min(u32::from_le_bytes(trailer) as usize);
    call.record.hold_body(declared).await?;
    let message = decode(call, Payload::Gzip(compressed), limit).await?;
    if message.len() > declared {
        // The message already exists, so count it during the wait.
        let _decompressed = call.record.charge(message.len());
        call.record.hold_body(message.len() - declared).await?;
    }
    Ok(message)
}

/// Requires a login before a large message is decoded, which is expensive. The few methods that
/// need no login have short requests.
async fn authenticate(call: &Call) -> Result<()> {
    Box::pin(call.caller.authenticate(&call.node)).await?;
    Ok(())
}

/// Turns a message into protobuf of at most `limit` bytes, if it is compressed or JSON.
async fn decode(call: &Call, payload: Payload, limit: usize) -> Result<Bytes> {
    match decode_inline(call.format, &payload) {
        Some(result) => result,
        // Boxed, so that an idle stream stays small.
        None => Box::pin(decode_offloaded(call, payload, limit)).await,
    }
}

async fn decode_offloaded(call: &Call, payload: Payload, limit: usize) -> Result<Bytes> {
    authenticate(call).await?;
    match (call.format, payload) {
        (Format::Json(method), Payload::Plain(text)) => {
            let measure = move || Ok((json::tree_bytes(&text), text));
            let (bytes, text) = call.offload(measure).await?;
            let charge = call.record.reserve(ChargeKind::Brief, bytes).await?;
            let decode = move || {
                let _charge = charge;
                json::decode_request(method, &text)
            };
            call.offload(decode).await
        }
        (Format::Grpc(_), Payload::Plain(message)) => Ok(message),
        // This needs no charge: only the few worker threads decompress at once.
        (_, Payload::Gzip(compressed)) => {
            let gunzip = move || Ok(grpc::gunzip(&compressed, limit)?.into());
            call.offload(gunzip).await
        }
    }
}

/// Decodes a message on the current thread. `None` if that would take too much work.
fn decode_inline(format: Format, payload: &Payload) -> Option<Result<Bytes>> {
    match (format, payload) {
        (Format::Json(method), Payload::Plain(text)) => {
            (text.len() <= INLINE_BYTES_MAX).then(|| json::decode_request(method, text))
        }
        (Format::Grpc(_), Payload::Plain(message)) => Some(Ok(message.clone())),
        (_, Payload::Gzip(compressed)) if compressed.len() > INLINE_COMPRESSED_BYTES_MAX => None,
        (_, Payload::Gzip(compressed)) => {
            let limit = INLINE_ALLOWANCE_BYTES + INLINE_RATIO_MAX * compressed.len();
            match grpc::gunzip(compressed, limit.min(INLINE_BYTES_MAX)) {
                Err(status) if status.code() == Code::ResourceExhausted => None,
                result => Some(result.map(Bytes::from)),
            }
        }
    }
}

/// A proxy can stall an upload of a client that is not to blame, until it is evicted. The call has
/// had no effect before its body has arrived, so Go's client may repeat it.
fn retry_if_evicted(call: &Call) -> Option<Status> {
    let reason = || failover::not_sent(call, &Refused.to_string());
    call.record.is_ended().then(reason).flatten()
}

fn body_error(call: &Call, error: BodyError, limit: usize) -> Status {
    match error {
        BodyError::TooLarge => error::oversized(None, limit),
        BodyError::Busy => {
            // A call that could not wait behind a proxy gets its memory once the others have ended.
            let would_block = call.record.update(|core, id| core.would_block(id));
            let retry = would_block.then(|| failover::not_sent(call, &Refused.to_string()));
            (retry.flatten()).unwrap_or_else(|| error::from_request(RequestError::Busy))
        }
        BodyError::Slow | BodyError::Broken => Status::cancelled(error.to_string()),
    }
}

pub(crate) fn stream(call: Arc<Call>, body: Incoming) -> impl Stream<Item = Result<Bytes>> {
    let mut reader = Reader {
        chunks: Some(BodyDataStream::new(body)),
        filter: WakeFilter::default(),
        framer: Framer::new(call.format),
        charge: call.record.charge(0),
    };
    stream::poll_fn(move |context| reader.poll_message(context)).and_then(move |payload| {
        let call = Arc::clone(&call);
        async move {
            let (Payload::Plain(sent) | Payload::Gzip(sent)) = &payload;
            let sent_bytes = sent.len();
            let message = decode(&call, payload, STREAM_MESSAGE_BYTES_MAX).await?;
            // Yield now and then. While messages are buffered, nothing else makes this task wait.
            for _ in 0..=(sent_bytes + message.len()) / BYTES_PER_BUDGET_UNIT {
                consume_budget().await;
            }
            Ok(message)
        }
    })
}

struct Reader {
    /// `None` after the end or an error.
    chunks: Option<BodyDataStream<Incoming>>,
    filter: WakeFilter,
    framer: Framer,
    charge: Charge,
}

struct Framer {
    format: Format,
    buffer: BytesMut,
    scanner: JsonScanner,
}

impl Reader {
    fn poll_message(&mut self, context: &Context<'_>) -> Poll<Option<Result<Payload>>> {
        while let Some(chunks) = &mut self.chunks {
            let message = self.framer.take_message().transpose();
            let buffer = &mut self.framer.buffer;
            if buffer.is_empty() {
                // Most streams are idle watches, which should hold no buffer.
                *buffer = BytesMut::new();
                self.charge.resize(0);
            }
            let end = match message {
                Some(Ok(message)) => return Poll::Ready(Some(Ok(message))),
                Some(Err(status)) => Some(status),
                None => match ready!(self.filter.poll(context, |it| chunks.poll_next_unpin(it))) {
                    Some(Ok(chunk)) => {
                        buffer.extend_from_slice(&chunk);
                        self.charge.resize_input(buffer.capacity());
                        continue;
                    }
                    Some(Err(error)) => Some(Status::cancelled(error.to_string())),
                    None => {
                        (!buffer.is_empty()).then(|| Status::invalid_argument("unexpected EOF"))
                    }
                },
            };
            self.chunks = None;
            return Poll::Ready(end.map(Err));
        }
        Poll::Ready(None)
    }
}

impl Framer {
    fn new(format: Format) -> Self {
        Self {
            format,
            buffer: BytesMut::new(),
            scanner: JsonScanner::default(),
        }
    }

    fn take_message(&mut self) -> Result<Option<Payload>> {
        const LIMIT: usize = STREAM_MESSAGE_BYTES_MAX;

        if let Format::Grpc(encoding) = self.format {
            return grpc::take_message(&mut self.buffer, encoding, LIMIT);
        }
        let message = self.scanner.take_message(&mut self.buffer);
        // JSON has no length prefix, so the limit must also apply to an incomplete message.
        if message.as_ref().map_or(self.buffer.len(), Bytes::len) > grpc::PREFIX_BYTES + LIMIT {
            return Err(error::oversized(None, LIMIT));
        }
        Ok(message.map(Payload::Plain))
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use flate2::Compression;
    use flate2::write::GzEncoder;

    use super::*;
    use crate::parse_work::{Grammar, assert_linear};
    use crate::v3::methods::METHOD_DESCRIPTORS;

    /// Frames and decodes a stream as the server does before a login. A message that needs a login
    /// yields `None`.
    fn decode_stream(format: Format, pieces: &[&[u8]]) -> Vec<Option<Result<Bytes, Code>>> {
        let (mut framer, mut results) = (Framer::new(format), Vec::new());
        for piece in pieces {
            framer.buffer.extend_from_slice(piece);
            while let Some(payload) = framer.take_message().transpose() {
                let Ok(payload) = payload else {
                    return results;
                };
                results.push(decode_inline(format, &payload).map(|it| it.map_err(|it| it.code())));
            }
        }
        results
    }

    fn frame(flag: u8, payload: &[u8]) -> Vec<u8> {
        let length = u32::try_from(payload.len()).expect("a small message");
        [&[flag][..], &length.to_be_bytes(), payload].concat()
    }

    fn gzip(length: usize) -> Vec<u8> {
        let mut encoder = GzEncoder::new(Vec::new(), Compression::best());
        encoder.write_all(&vec![0; length]).expect("memory");
        encoder.finish().expect("memory")
    }

    #[test]
    fn decoding_a_grpc_stream_is_linear_whatever_its_compression() {
        let messages = [
            frame(0, b""),
            frame(0, &[7; 10_000]),
            frame(1, &gzip(1400)),
            frame(1, &gzip(STREAM_MESSAGE_BYTES_MAX)),
            frame(1, &gzip(0).repeat(100)),
        ];
        let format = Format::Grpc(grpc::Encoding::Gzip);
        assert_linear(&Grammar::new(b"", &messages, b""), 64, |it| {
            decode_stream(format, it)
        });
    }

    #[test]
    fn decoding_json_is_linear() {
        let method = |name| METHOD_DESCRIPTORS.iter().find(|it| it.name() == name);
        let nested = r#"{"request_txn":{"success":["#.repeat(30) + &"]}}".repeat(30) + ",";
        let check = |name, prefix: &str, fragments: &[&str], suffix: &str| {
            let format = Format::Json(method(name).expect("a method"));
            let grammar = Grammar::new(prefix.as_bytes(), fragments, suffix.as_bytes());
            assert_linear(&grammar, 4, |pieces| decode_stream(format, pieces));
        };
        let create = r#"{"create_request":{"key":""#;
        check("Watch", create, &["QUJD", "\\n"], r#""}}"#);
        let fields = [r#""NNNN":1,"#, " ", r#""a":[[],{}],"#];
        check("Watch", "{", &fields, r#""z":0}"#);
        let messages = ["{}", "null", "\n", r#"{"progress_request":{}}"#];
        check("Watch", "", &messages, "");
        check("Txn", r#"{"success":["#, &["{},", &nested], "{}]}");
    }
}
