//! Runs an HTTP/2 connection in turns, each of which reads a limited amount and writes in batches.
//!
//! h2 reads all that has arrived before it writes or hands out a request, and any frame may make it
//! queue an answer. So reading stops at [`UNANSWERED_MAX`] frames, until the socket takes output. A
//! client that never reads then cannot fill any such queue. Frames that reach a request do not
//! count, because its record is charged for them. So only the flow-control window limits the
//! upload of a client that reads its download afterwards.
//!
//! Writes are batched because a write to the socket costs more than building a small response. Left
//! alone, h2 writes once per response: the first stream that responds wakes the connection ahead of
//! the other streams, and h2 flushes after each DATA frame of 256 bytes or more.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, ReadBuf};

use super::authority::LenientAuthority;
use super::backlog::Backlog;
use super::windows;
use crate::admission::{Action, Charge, Limit, lock};
use crate::http::handle::Connection;
use crate::http::meter::MeteredStream;

/// The bytes that a connection reads in one turn, which is one poll of its task.
const TURN_BYTES: usize = 64 << 10;

/// A request counts as this much of a turn at least. A new connection is a guest until a handler
/// has run, so the heads of one turn must fit the guests' share of the smallest budget.
const REQUEST_BYTES_MIN: usize = 64;

/// The most frames that may have reached no request since the socket last took output. One read can
/// exceed this, by up to `READ_BYTES` of frames.
const UNANSWERED_MAX: usize = 256;
const READ_BYTES: usize = 4 << 10;

/// Trailers count as this many frames, because h2 decodes them to a hundred times their size.
pub(crate) const TRAILERS_FRAMES: usize = UNANSWERED_MAX;

/// Input pauses after trailers if the frames of that read average more fields than this. Otherwise
/// a hundred such connections would keep a thread decoding, and delay every other request.
const USUAL_FIELDS_MAX: usize = 100;
const TRAILERS_PAUSE: Duration = Duration::from_millis(200);

/// Streams that a client may cancel before the server has accepted them; beyond this, h2 closes the
/// connection. No client can send that many before reading stops.
pub(crate) const EARLY_RESETS_MAX: usize = 2 * TURN_BYTES / 20;

/// The most SETTINGS frames per `SETTINGS_PERIOD`. Each makes h2 visit every open stream. gRPC
/// clients send a few to tune their windows.
const SETTINGS_MAX: usize = 64;
const SETTINGS_PERIOD: Duration = Duration::from_secs(4);

/// The most output that is collected for one write. Beyond it, h2 waits for the socket.
const BATCH_BYTES_MAX: usize = 32 << 10;

/// The same while memory is plentiful, for a connection with a login. Copying a full DATA frame
/// costs less than a write of its own.
const LARGE_BATCH_BYTES_MAX: usize = 128 << 10;

/// Otherwise, larger writes are not copied.
const COPIED_BYTES_MAX: usize = 16 << 10;

/// A stream that may be used only within [`Self::turn`]. Only the connection's task locks it.
pub(crate) struct PacedStream<S>(Arc<Mutex<State<S>>>);

struct State<S> {
    stream: LenientAuthority<Backlog<MeteredStream<S>>>,
    connection: Connection,
    read: usize,
    /// Why the last read of this turn returned nothing, if so.
    stop: Option<Stop>,
    decoded_requests: usize,
    /// The SETTINGS frames in the current period, and when that began.
    settings: (usize, Instant),
    /// Output that `stream` has not taken yet. An idle connection holds no buffer.
    batch: Vec<u8>,
    /// For what a large batch keeps beyond `BATCH_BYTES_MAX` while the socket is full.
    batch_charge: Charge,
    has_written: bool,
    streams_max: u32,
    /// The window of streams in the last turn.
    window_bytes: Option<usize>,
    is_probed: bool,
    backlog_charge: Charge,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Stop {
    /// The socket wakes the task when it has more.
    NoInput,
    AtLimit,
}

impl Connection {
    /// Records that `frames` have reached a request.
    pub(in crate::http) fn on_answerable(&self, frames: usize) {
        let less = |it: usize| Some(it.saturating_sub(frames));
        let before = self.0.unanswered_frames.fetch_update(SeqCst, SeqCst, less);
        if before.is_ok_and(|it| it >= UNANSWERED_MAX) {
            self.record().wake();
        }
    }
}

impl<S> PacedStream<S> {
    pub(crate) fn new(stream: S, connection: &Connection) -> Self {
        Self(Arc::new(Mutex::new(State {
            stream: LenientAuthority::new(Backlog::new(MeteredStream::new(stream, connection))),
            connection: connection.clone(),
            read: 0,
            stop: None,
            decoded_requests: 0,
            settings: (0, Instant::now()),
            batch: Vec::new(),
            batch_charge: connection.record().charge(0),
            has_written: false,
            streams_max: u32::MAX,
            window_bytes: None,
            is_probed: false,
            backlog_charge: connection.record().charge(0),
        })))
    }

    /// A second handle to the stream, for h2.
    pub(crate) fn share(&self) -> Self {
        Self(Arc::clone(&self.0))
    }

    /// Lowers the limit on streams in the first output. A stream beyond it is still accepted.
    pub(crate) fn limit_streams(&self, streams: usize) {
        lock(&self.0).streams_max = streams.try_into().unwrap_or(u32::MAX);
    }

    /// Applies core's allowance. Returns the connection window that h2 needs for it.
    pub(crate) fn begin_turn(&self) -> usize {
        let state = &mut *lock(&self.0);
        let calls = &mut state.stream.stream.calls;
        let allowance = state.connection.record().allowance(!calls.is_empty());
        calls.begin_turn(allowance.calls);
        let bytes = allowance.stream_bytes;
        let announced = state.window_bytes.replace(bytes);
        // The acknowledgement of a window, even of the same one, answers a probe.
        state.is_probed |= allowance.is_probe_due;
        if announced.is_some_and(|it| it != bytes) || allowance.is_probe_due {
            state.connection.0.windows.announce(windows::size(bytes));
            state.stream.rewriter.awaited_acks += 1;
        }
        // To h2, the backlog's data is still open window, and it adds only half a window or more.
        allowance.connection_bytes + calls.data_bytes * 3 / 2
    }

    /// The requests that h2 is known to have decoded.
    pub(crate) fn decoded_requests(&self) -> usize {
        lock(&self.0).decoded_requests
    }
}

impl<S: AsyncWrite + Unpin> PacedStream<S> {
    /// Calls `poll`, and then writes its output.
    pub(crate) fn turn<T>(
        &self,
        context: &mut Context<'_>,
        poll: impl FnOnce(&mut Context<'_>) -> Poll<T>,
    ) -> Poll<io::Result<T>> {
        let polled = poll(context);
        let mut state = lock(&self.0);
        let flushed = state.poll_flush(context);
        state.charge_backlog(context)?;
        if state.is_probed && state.stream.rewriter.awaited_acks == 0 {
            state.is_probed = false;
            state.connection.record().on_probe_answered();
        }
        let kept_bytes = state.batch.capacity().saturating_sub(BATCH_BYTES_MAX);
        state.batch_charge.resize(kept_bytes);
        let unanswered = &state.connection.0.unanswered_frames;
        if flushed.is_ready() {
            unanswered.store(0, Relaxed);
        }
        if state.stop == Some(Stop::AtLimit) && unanswered.load(SeqCst) < UNANSWERED_MAX {
            context.waker().wake_by_ref();
        }
        (state.read, state.stop) = (0, None);
        match (polled, flushed) {
            (Poll::Pending, Poll::Ready(Err(error))) => Poll::Ready(Err(error)),
            (polled, _) => polled.map(Ok),
        }
    }
}

impl<S> State<S> {
    const fn socket(&mut self) -> &mut MeteredStream<S> {
        &mut self.stream.stream.stream
    }

    fn charge_backlog(&mut self, context: &Context<'_>) -> io::Result<()> {
        let (calls, record) = (&self.stream.stream.calls, self.connection.record());
        // A client that obeys the limit on streams and their windows stays below this.
        if calls.memory_bytes() > record.budget().total() {
            record.report(Limit::Memory, Action::Closed);
            return Err(io::Error::other("too many calls wait"));
        }
        self.backlog_charge.resize_input(calls.memory_bytes());
        if calls.has_changed {
            context.waker().wake_by_ref();
        }
        Ok(())
    }
}

impl<S: AsyncWrite + Unpin> State<S> {
    fn poll_write_batch(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        while !self.batch.is_empty() {
            let socket = &mut self.stream.stream.stream;
            match ready!(Pin::new(socket).poll_write(context, &self.batch))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                written => drop(self.batch.drain(..written)),
            }
        }
        self.batch = Vec::new();
        Poll::Ready(Ok(()))
    }

    fn poll_flush(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_write_batch(context))?;
        Pin::new(self.socket()).poll_flush(context)
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for PacedStream<S> {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let state = &mut *lock(&self.0);
        let before = state.stream.rewriter.counts;
        let unanswered = &state.connection.0.unanswered_frames;
        // h2 asks for input only once it has decoded all earlier frames.
        if state.stream.output.is_empty() {
            state.decoded_requests = before.requests;
        }
        // Reading resumes within the turn once requests are accepted, so that the heads of a burst
        // are charged before its handlers take the memory.
        let is_at_limit = state.read >= TURN_BYTES || unanswered.load(SeqCst) >= UNANSWERED_MAX;
        if is_at_limit || state.stop == Some(Stop::NoInput) {
            state.stop.get_or_insert(Stop::AtLimit);
            return Poll::Pending;
        }
        let wanted = state.stream.rewriter.skip + READ_BYTES;
        let filled = buffer.filled().len();
        // Unlike a shorter buffer, this limit does not need the memory to be zeroed first.
        let mut limited = AsyncReadExt::take(&mut state.stream, wanted as u64);
        let polled = Pin::new(&mut limited).poll_read(context, buffer);
        let (length, rewriter) = (buffer.filled().len() - filled, &state.stream.rewriter);
        let (after, buffered) = (rewriter.counts, rewriter.buffered_bytes());
        state.read += length.max((after.requests - before.requests) * REQUEST_BYTES_MIN);
        state.stop = polled.is_pending().then_some(Stop::NoInput);
        state.socket().on_buffered(buffered);
        let trailers = (after.trailers - before.trailers) * TRAILERS_FRAMES;
        let frames = after.frames - before.frames;
        let unanswered = &state.connection.0.unanswered_frames;
        unanswered.fetch_add(frames + trailers, SeqCst);
        if trailers > 0 && after.fields - before.fields > frames * USUAL_FIELDS_MAX {
            state.socket().pause_input(TRAILERS_PAUSE);
        }
        if after.settings > before.settings {
            if state.settings.1.elapsed() >= SETTINGS_PERIOD {
                state.settings = (0, Instant::now());
            }
            state.settings.0 += after.settings - before.settings;
            if state.settings.0 > SETTINGS_MAX {
                (state.connection.record()).report(Limit::Protocol, Action::Closed);
                return Poll::Ready(Err(io::Error::other("too many SETTINGS frames")));
            }
        }
        polled
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for PacedStream<S> {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(context, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let mut state = lock(&self.0);
        let length: usize = slices.iter().map(|it| it.len()).sum();
        let record = state.connection.record();
        let (copied_max, batch_max) = if record.budget().is_plentiful() && !record.is_guest() {
            (LARGE_BATCH_BYTES_MAX / 2, LARGE_BATCH_BYTES_MAX)
        } else {
            (COPIED_BYTES_MAX, BATCH_BYTES_MAX)
        };
        let is_large = length > copied_max;
        if is_large || state.batch.len() + length > batch_max {
            ready!(state.poll_write_batch(context))?;
        }
        state.stream.rewriter.ping.on_output(length);
        if is_large {
            return Pin::new(state.socket()).poll_write_vectored(context, slices);
        }
        // `batch_max` is a power of two too, so the capacity never exceeds it.
        let batch = &mut state.batch;
        let capacity = if length > COPIED_BYTES_MAX {
            batch_max
        } else {
            (batch.len() + length).next_power_of_two()
        };
        batch.reserve_exact(capacity - batch.len());
        for slice in slices {
            batch.extend_from_slice(slice);
        }
        if !std::mem::replace(&mut state.has_written, true) {
            let streams = state.streams_max;
            windows::withhold(&mut state.batch, streams);
        }
        Poll::Ready(Ok(length))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    /// h2 flushes only between frames. [`PacedStream::turn`] writes them at the end of the turn.
    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        let state = &mut *lock(&self.0);
        state.batch.extend(state.connection.0.windows.take());
        state.batch.extend(state.stream.rewriter.ping.take_due());
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut state = lock(&self.0);
        ready!(state.poll_flush(context))?;
        Pin::new(state.socket()).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use std::future::{pending, poll_fn};
    use std::pin::pin;

    use futures_util::FutureExt as _;
    use tokio::io::{AsyncWriteExt as _, DuplexStream, duplex};

    use super::*;

    async fn drive<T>(
        stream: &PacedStream<DuplexStream>,
        work: impl Future<Output = T>,
    ) -> io::Result<T> {
        let mut work = pin!(work);
        poll_fn(|context| stream.turn(context, |it| work.as_mut().poll(it))).await
    }

    #[tokio::test]
    async fn a_flood_of_settings_frames_ends_the_connection() {
        let (mut client, server) = duplex(4096);
        let stream = PacedStream::new(server, &Connection::default());
        let frames = [0, 0, 0, 4, 0, 0, 0, 0, 0].repeat(SETTINGS_MAX + 1);
        client.write_all(&[0; 24]).await.unwrap();
        client.write_all(&frames).await.unwrap();
        let read = drive(&stream, stream.share().read(&mut [0; 4096])).await;
        assert!(read.unwrap().is_err());
    }

    #[tokio::test(start_paused = true)]
    async fn only_trailers_with_very_many_fields_pause_the_input() {
        for (fields, pause) in [(100, Duration::ZERO), (250, TRAILERS_PAUSE)] {
            let (mut client, server) = duplex(4096);
            let stream = PacedStream::new(server, &Connection::default());
            // Two header blocks on stream 1, with one byte for each field.
            let head = |length| vec![0, 0, length, 1, 4, 0, 0, 0, 1];
            let request = [head(0), head(fields), vec![0x90; fields.into()]].concat();
            let (preface, start) = (vec![0; 24], tokio::time::Instant::now());
            for mut input in [preface, request, head(0)] {
                client.write_all(&input).await.unwrap();
                let read = drive(&stream, stream.share().read_exact(&mut input)).await;
                read.unwrap().unwrap();
            }
            assert_eq!(start.elapsed(), pause);
        }
    }

    #[tokio::test]
    async fn a_bandwidth_ping_is_answered_only_after_much_output() {
        use super::super::bandwidth_ping::PING;

        let (mut client, server) = duplex(1 << 16);
        let stream = PacedStream::new(server, &Connection::default());
        let (mut h2, mut keepalive) = (stream.share(), PING);
        keepalive[9..].fill(0);
        let input = [&[0; 24][..], &PING, &keepalive].concat();
        client.write_all(&input).await.unwrap();
        // The preface, a frame that h2 ignores, and the other ping.
        let mut seen = [0; 24 + 9 + 17];
        let read = drive(&stream, h2.read_exact(&mut seen)).await;
        assert!(read.unwrap().is_ok() && seen.ends_with(&keepalive));
        for (bytes, extra) in [(5_000, 0), (5_000, PING.len()), (10_000, 0)] {
            let write = async {
                h2.write_all(&vec![0; bytes]).await.unwrap();
                h2.flush().await.unwrap();
            };
            drive(&stream, write).await.unwrap();
            let received = client.read(&mut [0; 1 << 14]).await.unwrap();
            assert_eq!(received, bytes + extra);
        }
    }

    #[tokio::test]
    async fn small_writes_wait_for_the_end_of_the_turn() {
        let (mut client, server) = duplex(100);
        let stream = PacedStream::new(server, &Connection::default());
        let (mut writer, mut received) = (stream.share(), [0; 100]);
        let connection = async {
            for piece in [b"a", b"b"] {
                writer.write_all(piece).await.unwrap();
                writer.flush().await.unwrap();
            }
            assert!(client.read(&mut received).now_or_never().is_none());
            assert_eq!(client.read(&mut received).await.unwrap(), 2);
        };
        drive(&stream, connection).await.unwrap();
    }

    #[tokio::test]
    async fn a_slow_client_gets_all_output_in_order_from_a_bounded_batch() {
        let lengths = [1, 9000, 9000, 9000, 9000, 40_000, 3, COPIED_BYTES_MAX, 700];
        let piece = |(byte, length)| vec![byte; length];
        let pieces = Vec::from_iter((0_u8..).zip(lengths).map(piece));
        let (mut client, server) = duplex(500);
        let stream = PacedStream::new(server, &Connection::default());
        let mut writer = stream.share();
        let connection = async {
            for piece in &pieces {
                writer.write_all(piece).await.unwrap();
                assert!(lock(&writer.0).batch.capacity() <= BATCH_BYTES_MAX);
            }
            writer.shutdown().await.unwrap();
        };
        let mut received = Vec::new();
        let reading = client.read_to_end(&mut received);
        let (served, read) = tokio::join!(drive(&stream, connection), reading);
        assert!(served.is_ok() && read.is_ok());
        assert!(received == pieces.concat());
    }

    #[tokio::test]
    async fn a_failed_write_ends_the_connection() {
        let stream = PacedStream::new(duplex(100).1, &Connection::default());
        let mut writer = stream.share();
        let connection = async {
            writer.write_all(b"a").await.unwrap();
            pending::<()>().await
        };
        drive(&stream, connection).await.unwrap_err();
    }
}
