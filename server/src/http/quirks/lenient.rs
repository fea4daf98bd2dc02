//! Adapts HTTP/1 input that Go's server accepts and hyper would not:
//!
//! - A client may half-close the connection after its request, as `nc` does. hyper would treat that
//!   as a disconnect and drop the response, so the end of input is held back.
//! - A request line may contain unescaped quotes, angle brackets, backticks, `#` and non-ASCII
//!   bytes, as in `curl -g 'http://…?prevValue={"a":1}'`. They are percent-encoded.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Waker, ready};

use bytes::Bytes;
use http_body::{Body, Frame, SizeHint};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::admission::lock;
use crate::parse_work;

/// Wraps an HTTP/1 connection to escape request lines and hold back a half-close.
#[derive(Debug)]
pub struct LenientStream<S> {
    stream: S,
    phase: Turn,
    /// Whether the next input is part of a request line.
    in_line: bool,
    /// Escaped input that has not been returned to the reader yet.
    pending_input: Bytes,
}

/// The connection's phase in the request-response cycle, shared by the stream and the handler.
#[derive(Clone, Debug, Default)]
pub struct Turn(Arc<Mutex<State>>);

#[derive(Debug, Default)]
struct State {
    handling_request: bool,
    /// The handler is waiting for more of the request body, so it must see the end of input.
    awaiting_body: bool,
    /// The handler has returned a response, which may not be flushed yet.
    flush_pending: bool,
    /// Input has been read since the last response.
    request_started: bool,
    /// The read task from which the end of input is being held back.
    reader: Option<Waker>,
}

/// A guard that marks a request as being handled. Drop it when the response is ready to be written.
#[derive(Debug)]
pub struct Answering(Turn);

/// A request body that records when the handler is waiting for more of it.
#[derive(Debug)]
pub(crate) struct Heard<B> {
    body: B,
    phase: Turn,
}

impl<S> LenientStream<S> {
    /// Wraps `stream`.
    #[must_use]
    pub fn new(stream: S) -> Self {
        Self {
            stream,
            phase: Turn::default(),
            in_line: false,
            pending_input: Bytes::new(),
        }
    }

    /// A handle to the connection's phase, for the request handler.
    #[must_use]
    pub fn turn(&self) -> Turn {
        self.phase.clone()
    }

    /// Tracks request lines in newly read input. Returns an escaped copy if any byte needs it.
    fn escape_request_line(&mut self, read: &[u8]) -> Option<Vec<u8>> {
        self.in_line |= self.phase.record_read() && begins_request(read);
        if !self.in_line {
            return None;
        }
        let end = read.iter().position(|&byte| byte == b'\n');
        parse_work::count(end.unwrap_or(read.len()));
        self.in_line = end.is_none();
        let (line, rest) = read.split_at(end.unwrap_or(read.len()));
        if !line.iter().any(|&byte| is_escaped(byte)) {
            return None;
        }
        let mut escaped = Vec::with_capacity(read.len() + 64);
        for &byte in line {
            if is_escaped(byte) {
                escaped.extend_from_slice(format!("%{byte:02X}").as_bytes());
            } else {
                escaped.push(byte);
            }
        }
        escaped.extend_from_slice(rest);
        parse_work::count(escaped.len());
        Some(escaped)
    }
}

/// Whether the input starts with an HTTP method, or the prefix of one.
fn begins_request(read: &[u8]) -> bool {
    let method = read.split(|&byte| byte == b' ').next().unwrap_or_default();
    parse_work::count(method.len());
    !method.is_empty() && method.iter().all(u8::is_ascii_uppercase)
}

/// Bytes that Go's server accepts in a URI, but `http::Uri` refuses or treats as its end.
const fn is_escaped(byte: u8) -> bool {
    matches!(byte, b'"' | b'<' | b'>' | b'`' | b'#' | 128..)
}

impl Turn {
    /// Marks the start of handling a request, whose body may still be arriving. Returns a guard
    /// that holds back the end of input.
    #[must_use]
    pub fn answer(&self) -> Answering {
        self.with(|state| state.handling_request = true);
        Answering(self.clone())
    }

    /// Wraps the request's body, to record when the handler is waiting for more of it.
    pub(crate) fn hear<B>(&self, body: B) -> Heard<B> {
        Heard {
            body,
            phase: self.clone(),
        }
    }

    /// Records a read. Returns whether it is the first since the last response, and so may start a
    /// request.
    fn record_read(&self) -> bool {
        self.with(|state| !std::mem::replace(&mut state.request_started, true))
    }

    /// Called at the end of input. Returns whether to hold it back until the response is flushed.
    fn should_defer_eof(&self, context: &Context<'_>) -> bool {
        self.with(|state| {
            // A handler that waits for more of the body would hang without the end of input.
            let is_deferred = state.handling_request && !state.awaiting_body || state.flush_pending;
            state.reader = is_deferred.then(|| context.waker().clone());
            is_deferred
        })
    }

    fn on_flushed(&self) {
        let reader = self.with(|state| {
            let was_flush_pending = std::mem::take(&mut state.flush_pending);
            state.reader.take_if(|_| was_flush_pending)
        });
        reader.into_iter().for_each(Waker::wake);
    }

    fn with<T>(&self, change: impl FnOnce(&mut State) -> T) -> T {
        // Poisoning is ignored: nothing under this lock panics or leaves the state half updated.
        change(&mut lock(&self.0))
    }
}

impl Answering {
    /// Stops holding back the end of input, for a streaming response that may never finish.
    pub(crate) fn let_go(self) {
        let phase = self.0.clone();
        drop(self);
        phase.on_flushed();
    }
}

impl Drop for Answering {
    fn drop(&mut self) {
        self.0.with(|state| {
            *state = State {
                flush_pending: true,
                reader: state.reader.take(),
                ..State::default()
            };
        });
    }
}

impl<B: Body + Unpin> Body for Heard<B> {
    type Data = B::Data;
    type Error = B::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<B::Data>, B::Error>>> {
        let polled = Pin::new(&mut self.body).poll_frame(context);
        // If the handler now waits for the body, the reader delivers a held-back end of input.
        let reader = self.phase.with(|state| {
            state.awaiting_body = polled.is_pending();
            state.reader.take_if(|_| state.awaiting_body)
        });
        reader.into_iter().for_each(Waker::wake);
        polled
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for LenientStream<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.pending_input.is_empty() {
            let before = buffer.filled().len();
            ready!(Pin::new(&mut self.stream).poll_read(context, buffer))?;
            let read = &buffer.filled()[before..];
            if read.is_empty() {
                return match buffer.remaining() > 0 && self.phase.should_defer_eof(context) {
                    true => Poll::Pending,
                    false => Poll::Ready(Ok(())),
                };
            }
            let Some(escaped) = self.escape_request_line(read) else {
                return Poll::Ready(Ok(()));
            };
            buffer.set_filled(before);
            self.pending_input = escaped.into();
        }
        let length = self.pending_input.len().min(buffer.remaining());
        buffer.put_slice(&self.pending_input.split_to(length));
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for LenientStream<S> {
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
        ready!(Pin::new(&mut self.stream).poll_flush(context))?;
        self.phase.on_flushed();
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    /// Writes `pieces` one at a time, and returns what the stream yields for them.
    async fn read_through(pieces: &[&[u8]]) -> String {
        let (mut client, server) = tokio::io::duplex(1 << 10);
        let mut socket = LenientStream::new(server);
        let mut output = Vec::new();
        for piece in pieces {
            client.write_all(piece).await.expect("the write succeeds");
            // A buffer that is smaller than the piece.
            let mut some = [0; 7];
            let length = socket.read(&mut some).await.expect("the read succeeds");
            output.extend_from_slice(&some[..length]);
        }
        drop(client);
        socket.read_to_end(&mut output).await.unwrap();
        String::from_utf8(output).expect("it is escaped")
    }

    #[tokio::test]
    async fn a_request_line_is_escaped_and_nothing_else() {
        let request = b"PUT /a#b?prevValue={\"\xe4\"} HTTP/1.1\r\nX: \"<>\r\n\r\nGET /\"";
        let expected = "PUT /a%23b?prevValue={%22%E4%22} HTTP/1.1\r\nX: \"<>\r\n\r\nGET /\"";
        assert_eq!(read_through(&[request]).await, expected);
        let (first, second) = request.split_at(21);
        assert_eq!(read_through(&[first, second]).await, expected);
        let body = "{\"a\": 1}\n";
        assert_eq!(read_through(&[body.as_bytes()]).await, body);
    }

    #[tokio::test]
    async fn the_next_request_line_is_escaped_after_a_response() {
        let (mut client, server) = tokio::io::duplex(1 << 10);
        let mut socket = LenientStream::new(server);
        let mut read = [0; 64];
        for (follows_response, sent, expected) in [
            (false, "GET /<", "GET /%3C"),
            (false, "\nGET /<", "\nGET /<"),
            (true, "GET /<", "GET /%3C"),
        ] {
            if follows_response {
                socket.turn().answer().let_go();
            }
            client.write_all(sent.as_bytes()).await.unwrap();
            let length = socket.read(&mut read).await.unwrap();
            assert_eq!(&read[..length], expected.as_bytes());
        }
    }

    #[tokio::test]
    async fn eof_is_deferred_until_the_response_is_flushed() {
        let (client, server) = tokio::io::duplex(1 << 10);
        let mut socket = LenientStream::new(server);
        drop(client);
        let guard = socket.turn().answer();
        let mut byte = [0];
        assert!(socket.read(&mut byte).now_or_never().is_none());
        guard.let_go();
        assert_eq!(socket.read(&mut byte).await.expect("the input ends"), 0);

        drop(socket.turn().answer());
        assert!(socket.read(&mut byte).now_or_never().is_none());
        socket.flush().await.expect("the flush succeeds");
        assert_eq!(socket.read(&mut byte).await.expect("the input ends"), 0);
    }

    #[test]
    fn escaping_is_linear() {
        let grammar = parse_work::Grammar::new(b"GET /", &["a", "<", "\u{e4}", " "], b"\r\n\r\n");
        parse_work::assert_linear(&grammar, 5, |pieces| {
            let mut socket = LenientStream::new(());
            let escape = |it: &&[u8]| socket.escape_request_line(it).unwrap_or(it.to_vec());
            pieces.iter().flat_map(escape).collect::<Vec<_>>()
        });
    }
}
