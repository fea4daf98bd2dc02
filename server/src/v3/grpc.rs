//! The gRPC wire format. tonic decodes request streams and encodes statuses.
//!
//! Unary requests and all responses bypass tonic's codec, whose buffers would copy each message
//! and lie outside the server's memory limits.

use std::time::Duration;

use bytes::{Buf as _, BufMut as _, Bytes};
use futures_util::stream::BoxStream;
use futures_util::{StreamExt as _, TryStreamExt as _};
use http::header::{CONTENT_TYPE, HeaderMap, HeaderValue};
use http::request::Parts;
use http::{Method, Version};
use http_body::Frame;
use http_body_util::StreamBody;
use tonic::codec::{BufferSettings, DecodeBuf, Decoder};
use tonic::{Code, Status, Streaming};

use super::error;
use crate::http::body::Body;
use crate::http::reply::Reply;

/// A message is preceded by a compression flag and a 32-bit length.
pub(super) const PREFIX_BYTES: usize = 5;

/// Whether a request is a gRPC call.
pub(crate) fn is_grpc(head: &Parts) -> bool {
    head.version >= Version::HTTP_2
        && head.method == Method::POST
        && head.headers.get(CONTENT_TYPE).is_some_and(|value| {
            let suffix = value.as_bytes().strip_prefix(b"application/grpc");
            matches!(suffix, Some([] | [b'+' | b';', ..]))
        })
}

/// The time that the client allows for the call.
pub(super) fn timeout(headers: &HeaderMap) -> Result<Option<Duration>, Status> {
    let parse = |value: &HeaderValue| {
        let (unit, digits) = value.as_bytes().split_last()?;
        let unit = match unit {
            b'H' => Duration::from_secs(3600),
            b'M' => Duration::from_secs(60),
            b'S' => Duration::from_secs(1),
            b'm' => Duration::from_millis(1),
            b'u' => Duration::from_micros(1),
            b'n' => Duration::from_nanos(1),
            _ => return None,
        };
        unit.checked_mul(str::from_utf8(digits).ok()?.parse().ok()?)
    };
    let malformed = || Status::invalid_argument("malformed grpc-timeout");
    headers
        .get("grpc-timeout")
        .map(|value| parse(value).ok_or_else(malformed))
        .transpose()
}

/// Extracts the message from the body of a unary call.
pub(super) fn single_message(mut body: Bytes) -> Result<Bytes, Status> {
    match (body.try_get_u8(), body.try_get_u32()) {
        (Ok(0), Ok(length)) if length as usize == body.len() => Ok(body),
        (Ok(1), _) => Err(Status::unimplemented("grpc: compression is not supported")),
        _ => Err(Status::internal(
            "grpc: expected exactly one request message",
        )),
    }
}

/// Splits the body of a streaming call into messages.
pub(super) fn split(
    chunks: BoxStream<'static, Result<Bytes, Status>>,
    bytes_max: usize,
) -> BoxStream<'static, Result<Bytes, Status>> {
    let body = StreamBody::new(chunks.map_ok(Frame::data));
    Streaming::new_request(RawDecoder, body, None, Some(bytes_max))
        .map_err(move |status| {
            if status.code() == Code::OutOfRange {
                error::oversized(None, bytes_max)
            } else {
                status
            }
        })
        .boxed()
}

struct RawDecoder;

impl Decoder for RawDecoder {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        Ok(Some(buffer.copy_to_bytes(buffer.remaining())))
    }

    /// Most streams are idle watches, which should not hold the default 8 KiB.
    fn buffer_settings(&self) -> BufferSettings {
        BufferSettings::new(128, 128)
    }
}

/// A buffer with the prefix of a message, and capacity for the rest.
pub(super) fn begin_message(length: usize) -> Result<Vec<u8>, Status> {
    // HTTP/2 implementations count a buffer in 31 bits.
    if i32::try_from(PREFIX_BYTES + length).is_err() {
        return Err(Status::resource_exhausted(
            "grpc: the response exceeds 2 GiB; set a limit",
        ));
    }
    let mut bytes = Vec::with_capacity(PREFIX_BYTES + length);
    bytes.push(0);
    bytes.put_uint(length as u64, 4);
    Ok(bytes)
}

pub(super) fn reply(body: Body) -> Reply {
    let mut reply = Reply::new(body);
    reply.headers_mut().insert(
        CONTENT_TYPE,
        const { HeaderValue::from_static("application/grpc") },
    );
    reply
}

/// A response that consists only of an error status.
pub(crate) fn refusal(status: Status) -> Reply {
    status.into_http::<()>().map(|()| Body::Empty)
}

/// The trailers that end a response, with an error or with success.
pub(super) fn trailers(error: Option<&Status>) -> Frame<Bytes> {
    let mut trailers = HeaderMap::with_capacity(1);
    match error {
        // The code is set even if the message cannot be encoded.
        Some(status) => drop(status.add_header(&mut trailers)),
        None => drop(trailers.insert(Status::GRPC_STATUS, HeaderValue::from_static("0"))),
    }
    Frame::trailers(trailers)
}
