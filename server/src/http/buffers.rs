//! Estimates what TLS, hyper, h2 and the WebSocket codec have buffered for one connection.
//!
//! These libraries report no memory use, so it is derived from the bytes that go into them and the
//! request data that comes out. The estimate excludes the fixed amount that the memory budget
//! charges for every new connection.

use std::time::{Duration, Instant};

use super::pacing::BATCH_BYTES_MAX;
use crate::parse_work;

/// HTTP/1's first read buffer, which the charge of a new connection covers.
const FIRST_BUFFER_BYTES: usize = 8 << 10;

/// The most that a read buffer grows to: twice the longest head or WebSocket message.
const READ_BUFFER_BYTES_MAX: usize = 256 << 10;

/// The state of a TLS session, of h2 and of a WebSocket.
const LAYER_BYTES: usize = 16 << 10;

/// The records that rustls keeps while the socket takes no data.
const TLS_UNSENT_BYTES: usize = 64 << 10;

/// An unfinished header block. Two kilobytes of HPACK suffice to reach the limit of a header list.
const HEADER_BLOCK_BYTES: usize = 256 << 10;

/// h2's read buffer, which an unread DATA frame keeps alive, and its entry in the stream's queue.
const PINNED_BYTES_PER_FRAME: usize = 32 << 10;
const QUEUED_FRAME_BYTES: usize = 256;

/// The stream of a response without a body that h2 could not write yet.
const UNSENT_RESPONSE_BYTES: usize = 1 << 10;

/// The estimate is a multiple of this, so that most reads leave it unchanged.
const STEP_BYTES: usize = 4 << 10;

/// hyper parses a head from its start whenever a read ends an empty line, and accepts any number of
/// those before a request. A valid head has at most four line-break bytes in a row.
const BLANK_READS_MAX: usize = 16;

/// h2 visits every open stream for a SETTINGS frame. gRPC clients send a few to tune their windows.
const SETTINGS_MAX: usize = 64;
const SETTINGS_PERIOD: Duration = Duration::from_secs(4);

const PREFACE_BYTES: usize = 24;
const DATA: u8 = 0;
const HEADERS: u8 = 1;
const SETTINGS: u8 = 4;
const PUSH_PROMISE: u8 = 5;
const CONTINUATION: u8 = 9;
const END_HEADERS: u8 = 0x04;

/// The buffers of one TCP connection.
#[derive(Debug, Default)]
pub(super) struct Buffers {
    /// Ciphertext read since the last plaintext.
    ciphertext: Option<Peak>,
    /// For HTTP/1 and WebSockets: the input not yet delivered to a handler, plus the buffer's free
    /// space.
    plaintext: Peak,
    /// The memory that stays allocated after HTTP/1 is upgraded to a WebSocket.
    upgraded_bytes: usize,
    http2: Option<Http2>,
    is_write_blocked: bool,
    open_requests: usize,
    blank_reads: usize,
}

/// The size of a buffer that never shrinks.
#[derive(Debug, Default)]
struct Peak {
    current: usize,
    highest: usize,
}

#[derive(Debug, Default)]
struct Http2 {
    frames: FrameScanner,
    /// The request bodies that may have unread data.
    unread_bodies: usize,
    /// The DATA frames and the bytes that were read but not yet delivered to a handler. Both are
    /// reset whenever no body has unread data, because h2 discards the data of a canceled stream
    /// without reporting it.
    unread_frames: usize,
    unread_bytes: usize,
    unsent_responses: usize,
}

/// Follows the frame heads in a client's HTTP/2 input (RFC 9113 §4.1).
#[derive(Debug, Default)]
struct FrameScanner {
    /// The bytes before the next frame head.
    skip: usize,
    head: [u8; 9],
    head_length: usize,
    /// Whether the current frame ends a header block.
    ends_block: bool,
    is_block_open: bool,
    longest_frame: usize,
    /// The SETTINGS frames in the current period, and when the first of them arrived.
    settings: usize,
    settings_since: Option<Instant>,
}

/// Input that would cost the HTTP library far more work than its size.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum Flood {
    #[error("too many empty lines before the request line")]
    EmptyLines,
    #[error("too many SETTINGS frames")]
    Settings,
}

impl Buffers {
    pub(super) fn bytes(&self) -> usize {
        // A handshake message is kept as received, and again as parsed.
        let tls = self.ciphertext.as_ref().map_or(0, |it| {
            LAYER_BYTES + 2 * it.highest + usize::from(self.is_write_blocked) * TLS_UNSENT_BYTES
        });
        let http1 = self.plaintext.highest.saturating_sub(FIRST_BUFFER_BYTES);
        let http2 = self.http2.as_ref().map_or(0, |it| {
            it.bytes() + usize::from(self.is_write_blocked) * BATCH_BYTES_MAX
        });
        (tls + http1 + self.upgraded_bytes + http2) / STEP_BYTES * STEP_BYTES
    }

    pub(super) fn begin_http2(&mut self) {
        let mut http2 = Http2::default();
        http2.frames.skip = PREFACE_BYTES;
        self.http2 = Some(http2);
    }

    pub(super) fn begin_websocket(&mut self) {
        self.upgraded_bytes = LAYER_BYTES + std::mem::take(&mut self.plaintext).highest;
    }

    pub(super) fn on_ciphertext(&mut self, bytes: usize) {
        self.ciphertext.get_or_insert_default().add(bytes, 0);
    }

    /// Records a read into a buffer that then has `free` bytes left. `input` is empty if nothing
    /// had arrived.
    pub(super) fn on_plaintext(&mut self, input: &[u8], free: usize) -> Result<(), Flood> {
        if let Some(ciphertext) = self.ciphertext.as_mut().filter(|_| !input.is_empty()) {
            ciphertext.current = 0;
        }
        if let Some(http2) = &mut self.http2 {
            // h2 has handled all earlier input, and written all that it could.
            http2.reset_if_all_read();
            if !self.is_write_blocked {
                http2.unsent_responses = 0;
            }
            http2.unread_frames += http2.frames.scan(input);
            http2.unread_bytes += input.len();
            if http2.frames.settings > SETTINGS_MAX {
                return Err(Flood::Settings);
            }
            return Ok(());
        }
        self.plaintext.add(input.len(), free);
        if self.open_requests == 0 && !input.is_empty() {
            let blank = input.iter().take_while(|it| matches!(it, b'\r' | b'\n'));
            let blank = blank.count();
            parse_work::count(blank + 1);
            self.blank_reads = usize::from(blank == input.len()) * (self.blank_reads + 1);
        }
        if self.blank_reads > BLANK_READS_MAX {
            return Err(Flood::EmptyLines);
        }
        Ok(())
    }

    pub(super) const fn set_write_blocked(&mut self, is_blocked: bool) {
        self.is_write_blocked = is_blocked;
    }

    pub(super) const fn on_request(&mut self) {
        self.open_requests += 1;
        self.plaintext.current = 0;
    }

    /// A response with a body is charged by that body until it is written.
    pub(super) fn on_request_end(&mut self, has_body: bool) {
        self.open_requests -= 1;
        if let Some(http2) = &mut self.http2 {
            http2.unsent_responses += usize::from(self.is_write_blocked && !has_body);
        }
    }

    /// Records that a handler has received a piece of a request body.
    pub(super) fn on_delivery(&mut self, bytes: usize) {
        self.plaintext.current = 0;
        if let Some(http2) = self.http2.as_mut().filter(|_| bytes > 0) {
            http2.unread_frames = http2.unread_frames.saturating_sub(1);
            http2.unread_bytes = http2.unread_bytes.saturating_sub(bytes);
        }
    }

    /// Records that a request body may have unread data from now on, or no longer has any.
    pub(super) fn set_unread(&mut self, is_unread: bool) {
        let Some(http2) = &mut self.http2 else {
            return;
        };
        if is_unread {
            http2.unread_bodies += 1;
        } else {
            http2.unread_bodies -= 1;
            http2.reset_if_all_read();
        }
    }
}

impl Peak {
    fn add(&mut self, bytes: usize, free: usize) {
        self.current = READ_BUFFER_BYTES_MAX.min(self.current + bytes);
        let capacity = READ_BUFFER_BYTES_MAX.min(self.current + free);
        self.highest = self.highest.max(capacity);
    }
}

impl Http2 {
    fn bytes(&self) -> usize {
        let pinned = self.unread_frames * PINNED_BYTES_PER_FRAME;
        LAYER_BYTES
            + self.frames.longest_frame.min(PINNED_BYTES_PER_FRAME)
            + usize::from(self.frames.is_block_open) * HEADER_BLOCK_BYTES
            + self.unread_bytes.min(pinned)
            + self.unread_frames * QUEUED_FRAME_BYTES
            + self.unsent_responses * UNSENT_RESPONSE_BYTES
    }

    const fn reset_if_all_read(&mut self) {
        if self.unread_bodies == 0 {
            (self.unread_frames, self.unread_bytes) = (0, 0);
        }
    }
}

impl FrameScanner {
    /// Returns the number of DATA frames with a payload whose heads end in `input`.
    fn scan(&mut self, mut input: &[u8]) -> usize {
        let mut data_frames = 0;
        loop {
            parse_work::count(1);
            let skipped = self.skip.min(input.len());
            (self.skip, input) = (self.skip - skipped, &input[skipped..]);
            if self.skip == 0 && std::mem::take(&mut self.ends_block) {
                self.is_block_open = false;
            }
            let missing = &mut self.head[self.head_length..];
            let (part, rest) = input.split_at(missing.len().min(input.len()));
            missing[..part.len()].copy_from_slice(part);
            (self.head_length, input) = (self.head_length + part.len(), rest);
            if self.head_length < self.head.len() {
                return data_frames;
            }
            let [a, b, c, kind, flags, ..] = self.head;
            (self.skip, self.head_length) = (u32::from_be_bytes([0, a, b, c]) as usize, 0);
            self.longest_frame = self.longest_frame.max(self.skip);
            match kind {
                DATA => data_frames += usize::from(self.skip > 0),
                HEADERS | PUSH_PROMISE | CONTINUATION => {
                    self.ends_block = flags & END_HEADERS != 0;
                    self.is_block_open |= !self.ends_block;
                }
                SETTINGS => self.count_settings(),
                _ => {}
            }
        }
    }

    fn count_settings(&mut self) {
        let is_current = |since: Instant| since.elapsed() < SETTINGS_PERIOD;
        if !self.settings_since.is_some_and(is_current) {
            (self.settings, self.settings_since) = (0, Some(Instant::now()));
        }
        self.settings += 1;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::parse_work::{Grammar, assert_linear};

    fn frame(kind: u8, flags: u8, length: u16) -> Vec<u8> {
        let [high, low] = length.to_be_bytes();
        let head = vec![0, high, low, kind, flags, 0, 0, 0, 1];
        [head, vec![0; length.into()]].concat()
    }

    fn http2() -> Buffers {
        let mut buffers = Buffers::default();
        buffers.begin_http2();
        read(&mut buffers, &[0; PREFACE_BYTES]);
        buffers
    }

    fn read(buffers: &mut Buffers, input: &[u8]) -> usize {
        buffers.on_plaintext(input, 0).expect("no empty lines");
        buffers.bytes()
    }

    #[test]
    fn a_flood_of_settings_frames_ends_the_connection() {
        let mut buffers = Buffers::default();
        buffers.begin_http2();
        let frames = [0, 0, 0, SETTINGS, 0, 0, 0, 0, 0].repeat(SETTINGS_MAX);
        let first = [&[0; PREFACE_BYTES][..], &frames].concat();
        assert_eq!(buffers.on_plaintext(&first, 0), Ok(()));
        let flood = frames.repeat(2);
        assert_eq!(buffers.on_plaintext(&flood, 0), Err(Flood::Settings));
    }

    #[test]
    fn an_unfinished_head_is_charged_and_a_series_of_small_requests_is_not() {
        let mut buffers = Buffers::default();
        for _ in 0..100 {
            assert_eq!(read(&mut buffers, &[b'x'; 4096]), 0);
            buffers.on_request();
            buffers.on_request_end(true);
        }
        for _ in 0..30 {
            read(&mut buffers, &[b'x'; 4096]);
        }
        assert_eq!(buffers.bytes(), 30 * 4096 - FIRST_BUFFER_BYTES);
    }

    #[test]
    fn a_header_block_is_charged_until_its_last_byte() {
        let mut buffers = http2();
        assert!(read(&mut buffers, &frame(HEADERS, 0, 10)) > HEADER_BLOCK_BYTES);
        let last = frame(CONTINUATION, END_HEADERS, 10);
        assert!(read(&mut buffers, &last[..18]) > HEADER_BLOCK_BYTES);
        assert_eq!(read(&mut buffers, &last[18..]), LAYER_BYTES);
    }

    #[test]
    fn data_is_charged_until_it_is_read_or_its_stream_is_gone() {
        let mut buffers = http2();
        buffers.set_unread(true);
        for _ in 0..200 {
            read(&mut buffers, &frame(DATA, 0, 1000));
        }
        assert!(buffers.bytes() > 200_000);
        for _ in 0..150 {
            buffers.on_delivery(1000);
        }
        assert!((50_000..100_000).contains(&buffers.bytes()));
        buffers.set_unread(false);
        assert_eq!(buffers.bytes(), LAYER_BYTES);
    }

    #[test]
    fn a_tiny_frame_is_charged_for_the_buffer_that_it_keeps_alive() {
        let mut buffers = http2();
        buffers.set_unread(true);
        let padded = [frame(DATA, 0, 1), frame(0xff, 0, 16_000)].concat();
        assert!(read(&mut buffers, &padded.repeat(100)) > 1_600_000);
    }

    #[test]
    fn empty_lines_cannot_make_hyper_parse_a_head_again_and_again() {
        let mut buffers = Buffers::default();
        for byte in b"GET / HTTP/1.1\r\nA: b\r\nC: d\r\n\r\n".repeat(10) {
            read(&mut buffers, &[byte]);
        }
        let accepted = (0..100).take_while(|_| buffers.on_plaintext(b"\r\n", 0).is_ok());
        assert!(accepted.count() <= BLANK_READS_MAX);
    }

    #[test]
    fn scanning_frames_is_linear() {
        let frames = [
            frame(DATA, 0, 0),
            frame(DATA, 0, 300),
            frame(HEADERS, 0, 1),
            frame(CONTINUATION, END_HEADERS, 0),
        ];
        let grammar = Grammar::new(b"", &frames, b"");
        assert_linear(&grammar, 2, |pieces| {
            let mut scanner = FrameScanner::default();
            let data_frames: usize = pieces.iter().map(|piece| scanner.scan(piece)).sum();
            (data_frames, scanner.is_block_open)
        });
    }
}
