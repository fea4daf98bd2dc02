//! Observes the plaintext of a TCP connection: charges the input that piles up before a handler
//! gets it, and notes whether the client is active and whether writes are blocked.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Mutex;
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use quorate_core::session::Direction;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Sleep, sleep};

use super::handle::Connection;
use crate::admission::{Action, Charge, Limit, lock};
use crate::net::socket::ReadObserver;
use crate::parse_work;

/// The fixed charge of a connection covers this much input. No buffer holds more than the maximum.
pub(super) const COVERED_BYTES: usize = 8 << 10;
pub(super) const BUFFER_BYTES_MAX: usize = 128 << 10;

/// The charge for the output that is buffered while the socket takes no data.
const BLOCKED_BYTES: usize = 64 << 10;

/// How often a connection whose input is paused checks again.
const PAUSE: Duration = Duration::from_millis(5);

/// The most consecutive reads that may hold only line breaks. hyper accepts any number of empty
/// lines before a request, and parses them all again after each such read, which is quadratic work.
/// A valid head has at most four line-break bytes in a row, so it stays below this limit.
const BLANK_READS_MAX: usize = 16;

pub(super) struct MeteredStream<S> {
    stream: S,
    connection: Connection,
    charge: Charge,
    /// The most input that was ever buffered at once, because buffers do not shrink.
    peak_bytes: usize,
    blank_reads: usize,
    pause: Option<Pin<Box<Sleep>>>,
}

/// Charges the input of a TLS handshake, which is kept both as received and as parsed.
impl ReadObserver for Mutex<Charge> {
    fn on_read(&self, bytes: usize) {
        let mut charge = lock(self);
        let bytes = charge.bytes() + 2 * bytes;
        charge.resize_input(bytes);
    }
}

impl<S> MeteredStream<S> {
    pub(super) fn new(stream: S, connection: &Connection) -> Self {
        Self {
            stream,
            connection: connection.clone(),
            charge: connection.record().charge(0),
            peak_bytes: 0,
            blank_reads: 0,
            pause: None,
        }
    }

    /// Records that `bytes` of input are buffered. They count twice, because a growing buffer
    /// leaves copies behind.
    pub(super) fn on_buffered(&mut self, bytes: usize) {
        self.peak_bytes = bytes.clamp(self.peak_bytes, BUFFER_BYTES_MAX);
        let is_blocked = self.connection.0.is_write_blocked.load(Relaxed);
        let output = if is_blocked { BLOCKED_BYTES } else { 0 };
        (self.charge).resize_input(2 * self.peak_bytes.saturating_sub(COVERED_BYTES) + output);
    }

    pub(super) fn pause_input(&mut self, duration: Duration) {
        self.pause = Some(Box::pin(sleep(duration)));
    }

    fn on_http1_input(&mut self, input: &[u8]) -> io::Result<()> {
        let before = (self.connection.0.undelivered_bytes).fetch_add(input.len(), Relaxed);
        self.on_buffered(before + input.len());
        let record = self.connection.record();
        if record.open_requests() == 0 {
            let is_line_break = |it: &&u8| matches!(it, b'\r' | b'\n');
            let blank = input.iter().take_while(is_line_break).count();
            parse_work::count(blank + 1);
            self.blank_reads += 1;
            if blank < input.len() {
                self.blank_reads = 0;
            }
        }
        if self.blank_reads > BLANK_READS_MAX {
            record.report(Limit::Protocol, Action::Closed);
            return Err(io::Error::other(
                "too many empty lines before the request line",
            ));
        }
        Ok(())
    }

    fn set_write_blocked(&mut self, is_blocked: bool) {
        if self.connection.0.is_write_blocked.swap(is_blocked, Relaxed) != is_blocked {
            self.on_buffered(0);
        }
    }

    /// Marks the connection as blocked if a write is pending. Only a flush clears that mark,
    /// because a successful write may only have filled a buffer.
    fn on_write(&mut self, polled: Poll<io::Result<usize>>) -> Poll<io::Result<usize>> {
        if let Poll::Ready(Ok(bytes)) = polled
            && self.connection.record().is_multiplexed()
        {
            self.connection.record().on_flow(Direction::Output, bytes);
        }
        let state = &self.connection.0;
        if polled.is_pending() {
            self.set_write_blocked(true);
        } else if state.is_write_blocked.load(Relaxed) {
            state.has_activity.store(true, Relaxed);
            state.unanswered_frames.store(0, Relaxed);
            (self.connection.record()).update_now(|core, now, id| core.record_progress(now, id));
        }
        polled
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for MeteredStream<S> {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let (this, before) = (self.get_mut(), buffer.filled().len());
        let record = this.connection.record();
        while this.pause.is_some() || record.budget().pauses_input(record.is_guest()) {
            let pause = this.pause.get_or_insert_with(|| Box::pin(sleep(PAUSE)));
            ready!(pause.as_mut().poll(context));
            this.pause = None;
        }
        ready!(Pin::new(&mut this.stream).poll_read(context, buffer))?;
        let input = &buffer.filled()[before..];
        this.connection.0.has_activity.store(true, Relaxed);
        if input.is_empty() && buffer.remaining() > 0 {
            let _ = record.input_end().set(());
        } else if record.is_multiplexed() {
            record.on_flow(Direction::Input, input.len());
        } else {
            this.on_http1_input(input)?;
        }
        // The library must not decode the input for which the connection was just closed.
        if this.connection.record().is_ended() {
            return Poll::Ready(Err(io::ErrorKind::ConnectionAborted.into()));
        }
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for MeteredStream<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let polled = Pin::new(&mut self.stream).poll_write(context, bytes);
        self.on_write(polled)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let polled = Pin::new(&mut self.stream).poll_write_vectored(context, slices);
        self.on_write(polled)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let polled = Pin::new(&mut self.stream).poll_flush(context);
        self.set_write_blocked(polled.is_pending());
        polled
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_head_is_charged_and_empty_lines_are_limited() {
        let mut stream = MeteredStream::new((), &Connection::default());
        for _ in 0..30 {
            stream.on_http1_input(&[b'x'; 4096]).unwrap();
        }
        assert_eq!(stream.charge.bytes(), 2 * (30 * 4096 - COVERED_BYTES));
        for byte in b"GET / HTTP/1.1\r\nA: b\r\nC: d\r\n\r\n".repeat(10) {
            stream.on_http1_input(&[byte]).unwrap();
        }
        let accepted = (0..100).take_while(|_| stream.on_http1_input(b"\r\n").is_ok());
        assert!(accepted.count() <= BLANK_READS_MAX);
    }
}
