//! Checks the framing of a client's stream (RFC 9114 §7.1) before h3 parses it.
//!
//! h3 0.0.8 buffers any frame other than DATA without a limit, and rescans all its pieces whenever
//! another arrives. It also takes an empty or truncated DATA frame for the regular end of the body,
//! which would store a partial value.

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use h3::error::Code;
use quinn::{Dir, RecvStream};
use quorate_client::quic::varint;
use quorate_core::session::Direction;

use super::windows::Windows;
use crate::admission::Charge;
use crate::parse_work;

const DATA: u64 = 0;

/// The longest other frame. Headers up to this size are decoded, and get 431 if they are too long.
const FRAME_BYTES_MAX: u64 = 128 << 10;

const CHUNK_BYTES_MAX: u64 = 32 << 10;

/// The task and state of a stream, even before its headers have arrived.
const STREAM_BYTES: usize = 4 << 10;

pub(super) trait Source {
    /// Reads at least one byte, and at most `bytes_max`; `None` at the end of the stream.
    fn read(&mut self, bytes_max: usize) -> impl Future<Output = io::Result<Option<Bytes>>> + Send;

    /// Accounts for the buffer of the current frame.
    fn reserve(&mut self, bytes: usize);
}

pub(super) struct QuicSource {
    stream: RecvStream,
    windows: Arc<Windows>,
    charge: Charge,
}

pub(super) struct FrameReader<S> {
    source: S,
    /// A unidirectional stream starts with its type.
    expects_stream_type: bool,
    /// The unread payload of the current frame.
    remaining: u64,
}

impl<S: Source> FrameReader<S> {
    pub(super) fn new(source: S, direction: Dir) -> Self {
        Self {
            source,
            expects_stream_type: direction == Dir::Uni,
            remaining: 0,
        }
    }

    /// The next header or piece of a DATA frame, or the next other frame in one piece; `None` at
    /// the end of the stream.
    pub(super) async fn next(&mut self) -> io::Result<Option<Bytes>> {
        while self.remaining == 0 {
            tokio::task::coop::consume_budget().await;
            self.source.reserve(0);
            let mut frame = Vec::with_capacity(16);
            let Some(kind) = self.varint(&mut frame).await? else {
                return Ok(None);
            };
            if std::mem::take(&mut self.expects_stream_type) {
                return Ok(Some(frame.into()));
            }
            let length = self.varint(&mut frame).await?;
            let length = length.ok_or(io::ErrorKind::UnexpectedEof)?;
            if kind != DATA {
                if length > FRAME_BYTES_MAX {
                    return Err(io::Error::other("the frame is too long"));
                }
                let length = usize::try_from(length).expect("a small number");
                self.source.reserve(length);
                self.append(&mut frame, length).await?;
                return Ok(Some(frame.into()));
            }
            if length > 0 {
                self.remaining = length;
                return Ok(Some(frame.into()));
            }
        }
        let wanted = usize::try_from(self.remaining.min(CHUNK_BYTES_MAX)).expect("a small number");
        let bytes = self.source.read(wanted).await?;
        let bytes = bytes.ok_or(io::ErrorKind::UnexpectedEof)?;
        self.remaining -= bytes.len() as u64;
        parse_work::count(bytes.len());
        // A slice would keep its whole packet in memory.
        Ok(Some(Bytes::copy_from_slice(&bytes)))
    }

    /// Reads a variable-length integer (RFC 9000 §16), and appends its encoding to `raw`.
    async fn varint(&mut self, raw: &mut Vec<u8>) -> io::Result<Option<u64>> {
        let byte = self.source.read(1).await?;
        let Some(&[first, ..]) = byte.as_deref() else {
            return Ok(None);
        };
        parse_work::count(1);
        raw.push(first);
        let start = raw.len();
        // The two high bits of the first byte give the length: 1, 2, 4 or 8 bytes.
        self.append(raw, (1 << (first >> 6)) - 1).await?;
        let shift_in = |value, &byte| value << 8 | u64::from(byte);
        let value = raw[start..].iter().fold(u64::from(first & 0x3f), shift_in);
        Ok(Some(value))
    }

    async fn append(&mut self, buffer: &mut Vec<u8>, length: usize) -> io::Result<()> {
        buffer.reserve_exact(length);
        let end = buffer.len() + length;
        while buffer.len() < end {
            let bytes = self.source.read(end - buffer.len()).await?;
            let bytes = bytes.ok_or(io::ErrorKind::UnexpectedEof)?;
            parse_work::count(bytes.len());
            buffer.extend_from_slice(&bytes);
        }
        Ok(())
    }
}

impl QuicSource {
    pub(super) fn new(stream: RecvStream, windows: &Arc<Windows>) -> Self {
        Self {
            stream,
            windows: Arc::clone(windows),
            charge: windows.connection.record().charge(STREAM_BYTES),
        }
    }
}

impl Source for QuicSource {
    async fn read(&mut self, bytes_max: usize) -> io::Result<Option<Bytes>> {
        let Some(chunk) = self.stream.read_chunk(bytes_max, true).await? else {
            return Ok(None);
        };
        self.windows.record_traffic(chunk.bytes.len());
        let record = self.windows.connection.record();
        record.on_flow(Direction::Input, chunk.bytes.len());
        Ok(Some(chunk.bytes))
    }

    fn reserve(&mut self, bytes: usize) {
        self.charge.resize_input(STREAM_BYTES + bytes);
    }
}

impl Drop for QuicSource {
    /// RFC 9114 §4.1: this code tells the client that the rest of the request is not needed.
    fn drop(&mut self) {
        let _ = self.stream.stop(varint(Code::H3_NO_ERROR));
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use futures_util::FutureExt as _;

    use super::*;
    use crate::parse_work::{Grammar, assert_linear};

    impl Source for VecDeque<Bytes> {
        async fn read(&mut self, bytes_max: usize) -> io::Result<Option<Bytes>> {
            let bytes = (self.front_mut()).map(|it| it.split_to(bytes_max.min(it.len())));
            if self.front().is_some_and(Bytes::is_empty) {
                self.pop_front();
            }
            Ok(bytes)
        }

        fn reserve(&mut self, _: usize) {}
    }

    fn read_all(pieces: &[&[u8]]) -> Vec<Bytes> {
        let source: VecDeque<_> = pieces.iter().map(|it| Bytes::copy_from_slice(it)).collect();
        let mut reader = FrameReader::new(source, Dir::Bi);
        std::iter::from_fn(|| reader.next().now_or_never().expect("no waiting").ok()?).collect()
    }

    #[test]
    fn headers_reach_h3_in_one_piece() {
        let frame = [&[1, 0x41, 0][..], &[7; 256]].concat();
        assert_eq!(read_all(&frame.chunks(1).collect::<Vec<_>>()), [frame]);
    }

    #[test]
    fn reading_frames_is_linear() {
        let long = [&[1, 0x50, 0][..], &[7; 4096]].concat();
        let frames: [&[u8]; 5] = [b"\0\0", b"\0\x02ab", b"\x21\0", b"\x01\x80\0\0\x01h", &long];
        assert_linear(&Grammar::new(b"", &frames, b""), 1, |pieces| {
            read_all(pieces).concat()
        });
    }
}
