//! Checks the framing of a client's stream (RFC 9114 §7.1) before h3 parses it.
//!
//! h3 0.0.8 buffers any frame other than DATA without a limit. It also takes an empty or truncated
//! DATA frame for the regular end of the body, which would store a partial value.

use std::io;

use bytes::Bytes;
use h3::error::Code;
use quinn::{RecvStream, VarInt};

const DATA: u64 = 0;

/// The longest other frame. Headers up to this size are decoded, and get 431 if they are too long.
const FRAME_BYTES_MAX: u64 = 128 << 10;

const CHUNK_BYTES_MAX: u64 = 32 << 10;

pub(super) struct FrameReader {
    stream: RecvStream,
    /// A unidirectional stream starts with its type.
    expects_stream_type: bool,
    /// The unread payload of the current frame.
    remaining: u64,
}

impl FrameReader {
    pub(super) fn new(stream: RecvStream) -> Self {
        Self {
            expects_stream_type: stream.id().dir() == quinn::Dir::Uni,
            stream,
            remaining: 0,
        }
    }

    /// The next frame header or piece of a payload; `None` at the end of the stream.
    pub(super) async fn next(&mut self) -> io::Result<Option<Bytes>> {
        while self.remaining == 0 {
            let mut header = Vec::with_capacity(16);
            let Some(kind) = self.varint(&mut header).await? else {
                return Ok(None);
            };
            if std::mem::take(&mut self.expects_stream_type) {
                return Ok(Some(header.into()));
            }
            self.remaining = self
                .varint(&mut header)
                .await?
                .ok_or(io::ErrorKind::UnexpectedEof)?;
            if kind != DATA && self.remaining > FRAME_BYTES_MAX {
                return Err(io::Error::other("the frame is too long"));
            }
            if kind != DATA || self.remaining > 0 {
                return Ok(Some(header.into()));
            }
            tokio::task::coop::consume_budget().await;
        }
        let wanted = usize::try_from(self.remaining.min(CHUNK_BYTES_MAX)).expect("a small number");
        let chunk = self.stream.read_chunk(wanted, true).await?;
        let bytes = chunk.ok_or(io::ErrorKind::UnexpectedEof)?.bytes;
        self.remaining -= bytes.len() as u64;
        // A slice would keep its whole packet in memory.
        Ok(Some(Bytes::copy_from_slice(&bytes)))
    }

    /// Reads a variable-length integer (RFC 9000 §16), and appends its encoding to `raw`.
    async fn varint(&mut self, raw: &mut Vec<u8>) -> io::Result<Option<u64>> {
        let mut bytes = [0; VarInt::MAX_SIZE];
        if self.stream.read(&mut bytes[..1]).await?.is_none() {
            return Ok(None);
        }
        let length = 1 << (bytes[0] >> 6);
        self.stream
            .read_exact(&mut bytes[1..length])
            .await
            .map_err(io::Error::other)?;
        raw.extend_from_slice(&bytes[..length]);
        bytes[0] &= 0x3f;
        Ok(Some(u64::from_be_bytes(bytes) >> (64 - 8 * length)))
    }
}

impl Drop for FrameReader {
    /// RFC 9114 §4.1: this code tells the client that the rest of the request is not needed.
    fn drop(&mut self) {
        let _ = self.stream.stop(varint(Code::H3_NO_ERROR));
    }
}

/// An HTTP/3 error code in quinn's form.
pub(crate) fn varint(code: impl Into<u64>) -> VarInt {
    VarInt::from_u64(code.into()).unwrap_or(VarInt::MAX)
}
