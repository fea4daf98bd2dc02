//! Keeps the new calls of an HTTP/2 connection from h2 while core holds the connection back.
//!
//! A call that h2 has decoded takes over 5 KiB, so those of a few connections would fill a small
//! budget. Its frames take a few hundred bytes. The frames of started calls, and those for the
//! whole connection, overtake them. Header blocks keep their order, which HPACK depends on.

use std::collections::BTreeMap;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::{Buf as _, BytesMut};
use tokio::io::{AsyncRead, ReadBuf};

use super::authority::{
    CONTINUATION, END_HEADERS, FRAME_HEAD_BYTES, HEADERS, PREFACE_BYTES, payload_length,
};

const DATA: u8 = 0;

/// The memory of a held call besides its frames.
const ENTRY_BYTES: usize = 96;

/// The input that may enter the backlog in one turn of the connection.
const TURN_BYTES: usize = 64 << 10;

pub(super) struct Backlog<S> {
    pub(super) stream: S,
    pub(super) calls: Calls,
}

#[derive(Default)]
pub(super) struct Calls {
    /// How many more may start in this turn, and the input that it has held.
    allowed: usize,
    turn_bytes: usize,
    /// By stream, the frames and how much of them counts against the connection's window.
    held: BTreeMap<u32, (Vec<u8>, usize)>,
    held_bytes: usize,
    pub(super) data_bytes: usize,
    /// Whether one has entered or left the backlog in this turn.
    pub(super) has_changed: bool,
    last_stream: u32,
    /// The start of an incomplete frame head.
    head: Vec<u8>,
    /// The rest of the current frame, and the held stream that gets it.
    remaining: usize,
    target: Option<u32>,
    is_in_block: bool,
    output: BytesMut,
}

impl<S> Backlog<S> {
    pub(super) fn new(stream: S) -> Self {
        let calls = Calls {
            allowed: usize::MAX,
            remaining: PREFACE_BYTES,
            ..Calls::default()
        };
        Self { stream, calls }
    }
}

impl Calls {
    pub(super) const fn begin_turn(&mut self, allowed: usize) {
        (self.allowed, self.turn_bytes, self.has_changed) = (allowed, 0, false);
    }

    pub(super) fn is_empty(&self) -> bool {
        self.held.is_empty()
    }

    pub(super) fn memory_bytes(&self) -> usize {
        self.held_bytes + self.output.len()
    }

    /// Returns how many bytes at the start of `input` pass as they are. The others are held, or go
    /// to the output.
    fn sort(&mut self, mut input: &[u8]) -> usize {
        let (length, mut unchanged) = (input.len(), 0);
        while !input.is_empty() {
            if self.remaining == 0 && !self.read_head(&mut input) {
                break;
            }
            let is_in_place = unchanged + input.len() == length && self.output.is_empty();
            let (part, rest) = input.split_at(self.remaining.min(input.len()));
            if is_in_place && self.target.is_none() {
                unchanged += part.len();
            } else {
                self.store(part);
            }
            (self.remaining, input) = (self.remaining - part.len(), rest);
        }
        unchanged
    }

    /// Begins the next frame, unless its head is incomplete. A whole head stays in `input`.
    fn read_head(&mut self, input: &mut &[u8]) -> bool {
        self.start_next();
        if let Some(head) = input.first_chunk().filter(|_| self.head.is_empty()) {
            self.choose_target(head);
            self.remaining = FRAME_HEAD_BYTES + payload_length(head);
            return true;
        }
        let (part, rest) = input.split_at(input.len().min(FRAME_HEAD_BYTES - self.head.len()));
        self.head.extend_from_slice(part);
        *input = rest;
        let Some(&head) = self.head.first_chunk() else {
            return false;
        };
        self.head.clear();
        self.choose_target(&head);
        self.store(&head);
        self.remaining = payload_length(&head);
        true
    }

    fn choose_target(&mut self, head: &[u8; FRAME_HEAD_BYTES]) {
        let &[_, _, _, kind, flags, a, b, c, d] = head;
        let stream = u32::from_be_bytes([a & 0x7f, b, c, d]);
        let is_in_block = matches!(kind, HEADERS | CONTINUATION) && flags & END_HEADERS == 0;
        // Whatever follows an unfinished header block stays with it, for h2 to judge.
        if std::mem::replace(&mut self.is_in_block, is_in_block) {
            return;
        }
        if kind == HEADERS && stream > self.last_stream {
            self.last_stream = stream;
            if self.held.is_empty() && self.allowed > 0 {
                self.allowed -= 1;
            } else {
                self.held.insert(stream, Default::default());
                (self.held_bytes, self.has_changed) = (self.held_bytes + ENTRY_BYTES, true);
            }
        } else if kind == HEADERS && stream < self.last_stream {
            // Trailers can be decoded only after all earlier blocks. gRPC clients send none.
            while self.release_oldest() {}
        }
        self.target = None;
        let is_held = self.held.keys().next().is_some_and(|&it| it <= stream);
        if is_held && let Some((&target, (_, data_bytes))) = self.held.range_mut(stream..).next() {
            let bytes = payload_length(head) * usize::from(kind == DATA);
            *data_bytes += bytes;
            (self.target, self.data_bytes) = (Some(target), self.data_bytes + bytes);
        }
    }

    fn store(&mut self, part: &[u8]) {
        let Some((frames, _)) = self.target.and_then(|it| self.held.get_mut(&it)) else {
            return self.output.extend_from_slice(part);
        };
        let before = frames.capacity();
        if part.len() > before - frames.len() {
            // Doubling would waste much of the memory that is short.
            frames.reserve_exact(part.len().max(before / 8));
        }
        frames.extend_from_slice(part);
        self.held_bytes += frames.capacity() - before;
        self.turn_bytes += part.len();
    }

    /// Starts allowed calls between two frames, up to as much as h2 reads in a turn.
    fn start_next(&mut self) {
        let is_between = self.remaining == 0 && !self.is_in_block;
        while is_between
            && self.allowed > 0
            && self.output.len() < TURN_BYTES
            && self.release_oldest()
        {
            self.allowed -= 1;
        }
    }

    fn release_oldest(&mut self) -> bool {
        let Some((_, (frames, data_bytes))) = self.held.pop_first() else {
            return false;
        };
        self.held_bytes -= ENTRY_BYTES + frames.capacity();
        self.data_bytes -= data_bytes;
        self.output.extend_from_slice(&frames);
        self.has_changed = true;
        true
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Backlog<S> {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let (Self { stream, calls }, start) = (self.get_mut(), buffer.filled().len());
        // The socket comes first, so that keepalives do not wait for the backlog.
        while calls.output.is_empty() && calls.turn_bytes < TURN_BYTES {
            let polled = Pin::new(&mut *stream).poll_read(context, buffer);
            if polled.is_pending() {
                calls.start_next();
                if !calls.output.is_empty() {
                    break;
                }
            }
            ready!(polled)?;
            let input = &buffer.filled()[start..];
            let (is_end, unchanged) = (input.is_empty(), calls.sort(input));
            buffer.set_filled(start + unchanged);
            if is_end || unchanged > 0 {
                return Poll::Ready(Ok(()));
            }
        }
        if calls.output.is_empty() {
            context.waker().wake_by_ref();
            return Poll::Pending;
        }
        let length = calls.output.len().min(buffer.remaining());
        buffer.put_slice(&calls.output[..length]);
        calls.output.advance(length);
        if calls.output.is_empty() {
            calls.output = BytesMut::new();
        }
        Poll::Ready(Ok(()))
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    fn frame(kind: u8, flags: u8, stream: u8, length: u8) -> Vec<u8> {
        let head = vec![0, 0, length, kind, flags, 0, 0, 0, stream];
        [head, vec![stream; length.into()]].concat()
    }

    fn turn(calls: &mut Calls, allowed: usize, input: &[u8]) -> Vec<u8> {
        calls.begin_turn(allowed);
        let unchanged = calls.sort(input);
        calls.start_next();
        [&input[..unchanged], &calls.output.split()].concat()
    }

    fn select(mut bytes: &[u8], is_wanted: impl Fn(&[u8]) -> bool) -> Vec<&[u8]> {
        let next = || bytes.split_off(..FRAME_HEAD_BYTES + payload_length(bytes.first_chunk()?));
        std::iter::from_fn(next)
            .filter(|it| is_wanted(it))
            .collect()
    }

    #[test]
    fn the_frames_of_started_calls_overtake_the_backlog() {
        let (open, data) = (
            |it| frame(HEADERS, END_HEADERS, it, 3),
            |it| frame(DATA, 0, it, 5),
        );
        let (mut calls, ping) = (Calls::default(), frame(6, 0, 0, 8));
        let input = [open(1), open(3), open(5), data(3), data(1), ping.clone()];
        assert_eq!(
            turn(&mut calls, 1, &input.concat()),
            [open(1), data(1), ping].concat()
        );
        assert_eq!(calls.data_bytes, 5);
        assert_eq!(turn(&mut calls, 1, &[]), [open(3), data(3)].concat());
    }

    proptest! {
        #[test]
        fn streams_and_header_blocks_keep_their_order(
            steps in vec((0..10_u8, any::<u8>(), 0..20_u8), 0..60),
            reads in vec((1..50_usize, prop::bool::weighted(0.1)), 1..20),
        ) {
            let (mut input, mut last) = (Vec::new(), 0);
            for (step, choice, length) in steps {
                last += u8::from(step < 4);
                let open = choice % (last + 1);
                input.extend(match step {
                    0 => [frame(HEADERS, 0, last, 1), frame(CONTINUATION, 4, last, 1)].concat(),
                    1..4 => frame(HEADERS, END_HEADERS, last, length),
                    4 => frame(HEADERS, END_HEADERS, open, length),
                    _ => frame(DATA, 0, open, length),
                });
            }
            let (mut calls, mut output, mut rest) = (Calls::default(), Vec::new(), &input[..]);
            for &(length, allows) in reads.iter().cycle().take(input.len()) {
                let part = rest.split_off(..length.min(rest.len())).unwrap();
                output.extend(turn(&mut calls, allows.into(), part));
            }
            output.extend(turn(&mut calls, usize::MAX, &[]));
            prop_assert_eq!((calls.memory_bytes(), calls.data_bytes), (0, 0));
            let is_block = |it: &[u8]| it[3] != DATA;
            prop_assert_eq!(select(&output, is_block), select(&input, is_block));
            for stream in 0..=last {
                let is_own = |it: &[u8]| it[8] == stream;
                prop_assert_eq!(select(&output, is_own), select(&input, is_own));
            }
            for pair in select(&output, |_| true).windows(2) {
                prop_assert_eq!(pair[0][3..5] == [HEADERS, 0], pair[1][3] == CONTINUATION);
            }
        }
    }
}
