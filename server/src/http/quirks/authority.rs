//! Replaces an HTTP/2 `:authority` that gRPC servers accept and h2 0.4 refuses.
//!
//! gRPC's C core sends its whole list of addresses there, or the escaped path of a socket. Go's
//! clientv3 sends a URL in 3.4, and `#initially=[URL;URL]` in 3.5.0. h2 resets such streams before
//! a handler sees them, so the header is replaced in the byte stream.
//!
//! A proxy mixes the calls of many clients, so every header block is scanned. The scan reads only
//! the lengths of other fields, and copies only a block that is incomplete or must change. It also
//! counts the frames, for [`pacing`](super::pacing), and hides from h2 the acknowledgements of the
//! settings that [`windows`](super::windows) has sent, and the [`bandwidth_ping`].

use std::borrow::Cow;
use std::io;
use std::mem;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use httlib_huffman::DecoderSpeed;
use http::uri::Authority;
use tokio::io::{AsyncRead, ReadBuf};

use super::bandwidth_ping::{self, BandwidthPing};
use crate::parse_work;

pub(super) const PREFACE_BYTES: usize = 24;
pub(super) const FRAME_HEAD_BYTES: usize = 9;
/// h2 refuses a larger frame.
const PAYLOAD_BYTES_MAX: usize = 16 << 10;
/// The frames of a longer header block are not held back. The server refuses such a request.
const BLOCK_BYTES_MAX: usize = 65 << 10;

pub(super) const HEADERS: u8 = 1;
const SETTINGS: u8 = 4;
pub(super) const CONTINUATION: u8 = 9;
pub(super) const END_HEADERS: u8 = 0x04;
const PADDED: u8 = 0x08;
const PRIORITY: u8 = 0x20;
const PRIORITY_BYTES: usize = 5;

const SETTINGS_ACK: [u8; FRAME_HEAD_BYTES] = [0, 0, 0, SETTINGS, 1, 0, 0, 0, 0];
/// An empty frame of an unknown type, which h2 ignores.
const IGNORED: [u8; FRAME_HEAD_BYTES] = [0, 0, 0, 0xff, 0, 0, 0, 0, 0];

/// The index of `:authority`, with an empty value, in HPACK's static table.
const AUTHORITY_INDEX: usize = 1;
/// The index of the newest entry in the dynamic table.
const DYNAMIC_INDEX: usize = 62;
/// The dynamic table has 4,096 bytes, and an entry takes at least 32.
const INDEX_END: usize = DYNAMIC_INDEX + 128;
/// `:authority` in Huffman code, which has only one valid encoding of a text.
const HUFFMAN_NAME: &[u8] = b"\xb8\x3b\x53\x39\xec\x32\x7d\x7f";

/// The HPACK string `-`, which names no host. Client and server each keep a dynamic table of recent
/// fields, and evict the oldest by size. The replacement is no longer than the original, so the
/// server never evicts an entry that the client still refers to, and the indexes stay the same.
///
/// The exception is an empty value that a client adds to its table. If that client then fills the
/// table to the last byte and uses the oldest entry, h2 closes the connection.
const REPLACEMENT: [u8; 2] = [1, b'-'];

pub(crate) struct LenientAuthority<S> {
    pub(super) stream: S,
    pub(super) rewriter: Rewriter,
    /// Input that is counted, but that the reader has yet to take.
    pub(super) output: Bytes,
}

/// The frames that have passed. A header block counts as one.
#[derive(Clone, Copy, Default)]
pub(super) struct Counts {
    pub(super) frames: usize,
    pub(super) requests: usize,
    pub(super) trailers: usize,
    pub(super) settings: usize,
    /// The fields of all scanned header blocks.
    pub(super) fields: usize,
    last_stream: u32,
}

impl<S> LenientAuthority<S> {
    pub(crate) fn new(stream: S) -> Self {
        let rewriter = Rewriter {
            skip: PREFACE_BYTES,
            ..Rewriter::default()
        };
        Self {
            stream,
            rewriter,
            output: Bytes::new(),
        }
    }
}

#[derive(Default)]
pub(super) struct Rewriter {
    pub(super) counts: Counts,
    /// Whether the settings of h2, which it sends only once, have been acknowledged.
    has_first_ack: bool,
    /// The changes of the window that have not been acknowledged yet. h2 knows nothing of them.
    pub(super) awaited_acks: u64,
    pub(super) ping: BandwidthPing,
    /// Whether a header block has passed that was too long to be held back.
    has_passed_long_block: bool,
    /// Input that is held back because it is incomplete: the start of a frame head or of a header
    /// block.
    held: Vec<u8>,
    /// The offset in that header block up to which its frames have been examined.
    examined: usize,
    /// How many more bytes pass unexamined before the next frame begins.
    pub(super) skip: usize,
    /// Bit `n` is set if the `n`th newest entry of HPACK's dynamic table is named `:authority`,
    /// because a later field can take its name from that entry. Evictions need no tracking, as they
    /// move no other entry.
    authorities: u128,
}

impl Rewriter {
    /// The input of an unfinished header block, here or in h2.
    pub(super) const fn buffered_bytes(&self) -> usize {
        if self.has_passed_long_block {
            usize::MAX
        } else {
            self.held.len()
        }
    }

    fn count(&mut self, input: &[u8]) {
        let counts = &mut self.counts;
        counts.frames += 1;
        if let &[_, _, _, HEADERS, _, a, b, c, d, ..] = input {
            let stream = u32::from_be_bytes([a & 0x7f, b, c, d]);
            if stream > counts.last_stream {
                counts.requests += 1;
                counts.last_stream = stream;
            } else {
                counts.trailers += 1;
            }
        }
        counts.settings += usize::from(input[3] == SETTINGS);
    }

    /// Returns how many bytes at the start of `input` pass unchanged, and the bytes to follow them.
    fn rewrite(&mut self, input: &[u8]) -> (usize, Vec<u8>) {
        let mut held = mem::take(&mut self.held);
        let mut rest = input;
        if !held.is_empty() {
            parse_work::count(input.len());
            held.extend_from_slice(input);
            rest = &held;
        }
        let (mut unchanged, mut output) = (0, Vec::new());
        while let Some(part) = self.take_part(&mut rest) {
            if matches!(part, Cow::Borrowed(_)) && held.is_empty() && output.is_empty() {
                unchanged += part.len();
            } else {
                parse_work::count(part.len());
                output.extend_from_slice(&part);
            }
        }
        self.held = if !held.is_empty() && output.is_empty() {
            held
        } else {
            parse_work::count(rest.len());
            rest.to_vec()
        };
        (unchanged, output)
    }

    /// Splits off the next bytes to pass on, unless more input is needed.
    fn take_part<'a>(&mut self, input: &mut &'a [u8]) -> Option<Cow<'a, [u8]>> {
        while self.skip == 0 {
            parse_work::count(1);
            let head: &[u8; FRAME_HEAD_BYTES] = input.get(self.examined..)?.first_chunk()?;
            if self.examined == 0
                && *head == SETTINGS_ACK
                && mem::replace(&mut self.has_first_ack, true)
                && self.awaited_acks > 0
            {
                self.awaited_acks -= 1;
                input.split_off(..FRAME_HEAD_BYTES)?;
                return Some(IGNORED.to_vec().into());
            }
            if self.examined == 0
                && bandwidth_ping::PING.starts_with(head)
                && self.ping.intercept(input.first_chunk()?)
            {
                input.split_off(..bandwidth_ping::FRAME_BYTES)?;
                return Some(IGNORED.to_vec().into());
            }
            let &[_, _, _, kind, flags, ..] = head;
            let is_in_block = match self.examined {
                0 => kind == HEADERS,
                _ => kind == CONTINUATION && head[5..] == input[5..FRAME_HEAD_BYTES],
            };
            let length = payload_length(head);
            let end = self.examined + FRAME_HEAD_BYTES + length;
            if !is_in_block || length > PAYLOAD_BYTES_MAX || end > BLOCK_BYTES_MAX {
                if is_in_block {
                    // This oversized block passes unscanned and may add entries to the dynamic
                    // table, so the recorded positions are no longer valid.
                    (self.authorities, self.has_passed_long_block) = (0, true);
                }
                self.count(input);
                (self.examined, self.skip) = (0, end);
            } else if flags & END_HEADERS != 0 {
                let frames = input.split_off(..end)?;
                self.examined = 0;
                self.count(frames);
                return Some(self.repair(frames).map_or(frames.into(), Cow::Owned));
            } else {
                self.examined = end;
            }
        }
        let part = input.split_off(..self.skip.min(input.len()))?;
        self.skip -= part.len();
        (!part.is_empty()).then_some(part.into())
    }

    /// The frames to replace those of one header block. `None` if the block needs no change, or is
    /// malformed, in which case h2 closes the connection.
    fn repair(&mut self, mut frames: &[u8]) -> Option<Vec<u8>> {
        parse_work::count(frames.len());
        // In a frame's head, byte 4 holds the flags, and bytes 5 to 8 the stream ID.
        let head = *frames.first_chunk::<FRAME_HEAD_BYTES>()?;
        let mut first = take_payload(&mut frames)?;
        if head[4] & PADDED != 0 {
            let padding = usize::from(*first.split_off_first()?);
            first = &first[..first.len().checked_sub(padding)?];
        }
        let start = usize::from(head[4] & PRIORITY != 0) * PRIORITY_BYTES;
        first.get(start..)?;
        let mut payload = Cow::Borrowed(first);
        while let Some(more) = take_payload(&mut frames) {
            payload.to_mut().extend_from_slice(more);
        }
        let payload = self.replace_authorities(&payload, start)?;

        // Split the new block into a HEADERS frame and CONTINUATION frames, without padding.
        let (mut rest, mut output) = (&payload[..], Vec::new());
        let (mut kind, mut flags) = (HEADERS, head[4] & !(PADDED | END_HEADERS));
        while flags & END_HEADERS == 0 {
            let part = rest.split_off(..rest.len().min(PAYLOAD_BYTES_MAX))?;
            if rest.is_empty() {
                flags |= END_HEADERS;
            }
            output.extend_from_slice(&(part.len() as u64).to_be_bytes()[5..]);
            output.extend_from_slice(&[kind, flags]);
            output.extend_from_slice(&head[5..]);
            output.extend_from_slice(part);
            (kind, flags) = (CONTINUATION, flags & END_HEADERS);
        }
        Some(output)
    }

    /// Scans the fields from `start` on (RFC 7541 §6). Returns a copy of `payload` if it changes.
    fn replace_authorities(&mut self, payload: &[u8], start: usize) -> Option<Vec<u8>> {
        let (mut rest, mut output, mut copied) = (&payload[start..], Vec::new(), 0);
        // Replaces the bytes between the starts of `from` and `until`, two suffixes of `payload`.
        let mut replace = |from: &[u8], until: &[u8], with: &[u8]| {
            output.extend_from_slice(&payload[copied..payload.len() - from.len()]);
            output.extend_from_slice(with);
            copied = payload.len() - until.len();
        };
        while let field @ [first, ..] = rest {
            self.counts.fields += 1;
            // The first bits select the representation, and `mask` the bits of its index. In order:
            // an indexed field, a literal that is added to the table, a table size update, and a
            // literal that is not added.
            let (mask, is_literal) = match first {
                0x80.. => (0x7f, false),
                0x40..0x80 => (0x3f, true),
                0x20..0x40 => (0x1f, false),
                ..0x20 => (0x0f, true),
            };
            let index = take_integer(&mut rest, mask)?;
            if !is_literal {
                if mask == 0x7f && index == AUTHORITY_INDEX {
                    // h2 refuses an empty authority, but does not require one.
                    replace(field, rest, &[]);
                }
                continue;
            }
            let is_authority = match index {
                0 => matches!(
                    take_string(&mut rest)?,
                    Text::Plain(b":authority") | Text::Huffman(HUFFMAN_NAME)
                ),
                1..DYNAMIC_INDEX => index == AUTHORITY_INDEX,
                DYNAMIC_INDEX..INDEX_END => (self.authorities >> (index - DYNAMIC_INDEX)) & 1 == 1,
                _ => false,
            };
            if mask == 0x3f {
                self.authorities = (self.authorities << 1) | u128::from(is_authority);
            }
            let from = rest;
            let value = take_string(&mut rest)?;
            if is_authority && Authority::try_from(&*value.decode()?).is_err() {
                replace(from, rest, &REPLACEMENT);
            }
        }
        (copied > 0).then(|| [&output, &payload[copied..]].concat())
    }
}

enum Text<'a> {
    Plain(&'a [u8]),
    Huffman(&'a [u8]),
}

impl Text<'_> {
    fn decode(&self) -> Option<Cow<'_, [u8]>> {
        match *self {
            Self::Plain(text) => Some(text.into()),
            Self::Huffman(code) => {
                let mut text = Vec::new();
                httlib_huffman::decode(code, &mut text, DecoderSpeed::OneBit).ok()?;
                Some(text.into())
            }
        }
    }
}

pub(super) const fn payload_length(&[a, b, c, ..]: &[u8; FRAME_HEAD_BYTES]) -> usize {
    u32::from_be_bytes([0, a, b, c]) as usize
}

fn take_payload<'a>(frames: &mut &'a [u8]) -> Option<&'a [u8]> {
    let length = payload_length(frames.first_chunk()?);
    let frame = frames.split_off(..FRAME_HEAD_BYTES + length)?;
    frame.get(FRAME_HEAD_BYTES..)
}

/// Reads an HPACK integer that starts in the `mask` bits of a byte, if it has at most five bytes.
fn take_integer(block: &mut &[u8], mask: u8) -> Option<usize> {
    let mut value = usize::from(block.split_off_first()? & mask);
    if value < mask.into() {
        return Some(value);
    }
    for shift in [0, 7, 14, 21] {
        let byte = *block.split_off_first()?;
        value += usize::from(byte & 0x7f) << shift;
        if byte < 0x80 {
            return Some(value);
        }
    }
    None
}

fn take_string<'a>(block: &mut &'a [u8]) -> Option<Text<'a>> {
    let is_huffman = *block.first()? >= 0x80;
    let length = take_integer(block, 0x7f)?;
    let bytes = block.split_off(..length)?;
    if is_huffman {
        return Some(Text::Huffman(bytes));
    }
    Some(Text::Plain(bytes))
}

impl<S: AsyncRead + Unpin> AsyncRead for LenientAuthority<S> {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let (this, before) = (self.get_mut(), buffer.filled().len());
        while this.output.is_empty() && buffer.filled().len() == before {
            ready!(Pin::new(&mut this.stream).poll_read(context, buffer))?;
            let input = &buffer.filled()[before..];
            if input.is_empty() {
                break;
            }
            let (unchanged, output) = this.rewriter.rewrite(input);
            this.output = output.into();
            buffer.set_filled(before + unchanged);
        }
        let length = this.output.len().min(buffer.remaining());
        buffer.put_slice(&this.output.split_to(length));
        Poll::Ready(Ok(()))
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;
    use std::convert::Infallible;
    use std::time::Duration;

    use http::{Request, Response};
    use hyper::server::conn::http2;
    use hyper::service::service_fn;
    use hyper_util::rt::{TokioExecutor, TokioIo};
    use tokio::io::AsyncWriteExt as _;
    use tokio::sync::mpsc;

    use super::*;
    use crate::parse_work::Random;

    /// Each authority as a client sends it, and as the handler sees it.
    const AUTHORITIES: [(&str, &str); 7] = [
        ("[::1]:2379", "[::1]:2379"),
        ("kv.test", "kv.test"),
        ("127.0.0.1:2379,127.0.0.2:2379", "-"),
        ("run%2Fkv.sock", "-"),
        ("/run/kü.sock", "-"),
        ("http://127.0.0.1:2379", "-"),
        ("#initially=[a:1;b:2]", "-"),
    ];

    fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
        let length = &(payload.len() as u64).to_be_bytes()[5..];
        [length, &[kind, flags], &stream.to_be_bytes(), payload].concat()
    }

    fn integer(prefix: u8, mask: u8, value: usize) -> Vec<u8> {
        let byte = |value: usize| value.to_le_bytes()[0];
        let Some(mut rest) = value.checked_sub(mask.into()) else {
            return vec![prefix | byte(value)];
        };
        let mut bytes = vec![prefix | mask];
        while rest >= 0x80 {
            bytes.push(byte(rest) | 0x80);
            rest >>= 7;
        }
        bytes.push(byte(rest));
        bytes
    }

    fn string(text: &str, is_huffman: bool) -> Vec<u8> {
        let mut bytes = text.as_bytes().to_vec();
        if is_huffman {
            bytes.clear();
            httlib_huffman::encode(text.as_bytes(), &mut bytes).expect("any text encodes");
        }
        [integer(u8::from(is_huffman) << 7, 0x7f, bytes.len()), bytes].concat()
    }

    /// A client that chooses at random among the encodings that HPACK and HTTP/2 allow.
    struct Encoder {
        random: Random,
        table: VecDeque<(&'static str, String)>,
    }

    impl Encoder {
        fn flip(&mut self) -> bool {
            self.random.below(2) == 0
        }

        fn field(&mut self, name: &'static str, value: &str) -> Vec<u8> {
            let entry = (name, value.to_owned());
            let known = self.table.iter().rposition(|it| *it == entry);
            if let Some(position) = known.filter(|_| self.flip()) {
                return integer(0x80, 0x7f, DYNAMIC_INDEX + position);
            }
            let named = self.table.iter().rposition(|it| it.0 == name);
            let index = match (self.random.below(3), named) {
                (0, Some(position)) => DYNAMIC_INDEX + position,
                (1, _) if name == ":authority" => AUTHORITY_INDEX,
                _ => 0,
            };
            let (prefix, mask) = [(0x40, 0x3f), (0, 0x0f), (0x10, 0x0f)][self.random.below(3)];
            let mut bytes = integer(prefix, mask, index);
            if index == 0 {
                bytes.extend(string(name, self.flip()));
            }
            bytes.extend(string(value, self.flip()));
            if prefix == 0x40 {
                self.table.push_front(entry);
                let size = |it: &(&str, String)| it.0.len() + it.1.len() + 32;
                while self.table.iter().map(size).sum::<usize>() > 4096 {
                    self.table.pop_back();
                }
            }
            bytes
        }

        /// The frames of a GET request, which end the stream.
        fn request(&mut self, stream: u32, authority: &[u8], tag: &str) -> Vec<u8> {
            let block = [b"\x82\x86\x84", authority, &self.field("tag", tag)].concat();
            let (mut rest, mut frames) = (&block[..], Vec::new());
            for number in 0.. {
                let is_short = number < 2 && self.flip();
                let length = if is_short { 40 } else { 12_000 };
                let length = rest.len().min(length - self.random.below(40) - 1);
                let mut payload = rest.split_off(..length).expect("enough").to_vec();
                let kind = if number == 0 { HEADERS } else { CONTINUATION };
                let mut flags = u8::from(number == 0) | (u8::from(rest.is_empty()) * END_HEADERS);
                if number == 0 && self.flip() {
                    (flags, payload) = (flags | PRIORITY, [&[0; 5], &payload[..]].concat());
                }
                if number == 0 && self.flip() {
                    (flags, payload) = (flags | PADDED, [&[2], &payload[..], &[0; 2]].concat());
                }
                frames.extend(frame(kind, flags, stream, &payload));
                if rest.is_empty() {
                    break;
                }
            }
            frames
        }
    }

    #[tokio::test]
    async fn h2_serves_every_call_however_its_authority_is_encoded() {
        for seed in 0..4 {
            let (mut client, server) = tokio::io::duplex(1 << 16);
            let (seen, mut requests) = mpsc::unbounded_channel();
            let service = service_fn(move |request: Request<_>| {
                let _ = seen.send(request.into_parts().0);
                async { Ok::<_, Infallible>(Response::new(String::new())) }
            });
            let (input, output) = tokio::io::split(server);
            let server = TokioIo::new(tokio::io::join(LenientAuthority::new(input), output));
            let mut builder = http2::Builder::new(TokioExecutor::new());
            builder.max_header_list_size(64 << 10);
            tokio::spawn(builder.serve_connection(server, service));
            let preface = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
            client.write_all(preface).await.expect("open");
            client.write_all(&frame(SETTINGS, 0, 0, &[])).await.unwrap();
            let (random, table) = (Random(seed), VecDeque::new());
            let mut encoder = Encoder { random, table };
            for call in 0..300 {
                let (sent, expected) = AUTHORITIES[encoder.random.below(AUTHORITIES.len())];
                let (authority, expected) = match call {
                    // A valid first call says nothing about later ones.
                    0 => (encoder.field(":authority", "first"), Some("first")),
                    1 => (vec![0x81], None),
                    2 => (vec![1, 0], Some("-")),
                    3 => (encoder.field(":authority", &"a:1,".repeat(5000)), Some("-")),
                    _ => (encoder.field(":authority", sent), Some(expected)),
                };
                let tag = match call {
                    4 => "/".repeat(30_000),
                    _ => "/".repeat(encoder.random.below(20) * 5),
                };
                let frames = encoder.request(2 * call + 1, &authority, &tag);
                client.write_all(&frames).await.expect("open");
                let head = tokio::time::timeout(Duration::from_secs(20), requests.recv()).await;
                let head = head.ok().flatten();
                let head = head.unwrap_or_else(|| panic!("seed {seed}: call {call} was refused"));
                assert_eq!(head.uri.authority().map(Authority::as_str), expected);
                assert_eq!(head.headers["tag"], tag);
            }
        }
    }

    #[test]
    fn ordinary_input_is_not_copied() {
        let block = [b"\x3f\xe1\x1f\x83\x41", &string("[::1]:2379", true)[..]].concat();
        let data = frame(HEADERS, END_HEADERS, 1, b"\x41\x01/");
        let mut input = frame(HEADERS, END_HEADERS, 1, &block);
        input.extend(frame(0, 1, 1, &data));
        let mut rewriter = Rewriter::default();
        assert_eq!(rewriter.rewrite(&input), (input.len(), Vec::new()));
        assert_eq!(rewriter.held.capacity(), 0);
    }

    #[test]
    fn an_endless_block_is_passed_on_for_h2_to_refuse() {
        for length in [0, PAYLOAD_BYTES_MAX] {
            let mut rewriter = Rewriter::default();
            rewriter.rewrite(&frame(HEADERS, 0, 1, &[]));
            let more = frame(CONTINUATION, 0, 1, &vec![0; length]);
            let mut frames = 0..=BLOCK_BYTES_MAX / more.len();
            assert!(frames.any(|_| !rewriter.rewrite(&more).1.is_empty()));
            assert!(rewriter.held.is_empty());
        }
    }

    #[test]
    fn rewriting_is_linear() {
        let block = |text: &str| [&[0x41], &string(text, false)[..]].concat();
        let invalid = block("http://a");
        let split = [
            frame(HEADERS, 0, 1, &invalid[..4]),
            frame(CONTINUATION, 0, 1, &[]).repeat(500),
            frame(CONTINUATION, END_HEADERS, 1, &invalid[4..]),
        ];
        let frames = [
            frame(HEADERS, END_HEADERS, 1, &invalid),
            frame(HEADERS, END_HEADERS, 1, &block("a")),
            frame(HEADERS, END_HEADERS, 1, &block(&"/".repeat(8192))),
            frame(0, 0, 1, &[0; 1000]),
            split.concat(),
        ];
        let grammar = parse_work::Grammar::new(b"", &frames, b"");
        parse_work::assert_linear(&grammar, 6, |pieces| {
            let (mut rewriter, mut output) = (Rewriter::default(), Vec::new());
            for piece in pieces {
                let (unchanged, rest) = rewriter.rewrite(piece);
                output.extend(&piece[..unchanged]);
                output.extend(rest);
            }
            output
        });
    }
}
