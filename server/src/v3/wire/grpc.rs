//! The gRPC wire format: framing, compression, deadlines and statuses.
//!
//! Messages bypass tonic's codec, whose buffers would copy each message and lie outside the
//! server's memory limits.

use std::io::{Read as _, Write as _};
use std::time::Duration;

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use flate2::Compression;
use flate2::bufread::MultiGzDecoder;
use flate2::write::GzEncoder;
use http::header::{CONTENT_TYPE, HeaderMap, HeaderValue};
use http::request::Parts;
use http::{Method, Version};
use http_body::Frame;
use tonic::{Result, Status};

use crate::http::body::Body;
use crate::http::reply::Reply;
use crate::parse_work;
use crate::v3::error;

/// A message is preceded by a compression flag and a 32-bit length.
pub(crate) const PREFIX_BYTES: usize = 5;

/// Smaller responses are sent uncompressed, which gRPC allows for each message.
const COMPRESSED_BYTES_MIN: usize = 1024;

pub(crate) fn is_grpc(head: &Parts) -> bool {
    head.version >= Version::HTTP_2
        && head.method == Method::POST
        && head.headers.get(CONTENT_TYPE).is_some_and(|value| {
            let suffix = value.as_bytes().strip_prefix(b"application/grpc");
            matches!(suffix, Some([] | [b'+' | b';', ..]))
        })
}

/// The time that the client allows for the call.
pub(crate) fn timeout(header: Option<&HeaderValue>) -> Result<Option<Duration>> {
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
    header
        .map(|value| parse(value).ok_or_else(malformed))
        .transpose()
}

/// The compression of a call. As with Go's server, responses use the encoding of the request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Encoding {
    Identity,
    Gzip,
}

pub(crate) enum Payload {
    Plain(Bytes),
    Gzip(Bytes),
}

impl Encoding {
    pub(crate) fn of(header: Option<&HeaderValue>) -> Result<Self> {
        match header.map(HeaderValue::as_bytes) {
            None | Some(b"identity") => Ok(Self::Identity),
            Some(b"gzip") => Ok(Self::Gzip),
            Some(other) => Err(Status::unimplemented(format!(
                "grpc: Decompressor is not installed for grpc-encoding \"{:.64}\"",
                other.escape_ascii().to_string()
            ))),
        }
    }

    /// Compresses a prefixed response message, unless that would gain little.
    pub(crate) fn compress(self, plain: Vec<u8>) -> Vec<u8> {
        if self == Self::Identity || plain.len() < COMPRESSED_BYTES_MIN {
            return plain;
        }
        // The prefix has the compression flag set. Its length is filled in below.
        let mut encoder = GzEncoder::new(vec![1, 0, 0, 0, 0], Compression::fast());
        let written = encoder.write_all(&plain[PREFIX_BYTES..]);
        match written.and_then(|()| encoder.finish()) {
            Ok(mut compressed) if compressed.len() < plain.len() => {
                let length = (compressed.len() - PREFIX_BYTES) as u64;
                (&mut compressed[1..PREFIX_BYTES]).put_uint(length, 4);
                compressed
            }
            _ => plain,
        }
    }

    fn payload(self, flag: u8, bytes: Bytes) -> Result<Payload> {
        match (flag, self) {
            (0, _) => Ok(Payload::Plain(bytes)),
            (1, Self::Gzip) => Ok(Payload::Gzip(bytes)),
            (1, Self::Identity) => Err(Status::internal(
                "grpc: compressed flag set with identity or empty encoding",
            )),
            _ => Err(Status::internal(format!(
                "grpc: received unexpected payload format {flag}"
            ))),
        }
    }
}

/// Decompresses a message, and stops as soon as it exceeds `bytes_max`.
pub(crate) fn gunzip(compressed: &[u8], bytes_max: usize) -> Result<Vec<u8>> {
    let mut decoder = MultiGzDecoder::new(compressed).take(bytes_max as u64 + 1);
    let mut message = Vec::new();
    decoder.read_to_end(&mut message).map_err(|error| {
        Status::internal(format!(
            "grpc: failed to decompress the received message: {error}"
        ))
    })?;
    parse_work::count(compressed.len() + message.len());
    if message.len() > bytes_max {
        return Err(error::oversized(None, bytes_max));
    }
    Ok(message)
}

/// The length of a unary call's body that starts with these bytes.
pub(crate) fn body_length(start: &[u8]) -> Option<usize> {
    let length = start.get(1..)?.first_chunk()?;
    PREFIX_BYTES.checked_add(u32::from_be_bytes(*length) as usize)
}

pub(crate) fn single_message(mut body: Bytes, encoding: Encoding) -> Result<Payload> {
    match (body.try_get_u8(), body.try_get_u32()) {
        (Ok(flag), Ok(length)) if length as usize == body.len() => encoding.payload(flag, body),
        _ => Err(Status::internal(
            "grpc: expected exactly one request message",
        )),
    }
}

/// Removes the first message of a stream from `buffer`, if it is complete.
pub(crate) fn take_message(
    buffer: &mut BytesMut,
    encoding: Encoding,
    bytes_max: usize,
) -> Result<Option<Payload>> {
    parse_work::count(1);
    let mut rest = &buffer[..];
    let (Ok(flag), Ok(length)) = (rest.try_get_u8(), rest.try_get_u32()) else {
        return Ok(None);
    };
    let length = length as usize;
    // Checked on the prefix alone, so that an oversized message is never buffered in full.
    if length > bytes_max {
        return Err(error::oversized(None, bytes_max));
    }
    // A copy, so that a message does not keep the whole buffer alive.
    let Some(message) = rest.get(..length).map(Bytes::copy_from_slice) else {
        return Ok(None);
    };
    parse_work::count(length);
    buffer.advance(PREFIX_BYTES + length);
    encoding.payload(flag, message).map(Some)
}

pub(crate) fn prefix(length: usize) -> Result<[u8; PREFIX_BYTES]> {
    // HTTP/2 implementations count a buffer in 31 bits.
    if i32::try_from(PREFIX_BYTES + length).is_err() {
        return Err(Status::resource_exhausted(
            "grpc: the response exceeds 2 GiB; set a limit",
        ));
    }
    let mut prefix = [0; PREFIX_BYTES];
    (&mut prefix[1..]).put_uint(length as u64, 4);
    Ok(prefix)
}

pub(crate) fn reply(body: Body) -> Reply {
    let mut reply = Reply::new(body);
    let grpc = const { HeaderValue::from_static("application/grpc") };
    reply.headers_mut().insert(CONTENT_TYPE, grpc);
    reply
}

pub(crate) fn refusal(status: Status) -> Reply {
    status.into_http::<()>().map(|()| Body::Empty)
}

pub(crate) fn trailers(error: Option<&Status>) -> Frame<Bytes> {
    let mut trailers = HeaderMap::with_capacity(1);
    match error {
        // The code is set even if the message cannot be encoded.
        Some(status) => drop(status.add_header(&mut trailers)),
        None => drop(trailers.insert(Status::GRPC_STATUS, HeaderValue::from_static("0"))),
    }
    Frame::trailers(trailers)
}
