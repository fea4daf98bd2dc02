//! Runs an HTTP/2 connection in turns, each of which reads a limited amount and writes in batches.
//!
//! Reads are limited because h2 reads everything that has arrived before it hands out a new stream,
//! and closes the connection if too many of those streams are canceled already. After a pause of
//! the server, even a well-behaved client's socket holds thousands of requests that have timed out
//! and been canceled.
//!
//! Writes are batched because a write to the socket costs more than building a small response. Left
//! alone, h2 writes once per response: the first stream that responds wakes the connection ahead of
//! the other streams, and h2 flushes after each DATA frame of 256 bytes or more.

use std::future::poll_fn;
use std::io::{self, IoSlice};
use std::pin::{Pin, pin};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::task::yield_now;
use tracing::debug;

/// The bytes that a connection reads in one turn, which is one poll of its task.
pub(crate) const TURN_BYTES: usize = 64 << 10;

/// The most output that is collected for one write. Beyond it, h2 waits for the socket.
pub(crate) const BATCH_BYTES_MAX: usize = 32 << 10;

/// Larger writes, such as a full DATA frame, are not worth copying.
const COPIED_BYTES_MAX: usize = 16 << 10;

/// A stream whose connection must be run by [`Self::drive`]. It yields after reading
/// [`TURN_BYTES`], and is flushed only when a turn ends.
pub(crate) struct PacedStream<S>(Arc<Mutex<State<S>>>);

struct State<S> {
    stream: S,
    /// The bytes read in the current turn.
    read: usize,
    /// Output that `stream` has not taken yet. An idle connection holds no buffer.
    batch: Vec<u8>,
}

impl<S> PacedStream<S> {
    pub(crate) fn new(stream: S) -> Self {
        Self(Arc::new(Mutex::new(State {
            stream,
            read: 0,
            batch: Vec::new(),
        })))
    }

    /// A second handle to the stream, for the connection.
    pub(crate) fn share(&self) -> Self {
        Self(Arc::clone(&self.0))
    }

    /// Only the connection's task locks this.
    fn state(&self) -> MutexGuard<'_, State<S>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl<S: AsyncWrite + Unpin> PacedStream<S> {
    /// Runs `connection` until it ends or a write fails. While it `has_several_requests`, the other
    /// tasks that are ready run before each turn, so that their responses share a write.
    pub(crate) async fn drive(
        &self,
        mut connection: Pin<&mut impl Future<Output = hyper::Result<()>>>,
        has_several_requests: impl Fn() -> bool,
    ) -> hyper::Result<()> {
        let mut has_yielded = false;
        poll_fn(|context| {
            if !has_yielded && has_several_requests() {
                has_yielded = true;
                ready!(pin!(yield_now()).poll(context));
            }
            has_yielded = false;
            self.state().read = 0;
            let polled = connection.as_mut().poll(context);
            let flushed = self.state().poll_flush(context);
            if let (Poll::Pending, Poll::Ready(Err(error))) = (&polled, flushed) {
                debug!(%error, "connection failed");
                return Poll::Ready(Ok(()));
            }
            polled
        })
        .await
    }
}

impl<S: AsyncWrite + Unpin> State<S> {
    fn poll_write_batch(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        while !self.batch.is_empty() {
            match ready!(Pin::new(&mut self.stream).poll_write(context, &self.batch))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                written => drop(self.batch.drain(..written)),
            }
        }
        self.batch = Vec::new();
        Poll::Ready(Ok(()))
    }

    fn poll_flush(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_write_batch(context))?;
        Pin::new(&mut self.stream).poll_flush(context)
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for PacedStream<S> {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let mut state = self.state();
        if state.read >= TURN_BYTES {
            context.waker().wake_by_ref();
            return Poll::Pending;
        }
        let before = buffer.filled().len();
        ready!(Pin::new(&mut state.stream).poll_read(context, buffer))?;
        state.read += buffer.filled().len() - before;
        Poll::Ready(Ok(()))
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
        let mut state = self.state();
        let length: usize = slices.iter().map(|it| it.len()).sum();
        let is_large = length > COPIED_BYTES_MAX;
        if is_large || state.batch.len() + length > BATCH_BYTES_MAX {
            ready!(state.poll_write_batch(context))?;
        }
        if is_large {
            return Pin::new(&mut state.stream).poll_write_vectored(context, slices);
        }
        // Grow to the next power of two. `BATCH_BYTES_MAX` is one too, so the capacity never
        // exceeds it.
        let batch = &mut state.batch;
        batch.reserve_exact((batch.len() + length).next_power_of_two() - batch.len());
        for slice in slices {
            batch.extend_from_slice(slice);
        }
        Poll::Ready(Ok(length))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    /// Ignores h2's flushes. [`PacedStream::drive`] flushes once at the end of the turn.
    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut state = self.state();
        ready!(state.poll_flush(context))?;
        Pin::new(&mut state.stream).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use futures_util::FutureExt as _;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, duplex};

    use super::*;

    #[tokio::test]
    async fn small_writes_wait_for_the_end_of_the_turn() {
        let (mut client, server) = duplex(100);
        let stream = PacedStream::new(server);
        let (mut writer, mut received) = (stream.share(), [0; 100]);
        let connection = async {
            for piece in [b"a", b"b"] {
                writer.write_all(piece).await.unwrap();
                writer.flush().await.unwrap();
            }
            assert!(client.read(&mut received).now_or_never().is_none());
            assert_eq!(client.read(&mut received).await.unwrap(), 2);
            Ok(())
        };
        stream.drive(pin!(connection), || true).await.unwrap();
    }

    #[tokio::test]
    async fn a_slow_client_gets_all_output_in_order_from_a_bounded_batch() {
        let lengths = [1, 9000, 9000, 9000, 9000, 40_000, 3, COPIED_BYTES_MAX, 700];
        let pieces: Vec<_> = (0_u8..)
            .zip(lengths)
            .map(|(n, length)| vec![n; length])
            .collect();
        let (mut client, server) = duplex(500);
        let stream = PacedStream::new(server);
        let mut writer = stream.share();
        let connection = async {
            for piece in &pieces {
                writer.write_all(piece).await.unwrap();
                assert!(writer.state().batch.capacity() <= BATCH_BYTES_MAX);
            }
            writer.shutdown().await.unwrap();
            Ok(())
        };
        let (connection, mut received) = (pin!(connection), Vec::new());
        let (served, read) = tokio::join!(
            stream.drive(connection, || true),
            client.read_to_end(&mut received)
        );
        assert!(served.is_ok() && read.is_ok());
        assert!(received == pieces.concat());
    }

    #[tokio::test]
    async fn a_failed_write_ends_the_connection() {
        let stream = PacedStream::new(duplex(100).1);
        let mut writer = stream.share();
        let connection = async {
            writer.write_all(b"a").await.unwrap();
            pending().await
        };
        stream.drive(pin!(connection), || false).await.unwrap();
    }
}
