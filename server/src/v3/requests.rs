//! Reads a request body in either wire format as protobuf messages, within the size limits.

use std::sync::{Arc, Mutex, PoisonError};

use bytes::{Bytes, BytesMut};
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use http::header::EXPECT;
use http_body_util::BodyDataStream;
use prost_reflect::MethodDescriptor;
use quorate_core::RequestError;
use tonic::Status;

use super::call::{Call, Format, INLINE_BYTES_MAX, Messages};
use super::{error, grpc, import, json};
use crate::http::RequestBody;
use crate::http::body_reader::BodyError;
use crate::http::budget::Charge;

/// The limit for a watch or keepalive request, which holds at most two keys.
const STREAM_MESSAGE_BYTES_MAX: usize = 128 << 10;

/// Reads the only message of a call.
pub(super) async fn read_one(call: &Call, body: &mut impl RequestBody) -> Result<Bytes, Status> {
    let limit = call.api.message_bytes_max;
    let expects_continue = call.head.headers.contains_key(EXPECT);
    let body = call.api.bodies.read(body, expects_continue).await;
    let body = body.map_err(|error| match error {
        BodyError::TooLarge => error::oversized(None, limit),
        BodyError::Busy => error::from_request(RequestError::Busy),
        BodyError::Slow | BodyError::Broken => Status::cancelled(error.to_string()),
    })?;
    let message = match call.format {
        Format::Grpc => grpc::single_message(body)?,
        Format::Json(method) if body.len() <= INLINE_BYTES_MAX => {
            json::decode_request(method, &body)?
        }
        Format::Json(method) => {
            Box::pin(
                call.api
                    .offload(move || json::decode_request(method, &body)),
            )
            .await?
        }
    };
    if message.len() > limit {
        return Err(error::oversized(Some(message.len()), limit));
    }
    if message.len() > call.app().value_bytes_max + import::extra_bytes(call) {
        return Err(error::invalid("request is too large"));
    }
    Ok(message)
}

/// Reads the messages of a streaming call. Incomplete ones count against the buffer budget.
pub(super) fn read_stream(call: &Call, body: impl RequestBody) -> Messages<Bytes> {
    let chunks = BodyDataStream::new(body)
        .map_err(|_| Status::cancelled(BodyError::Broken.to_string()))
        .boxed();
    match call.format {
        Format::Grpc => split_grpc(chunks, call.charge(0)),
        Format::Json(method) => {
            let reader = JsonReader {
                method,
                chunks,
                buffer: BytesMut::new(),
                charge: call.charge(0),
            };
            stream::try_unfold(reader, JsonReader::next).boxed()
        }
    }
}

fn split_grpc(chunks: Messages<Bytes>, charge: Charge) -> Messages<Bytes> {
    let received = Arc::new(Mutex::new(charge));
    let decoded = Arc::clone(&received);
    let chunks = chunks.inspect_ok(move |chunk| {
        let mut charge = received.lock().unwrap_or_else(PoisonError::into_inner);
        charge.add(chunk.len());
    });
    grpc::split(chunks.boxed(), STREAM_MESSAGE_BYTES_MAX)
        .inspect_ok(move |message| {
            let mut charge = decoded.lock().unwrap_or_else(PoisonError::into_inner);
            charge.release(grpc::PREFIX_BYTES + message.len());
        })
        .boxed()
}

/// Splits a sequence of JSON objects.
struct JsonReader {
    method: &'static MethodDescriptor,
    chunks: Messages<Bytes>,
    buffer: BytesMut,
    charge: Charge,
}

impl JsonReader {
    async fn next(mut self) -> Result<Option<(Bytes, Self)>, Status> {
        loop {
            let before = self.buffer.len();
            let message = json::take_request(self.method, &mut self.buffer)?;
            self.charge.release(before - self.buffer.len());
            if let Some(message) = message {
                return Ok(Some((message, self)));
            }
            if self.buffer.len() > STREAM_MESSAGE_BYTES_MAX {
                return Err(error::oversized(None, STREAM_MESSAGE_BYTES_MAX));
            }
            match self.chunks.try_next().await? {
                Some(chunk) => {
                    self.charge.add(chunk.len());
                    self.buffer.extend_from_slice(&chunk);
                }
                None if self.buffer.is_empty() => return Ok(None),
                None => return Err(Status::invalid_argument("unexpected EOF")),
            }
        }
    }
}
