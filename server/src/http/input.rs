//! Counts the input of a connection that no handler has received yet.
//!
//! TLS, hyper, h2 and the WebSocket codec keep such input in their buffers, so its size is charged
//! to the client memory budget. What they allocate beyond that is caught only by the backstop,
//! which measures the whole process (see `crate::admission`).
//!
//! Input that would cost those libraries excessive work is detected here too, as a [`Flood`].

use std::time::{Duration, Instant};

use crate::parse_work;

/// HTTP/1's first read buffer, which the charge of a new connection covers.
const FIRST_BUFFER_BYTES: usize = 8 << 10;

/// The most that a read buffer grows to: twice the longest head or WebSocket message.
const READ_BUFFER_BYTES_MAX: usize = 256 << 10;

/// h2's memory overhead for a queued DATA frame.
const FRAME_BYTES: usize = 256;

/// The most that can be unread of one request body: the largest HTTP/2 flow-control window, plus
/// h2's overhead for frames of an ordinary size.
const UNREAD_BYTES_MAX: usize = 272 << 10;

/// One byte of HPACK can decode to a whole header field of this size. A decoded block is charged up
/// to `HEADER_BLOCK_BYTES_MAX`.
const FIELD_BYTES: usize = 128;
const HEADER_BLOCK_BYTES_MAX: usize = 256 << 10;

/// A frame other than DATA, HEADERS and SETTINGS counts as stray input if it is larger than this.
/// Smaller ones, such as pings and priorities, are part of ordinary traffic.
const CONTROL_FRAME_BYTES_MAX: usize = 256;

/// The most consecutive reads that may hold only line breaks. hyper accepts any number of empty
/// lines before a request, and parses them all again after each such read, which is quadratic work.
/// A valid head has at most four line-break bytes in a row, so it stays below this limit.
const BLANK_READS_MAX: usize = 16;

/// The most SETTINGS frames per `SETTINGS_PERIOD`. Each makes h2 visit every open stream. gRPC
/// clients send a few to tune their windows.
const SETTINGS_MAX: usize = 64;
const SETTINGS_PERIOD: Duration = Duration::from_secs(4);

// From RFC 9113: the sizes of the connection preface and of a frame header, frame types and a flag.
const PREFACE_BYTES: usize = 24;
const HEAD_BYTES: usize = 9;
const DATA: u8 = 0;
const HEADERS: u8 = 1;
pub(super) const RST_STREAM: u8 = 3;
const SETTINGS: u8 = 4;
pub(super) const GOAWAY: u8 = 7;
const CONTINUATION: u8 = 9;
const END_HEADERS: u8 = 0x04;

/// The undelivered input of one TCP connection.
#[derive(Debug, Default)]
pub(super) struct Input {
    /// For HTTP/2, the memory of the unread DATA frames. Otherwise, the bytes that were read since
    /// a handler last received any.
    undelivered: usize,
    /// The most that was ever undelivered outside HTTP/2, because those buffers never shrink.
    peak: usize,
    /// The consecutive reads between HTTP/1 requests that had only line breaks.
    blank_reads: usize,
    /// `None` unless the connection speaks HTTP/2.
    frames: Option<FrameScanner>,
    http2: Http2,
}

#[derive(Debug, Default)]
struct Http2 {
    last_stream: u32,
    /// The length of the unfinished header block, and whether it holds trailers.
    block: Option<(usize, bool)>,
    /// Trailers, as decoded. h2 keeps them until their stream ends, and no handler reads them.
    trailer_bytes: usize,
    /// Trailers and large unknown frames, as received.
    stray_bytes: usize,
    /// The SETTINGS frames in the current period, and when the first of them arrived.
    settings: usize,
    settings_since: Option<Instant>,
}

/// Follows the frames in one direction of HTTP/2 (RFC 9113 §4.1).
#[derive(Debug, Default)]
pub(super) struct FrameScanner {
    /// The bytes of the connection preface that remain to be skipped.
    preface: usize,
    frame: Frame,
    /// The bytes of `frame` that have passed.
    seen: usize,
}

/// The head of a frame, and the first eight bytes of its payload.
#[derive(Debug, Default)]
pub(super) struct Frame([u8; HEAD_BYTES + 8]);

/// Input that would cost the HTTP library far more work than its size.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum Flood {
    #[error("too many empty lines before the request line")]
    EmptyLines,
    #[error("too many SETTINGS frames")]
    Settings,
}

impl Input {
    /// The bytes to charge.
    pub(super) fn bytes(&self) -> usize {
        let block = HEADER_BLOCK_BYTES_MAX * usize::from(self.http2.block.is_some());
        // The content of a growing buffer counts twice, because it leaves copies behind.
        let buffered = self.peak.saturating_sub(FIRST_BUFFER_BYTES) + self.undelivered;
        buffered + block + self.http2.trailer_bytes
    }

    /// The input that belongs to no request's head or body.
    pub(super) fn stray_bytes(&self) -> usize {
        self.http2.stray_bytes + self.http2.block.map_or(0, |(length, _)| length)
    }

    pub(super) fn begin_http2(&mut self) {
        self.undelivered = 0;
        self.frames = Some(FrameScanner {
            preface: PREFACE_BYTES,
            ..FrameScanner::default()
        });
    }

    /// Returns the size of HTTP/1's buffer, which stays allocated beside that of a WebSocket.
    pub(super) fn take_peak(&mut self) -> usize {
        std::mem::take(&mut self.peak)
    }

    /// Records bytes that a library has read into a buffer with `free` bytes left.
    pub(super) fn on_buffered(&mut self, bytes: usize, free: usize) {
        self.undelivered = READ_BUFFER_BYTES_MAX.min(self.undelivered + bytes);
        self.peak = (self.undelivered + free).clamp(self.peak, READ_BUFFER_BYTES_MAX);
    }

    /// Records a read of plaintext. `is_idle` means that no request is open.
    pub(super) fn on_read(
        &mut self,
        input: &[u8],
        free: usize,
        is_idle: bool,
    ) -> Result<(), Flood> {
        if let Some(frames) = &mut self.frames {
            frames.scan(input, |frame| match frame.kind() {
                DATA if frame.length() > 0 => self.undelivered += FRAME_BYTES + frame.length(),
                _ => self.http2.on_frame(frame),
            });
            let is_flood = self.http2.settings > SETTINGS_MAX;
            return if is_flood {
                Err(Flood::Settings)
            } else {
                Ok(())
            };
        }
        self.on_buffered(input.len(), free);
        if is_idle && !input.is_empty() {
            let blank = input.iter().take_while(|it| matches!(it, b'\r' | b'\n'));
            let blank = blank.count();
            parse_work::count(blank + 1);
            if blank == input.len() {
                self.blank_reads += 1;
            } else {
                self.blank_reads = 0;
            }
        }
        if self.blank_reads > BLANK_READS_MAX {
            return Err(Flood::EmptyLines);
        }
        Ok(())
    }

    /// Records that a handler has received a head, or `bytes` of a body.
    pub(super) const fn on_delivery(&mut self, bytes: usize) {
        if self.frames.is_none() {
            self.undelivered = 0;
        } else if bytes > 0 {
            self.undelivered = self.undelivered.saturating_sub(FRAME_BYTES + bytes);
        }
    }

    /// Records that a body was dropped before its end, and `open_bodies` remain. h2 discards the
    /// data that is still on its way without reporting it.
    pub(super) fn on_discard(&mut self, open_bodies: usize) {
        self.undelivered = self.undelivered.min(open_bodies * UNREAD_BYTES_MAX);
    }

    /// Whether HTTP/2 input is counted that [`Self::forget_streams`] would clear.
    pub(super) const fn has_stream_input(&self) -> bool {
        self.frames.is_some() && self.undelivered + self.http2.stray_bytes > 0
    }

    /// Records that h2 holds no stream.
    pub(super) const fn forget_streams(&mut self) {
        (self.undelivered, self.http2.trailer_bytes) = (0, 0);
        self.http2.stray_bytes = 0;
    }
}

impl Http2 {
    fn on_frame(&mut self, frame: &Frame) {
        match frame.kind() {
            HEADERS | CONTINUATION => {
                // A new header block on a stream that was opened earlier holds trailers.
                let new_block = (0, frame.stream() <= self.last_stream);
                let (length, is_trailers) = self.block.take().unwrap_or(new_block);
                let length = length + frame.length();
                self.last_stream = self.last_stream.max(frame.stream());
                if frame.flags() & END_HEADERS == 0 {
                    self.block = Some((length, is_trailers));
                } else if is_trailers {
                    self.stray_bytes += length;
                    self.trailer_bytes += (length * FIELD_BYTES).min(HEADER_BLOCK_BYTES_MAX);
                }
            }
            SETTINGS => {
                let is_current = |since: Instant| since.elapsed() < SETTINGS_PERIOD;
                if !self.settings_since.is_some_and(is_current) {
                    (self.settings, self.settings_since) = (0, Some(Instant::now()));
                }
                self.settings += 1;
            }
            _ if frame.length() > CONTROL_FRAME_BYTES_MAX => self.stray_bytes += frame.length(),
            _ => {}
        }
    }
}

impl FrameScanner {
    /// Calls `on_frame` for each frame that ends in `input`.
    pub(super) fn scan(&mut self, mut input: &[u8], mut on_frame: impl FnMut(&Frame)) {
        let skipped = self.preface.min(input.len());
        (self.preface, input) = (self.preface - skipped, &input[skipped..]);
        while !input.is_empty() {
            parse_work::count(1);
            // Read up to the end of the header first, and then, knowing the length, to the end of
            // the payload. Only the first bytes are kept in `self.frame`.
            let has_head = self.seen >= HEAD_BYTES;
            let end = HEAD_BYTES + self.frame.length() * usize::from(has_head);
            let (part, rest) = input.split_at(input.len().min(end - self.seen));
            let kept = self.frame.0.iter_mut().skip(self.seen);
            kept.zip(part).for_each(|(kept, byte)| *kept = *byte);
            (self.seen, input) = (self.seen + part.len(), rest);
            if self.seen == HEAD_BYTES + self.frame.length() {
                on_frame(&self.frame);
                self.seen = 0;
            }
        }
    }
}

// A frame header has the length in bytes 0 to 2, the type in byte 3, the flags in byte 4, and a
// reserved bit and the stream ID in bytes 5 to 8.
impl Frame {
    pub(super) const fn kind(&self) -> u8 {
        self.0[3]
    }

    /// The 32-bit number at `offset` in the payload, which must be 0 or 4.
    pub(super) const fn payload_word(&self, offset: usize) -> u32 {
        self.word(HEAD_BYTES + offset)
    }

    const fn flags(&self) -> u8 {
        self.0[4]
    }
    const fn length(&self) -> usize {
        (self.word(0) >> 8) as usize
    }

    const fn stream(&self) -> u32 {
        self.word(5) & (u32::MAX >> 1)
    }

    const fn word(&self, at: usize) -> u32 {
        u32::from_be_bytes([self.0[at], self.0[at + 1], self.0[at + 2], self.0[at + 3]])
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

    fn http2() -> Input {
        let mut input = Input::default();
        input.begin_http2();
        read(&mut input, &[0; PREFACE_BYTES]);
        input
    }

    fn read(input: &mut Input, bytes: &[u8]) -> usize {
        input.on_read(bytes, 0, true).expect("no flood");
        input.bytes()
    }

    #[test]
    fn a_flood_of_settings_frames_ends_the_connection() {
        let (mut input, frames) = (http2(), frame(SETTINGS, 0, 0).repeat(SETTINGS_MAX));
        assert_eq!(input.on_read(&frames, 0, true), Ok(()));
        let flood = frames.repeat(2);
        assert_eq!(input.on_read(&flood, 0, true), Err(Flood::Settings));
    }

    #[test]
    fn an_unfinished_head_is_charged_and_a_series_of_small_requests_is_not() {
        let mut input = Input::default();
        for _ in 0..100 {
            read(&mut input, &[b'x'; 4096]);
            input.on_delivery(0);
            assert_eq!(input.bytes(), 0);
        }
        for _ in 0..30 {
            read(&mut input, &[b'x'; 4096]);
        }
        assert_eq!(input.bytes(), 2 * 30 * 4096 - FIRST_BUFFER_BYTES);
    }

    #[test]
    fn a_head_is_stray_until_its_last_byte_and_trailers_until_their_stream_is_gone() {
        let mut input = http2();
        let charged = read(&mut input, &frame(HEADERS, 0, 10));
        assert_eq!((charged, input.stray_bytes()), (HEADER_BLOCK_BYTES_MAX, 10));
        let last = frame(CONTINUATION, END_HEADERS, 10);
        assert_eq!(read(&mut input, &last[..18]), HEADER_BLOCK_BYTES_MAX);
        assert_eq!((read(&mut input, &last[18..]), input.stray_bytes()), (0, 0));
        let charged = read(&mut input, &frame(HEADERS, END_HEADERS, 1800));
        assert_eq!((charged, input.stray_bytes()), (1800 * FIELD_BYTES, 1800));
        input.forget_streams();
        assert_eq!((input.bytes(), input.stray_bytes()), (0, 0));
    }

    #[test]
    fn data_is_charged_until_it_is_read_or_discarded() {
        let mut input = http2();
        assert!(read(&mut input, &frame(DATA, 0, 1000).repeat(200)) > 200_000);
        for _ in 0..150 {
            input.on_delivery(1000);
        }
        assert_eq!(input.bytes(), 50 * (FRAME_BYTES + 1000));
        input.on_discard(1);
        assert!(input.bytes() > 0);
        input.on_discard(0);
        assert_eq!(input.bytes(), 0);
    }

    #[test]
    fn large_unknown_frames_are_stray_and_pings_are_not() {
        let mut input = http2();
        read(&mut input, &frame(6, 0, 8).repeat(1000));
        read(&mut input, &frame(0xff, 0, 16_000));
        assert_eq!(input.stray_bytes(), 16_000);
    }

    #[test]
    fn empty_lines_cannot_make_hyper_parse_a_head_again_and_again() {
        let mut input = Input::default();
        for byte in b"GET / HTTP/1.1\r\nA: b\r\nC: d\r\n\r\n".repeat(10) {
            read(&mut input, &[byte]);
        }
        let accepted = (0..100).take_while(|_| input.on_read(b"\r\n", 0, true).is_ok());
        assert!(accepted.count() <= BLANK_READS_MAX);
    }

    #[test]
    fn scanning_frames_is_linear_wherever_the_input_is_split() {
        let frames = [
            frame(DATA, 0, 0),
            frame(DATA, 0, 300),
            frame(HEADERS, 0, 1),
            frame(CONTINUATION, END_HEADERS, 0),
        ];
        assert_linear(&Grammar::new(b"", &frames, b""), 2, |pieces| {
            let (mut scanner, mut seen) = (FrameScanner::default(), Vec::new());
            for piece in pieces {
                scanner.scan(piece, |it| seen.push((it.kind(), it.length())));
            }
            seen
        });
    }
}
