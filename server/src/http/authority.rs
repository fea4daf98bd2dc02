//! Replaces an HTTP/2 `:authority` that gRPC servers accept and h2 refuses.
//!
//! Go's clientv3 sends a whole URL there for maintenance calls in 3.4, and `#initially=[URL;URL]`
//! for all calls in 3.5.0. h2 resets such streams before a handler sees them, so the header is
//! replaced in the byte stream. A connection whose first request is valid is not inspected further.

use std::io::{self, IoSlice};
use std::ops::Range;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::{Buf as _, Bytes};
use httlib_huffman::DecoderSpeed;
use http::uri::Authority;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::parse_work;

const PREFACE_BYTES: usize = 24;
const FRAME_HEAD_BYTES: usize = 9;
/// h2 refuses a larger frame, so it is not buffered.
const PAYLOAD_BYTES_MAX: usize = 16 << 10;
const HEADERS: u8 = 1;
const PADDED: u8 = 0x08;
const PRIORITY: u8 = 0x20;

/// The index of `:authority` in HPACK's static table.
const AUTHORITY_INDEX: usize = 1;

/// The HPACK string `-`, which names no host. It is never longer than the original, so the server's
/// dynamic table keeps every entry that the client's has, at the same index.
const REPLACEMENT: [u8; 2] = [1, b'-'];

/// The server's end of an HTTP/2 connection.
pub(super) struct LenientAuthority<S> {
    stream: S,
    /// `None` once the client has shown that it needs no rewriting.
    rewriter: Option<Rewriter>,
    output: Bytes,
}

impl<S> LenientAuthority<S> {
    pub(super) fn new(stream: S) -> Self {
        let rewriter = Rewriter {
            skip: PREFACE_BYTES,
            ..Rewriter::default()
        };
        Self {
            stream,
            rewriter: Some(rewriter),
            output: Bytes::new(),
        }
    }
}

#[derive(Default)]
struct Rewriter {
    /// The start of a frame head, or of a HEADERS frame.
    incomplete: Vec<u8>,
    /// The bytes to pass on before the next frame.
    skip: usize,
    has_replaced: bool,
}

impl Rewriter {
    /// Returns the bytes to pass on, and whether later input needs rewriting too.
    fn rewrite(&mut self, input: &[u8]) -> (Vec<u8>, bool) {
        self.incomplete.extend_from_slice(input);
        let (mut rest, mut output) = (&self.incomplete[..], Vec::new());
        loop {
            let skipped = self.skip.min(rest.len());
            parse_work::count(1 + skipped);
            output.extend_from_slice(&rest[..skipped]);
            rest.advance(skipped);
            self.skip -= skipped;
            let Some(&[a, b, c, kind, ..]) = rest.first_chunk::<FRAME_HEAD_BYTES>() else {
                break;
            };
            let length = u32::from_be_bytes([0, a, b, c]) as usize;
            if kind == HEADERS && length <= PAYLOAD_BYTES_MAX {
                let Some(frame) = rest.get(..FRAME_HEAD_BYTES + length) else {
                    break;
                };
                if let Some(value) = find_invalid_authority(frame) {
                    let length = (length - value.len() + REPLACEMENT.len()) as u64;
                    output.extend_from_slice(&length.to_be_bytes()[5..]);
                    output.extend_from_slice(&frame[3..value.start]);
                    output.extend_from_slice(&REPLACEMENT);
                    self.skip = frame.len() - value.end;
                    self.has_replaced = true;
                    rest.advance(value.end);
                    continue;
                }
                if !self.has_replaced {
                    output.extend_from_slice(rest);
                    return (output, false);
                }
            }
            self.skip = FRAME_HEAD_BYTES + length;
        }
        let consumed = self.incomplete.len() - rest.len();
        self.incomplete.drain(..consumed);
        parse_work::count(input.len() + usize::from(consumed > 0) * self.incomplete.len());
        (output, true)
    }
}

/// Locates the encoded value of an invalid `:authority` in a HEADERS frame (RFC 7541 §6).
fn find_invalid_authority(frame: &[u8]) -> Option<Range<usize>> {
    parse_work::count(frame.len());
    let has = |flag| usize::from(frame[4] & flag != 0);
    let padding = has(PADDED) * usize::from(*frame.get(FRAME_HEAD_BYTES)?);
    let end = frame.len().checked_sub(padding)?;
    let mut block = frame.get(FRAME_HEAD_BYTES + has(PADDED) + 5 * has(PRIORITY)..end)?;
    loop {
        let (mask, is_literal) = match block.first()? {
            0x80.. => (0x7f, false),
            0x40..0x80 => (0x3f, true),
            0x20..0x40 => (0x1f, false),
            ..0x20 => (0x0f, true),
        };
        let index = take_integer(&mut block, mask)?;
        if !is_literal {
            continue;
        }
        if index == 0 {
            take_string(&mut block)?;
        }
        let (start, is_huffman) = (end - block.len(), *block.first()? >= 0x80);
        let mut value = take_string(&mut block)?;
        if index == AUTHORITY_INDEX {
            let mut decoded = Vec::new();
            if is_huffman {
                httlib_huffman::decode(value, &mut decoded, DecoderSpeed::OneBit).ok()?;
                value = &decoded;
            }
            let is_invalid = !value.is_empty() && Authority::try_from(value).is_err();
            return is_invalid.then_some(start..end - block.len());
        }
    }
}

/// Reads an HPACK integer that starts in the `mask` bits of a byte, if it has at most four bytes.
fn take_integer(block: &mut &[u8], mask: u8) -> Option<usize> {
    let mut value = usize::from(block.split_off_first()? & mask);
    if value < mask.into() {
        return Some(value);
    }
    for shift in [0, 7, 14] {
        let byte = *block.split_off_first()?;
        value += usize::from(byte & 0x7f) << shift;
        if byte < 0x80 {
            return Some(value);
        }
    }
    None
}

fn take_string<'a>(block: &mut &'a [u8]) -> Option<&'a [u8]> {
    let length = take_integer(block, 0x7f)?;
    block.split_off(..length)
}

impl<S: AsyncRead + Unpin> AsyncRead for LenientAuthority<S> {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        while this.output.is_empty() {
            let before = buffer.filled().len();
            ready!(Pin::new(&mut this.stream).poll_read(context, buffer))?;
            let input = &buffer.filled()[before..];
            let Some(rewriter) = this.rewriter.as_mut().filter(|_| !input.is_empty()) else {
                return Poll::Ready(Ok(()));
            };
            let (output, is_needed) = rewriter.rewrite(input);
            this.rewriter.take_if(|_| !is_needed);
            this.output = output.into();
            buffer.set_filled(before);
        }
        let length = this.output.len().min(buffer.remaining());
        buffer.put_slice(&this.output.split_to(length));
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for LenientAuthority<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(context, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(context, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncReadExt as _;

    use super::*;

    /// A frame with a table size update, `:method`, `:path`, the authority and another field.
    fn frame(kind: u8, authority: &[u8]) -> Vec<u8> {
        let block = [
            b"\x3f\xe1\x1f\x83\x44\x02/a\x41",
            authority,
            b"\0\x01k\x01v",
        ]
        .concat();
        let [high, low] = u16::try_from(block.len()).expect("short").to_be_bytes();
        [vec![0, high, low, kind, 4, 0, 0, 0, 1], block].concat()
    }

    fn huffman(text: &str) -> Vec<u8> {
        let mut encoded = Vec::new();
        httlib_huffman::encode(text.as_bytes(), &mut encoded).expect("any text encodes");
        encoded.insert(0, 0x80 | u8::try_from(encoded.len()).expect("short"));
        encoded
    }

    #[tokio::test]
    async fn only_invalid_authorities_change_wherever_the_input_is_split() {
        let valid = huffman("[::1]:2379");
        for (sent, expected) in [
            (valid.clone(), &valid[..]),
            (huffman("http://127.0.0.1:2379"), &REPLACEMENT),
            (huffman("#initially=[a:1;b:2]"), &REPLACEMENT),
            ([&[0x7f, 73][..], &[b'/'; 200]].concat(), &REPLACEMENT),
        ] {
            let connection = |authority| {
                let frames = [
                    frame(0, &sent),
                    frame(HEADERS, authority),
                    frame(HEADERS, &valid),
                ];
                [vec![HEADERS; PREFACE_BYTES], frames.concat().repeat(2)].concat()
            };
            let input = connection(&sent);
            for split in 0..input.len() {
                let mut stream = LenientAuthority::new(tokio::io::AsyncReadExt::chain(
                    &input[..split],
                    &input[split..],
                ));
                let mut output = Vec::new();
                stream
                    .read_to_end(&mut output)
                    .await
                    .expect("memory is readable");
                assert_eq!(output, connection(expected));
                assert_eq!(stream.rewriter.is_none(), sent == valid);
            }
        }
    }

    #[test]
    fn malformed_frames_never_grow() {
        let intact = frame(HEADERS, &huffman("#\n\nhttp://a"));
        for position in 0..intact.len() {
            for byte in 0..=u8::MAX {
                let mut input = intact.clone();
                input[position] = byte;
                assert!(Rewriter::default().rewrite(&input).0.len() <= input.len());
            }
        }
    }

    #[test]
    fn rewriting_is_linear() {
        let invalid = frame(HEADERS, &huffman("http://a"));
        let long = [&[0x7f, 0x81, 0x3f][..], &[b'/'; 8192]].concat();
        let frames = [invalid.clone(), frame(HEADERS, &long), frame(0, &long)];
        let grammar = parse_work::Grammar::new(&invalid, &frames, b"");
        parse_work::assert_linear(&grammar, 6, |pieces| {
            let (mut rewriter, mut output) = (Some(Rewriter::default()), Vec::new());
            for piece in pieces {
                let rewritten = rewriter.as_mut().map(|it| it.rewrite(piece));
                let (bytes, is_needed) = rewritten.unwrap_or_else(|| (piece.to_vec(), false));
                rewriter.take_if(|_| !is_needed);
                output.extend(bytes);
            }
            output
        });
    }
}
