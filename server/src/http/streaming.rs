//! Sends large responses chunk by chunk, within limits on memory, CPU and time.
//!
//! A task per response encodes the next chunk on a blocking thread whenever the connection has
//! taken the previous one. A client that stops reading therefore holds only a few chunks, plus the
//! snapshot that they come from.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use http::header::CONTENT_LENGTH;
use http_body::Frame;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use quorate_runtime::{FairSemaphore, Owner};
use tokio::sync::{Semaphore, mpsc};
use tokio::task::spawn_blocking;
use tokio::time::{Instant, timeout};

use super::body::{Aborted, Body};
use super::reply::Reply;
use crate::admission::{Account, Limit};

/// The approximate size of a chunk.
pub(crate) const CHUNK_BYTES: usize = 128 << 10;

/// How long a client may leave a chunk unread.
const WRITE_TIMEOUT: Duration = Duration::from_secs(30);

/// A client counts as slow once its response has waited this long for it in total.
const SLOW_AFTER: Duration = Duration::from_secs(2);

/// A snapshot shares its data with the store, and costs memory only as the store overwrites or
/// removes that data. It is *stale* once more than this many bytes have been overwritten or
/// removed.
///
/// The same number limits the total size of the stale snapshots that slow clients may keep; further
/// responses are aborted. A larger snapshot counts as exactly this size, so one slow client can
/// keep it, but no other can keep a stale snapshot meanwhile.
const STALE_BYTES_MAX: u32 = 128 << 20;

/// The content of a response, read from a snapshot.
pub(crate) trait ChunkSource: Send + 'static {
    /// The total length, unless finding it would take long.
    fn length(&self) -> Option<u64>;

    /// Encodes about [`CHUNK_BYTES`]; `None` at the end.
    fn next_chunk(&mut self) -> Option<Bytes>;

    /// The size of the snapshot.
    fn snapshot_bytes(&self) -> u64;

    /// The bytes overwritten or removed in the store since the snapshot was taken.
    fn stale_bytes(&self) -> u64;

    /// The client that the response is for. The chunks of different clients are encoded in turn.
    fn owner(&self) -> Owner {
        Owner::Client(None)
    }
}

/// The extension that marks a streamed response, which ends by itself, unlike a watch.
#[derive(Clone, Copy, Debug)]
pub(super) struct Streamed;

/// The limits that all streamed responses of a server share.
#[derive(Debug)]
pub(crate) struct Streamer {
    /// One permit for each byte of a stale snapshot that a slow client keeps.
    stale_bytes: Semaphore,
    /// Limits the threads that encode, to leave half of the cores to Raft and other clients.
    encoders: FairSemaphore,
    active: Gauge,
    aborted: Counter,
}

impl Streamer {
    pub(super) fn new() -> Arc<Self> {
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        Arc::new(Self {
            stale_bytes: Semaphore::new(STALE_BYTES_MAX as usize),
            encoders: FairSemaphore::new(cores.div_ceil(2), 1),
            active: Gauge::default(),
            aborted: Counter::default(),
        })
    }

    pub(crate) fn register_metrics(&self, registry: &mut Registry) {
        registry.register(
            "quorate_streamed_responses",
            "Large responses being sent",
            self.active.clone(),
        );
        registry.register(
            "quorate_streamed_responses_aborted",
            "Large responses aborted because the client was too slow",
            self.aborted.clone(),
        );
    }

    /// Runs `work` on another thread. `None` if the runtime is shutting down.
    pub(crate) async fn offload<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Option<T> {
        self.offload_for(Owner::Client(None), work).await
    }

    /// Like [`Self::offload`], and takes turns with the work of other owners.
    pub(crate) async fn offload_for<T: Send + 'static>(
        &self,
        owner: Owner,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Option<T> {
        let turn = self.encoders.acquire(owner, 1).await;
        // Blocking work cannot be canceled if its client leaves, so the closure owns the permit.
        let work = move || {
            let _turn = turn;
            work()
        };
        spawn_blocking(work).await.ok()
    }

    /// A response that streams `source`; `None` if the memory for it did not become free in time.
    pub(crate) async fn respond(
        self: &Arc<Self>,
        source: impl ChunkSource,
        account: Option<&Account>,
    ) -> Option<Reply> {
        let account = account.cloned();
        if let Some(account) = &account {
            account.hold_chunks(CHUNK_BYTES).await.ok()?;
        }
        let (length, source) = self
            .offload_for(source.owner(), move || (source.length(), source))
            .await?;
        let (sender, receiver) = mpsc::channel(1);
        let streamer = Arc::clone(self);
        let mut reply = Reply::new(Body::streamed(Chunks(Some(receiver))));
        if let Some(length) = length {
            reply.headers_mut().insert(CONTENT_LENGTH, length.into());
        }
        reply.extensions_mut().insert(Streamed);
        tokio::spawn(async move {
            streamer.active.inc();
            let source = streamer.pump(source, sender, account.as_ref()).await;
            // The last owner of a snapshot may have much to free.
            let _ = spawn_blocking(move || drop(source)).await;
            streamer.active.dec();
        });
        Some(reply)
    }

    /// Feeds the connection until the response is complete, abandoned or aborted. Returns `source`
    /// for the caller to free on another thread, or `None` if the runtime is shutting down.
    async fn pump<S: ChunkSource>(
        &self,
        mut source: S,
        sender: mpsc::Sender<Option<Bytes>>,
        account: Option<&Account>,
    ) -> Option<S> {
        let (mut waited, mut last_chunk) = (Duration::ZERO, Instant::now());
        let mut stale_permit = None;
        loop {
            let began = Instant::now();
            // Wait only briefly for space in the channel, to repeat the checks below while the
            // client does not read.
            let slot = timeout(SLOW_AFTER / 4, sender.reserve()).await;
            waited += began.elapsed();
            // A slow client keeps a stale snapshot only if it fits within `STALE_BYTES_MAX`.
            let is_stale = source.stale_bytes() > u64::from(STALE_BYTES_MAX);
            if is_stale && waited >= SLOW_AFTER && stale_permit.is_none() {
                let bytes = u32::try_from(source.snapshot_bytes()).unwrap_or(u32::MAX);
                match self
                    .stale_bytes
                    .try_acquire_many(bytes.min(STALE_BYTES_MAX))
                {
                    Ok(permit) => stale_permit = Some(permit),
                    Err(_) => break,
                }
            }
            let slot = match slot {
                Ok(Ok(slot)) => slot,
                Ok(Err(_closed)) => return Some(source),
                Err(_) if last_chunk.elapsed() < WRITE_TIMEOUT => continue,
                Err(_) => break,
            };
            let chunk;
            (chunk, source) = self
                .offload_for(source.owner(), move || (source.next_chunk(), source))
                .await?;
            let is_end = chunk.is_none();
            slot.send(chunk);
            if is_end {
                return Some(source);
            }
            last_chunk = Instant::now();
        }
        // Each `break` above gives up on a slow client.
        self.aborted.inc();
        if let Some(account) = account {
            account.end(Limit::SlowClient);
        }
        Some(source)
    }
}

/// The connection's end of a response. A `None` in the channel is the regular end; a channel that
/// closes without one is an error, so that a truncated response never looks complete.
struct Chunks(Option<mpsc::Receiver<Option<Bytes>>>);

impl http_body::Body for Chunks {
    type Data = Bytes;
    type Error = Aborted;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Aborted>>> {
        let Some(receiver) = &mut self.0 else {
            return Poll::Ready(None);
        };
        let chunk = ready!(receiver.poll_recv(context)).ok_or(Aborted)?;
        if chunk.is_none() {
            self.0 = None;
        }
        Poll::Ready(chunk.map(|chunk| Ok(Frame::data(chunk))))
    }
}

#[cfg(test)]
mod tests {
    use http_body_util::BodyExt;
    use tokio::time::sleep;

    use super::*;

    struct Source {
        chunks: usize,
        stale_bytes: u64,
    }

    impl ChunkSource for Source {
        fn length(&self) -> Option<u64> {
            None
        }

        fn next_chunk(&mut self) -> Option<Bytes> {
            self.chunks = self.chunks.checked_sub(1)?;
            Some(Bytes::from_static(b"x"))
        }

        fn snapshot_bytes(&self) -> u64 {
            1 << 40
        }

        fn stale_bytes(&self) -> u64 {
            self.stale_bytes
        }
    }

    async fn respond(streamer: &Arc<Streamer>, stale_bytes: u64) -> Option<Reply> {
        let chunks = 5;
        streamer
            .respond(
                Source {
                    chunks,
                    stale_bytes,
                },
                None,
            )
            .await
    }

    #[tokio::test(start_paused = true)]
    async fn the_response_to_a_stalled_client_is_aborted_and_that_to_a_slow_one_is_not() {
        let streamer = Streamer::new();
        let stalled = respond(&streamer, 0).await.unwrap();
        let mut slow = respond(&streamer, 0).await.unwrap();
        for _ in 0..5 {
            sleep(WRITE_TIMEOUT / 2).await;
            assert!(matches!(slow.frame().await, Some(Ok(_))));
        }
        assert!(slow.frame().await.is_none());
        assert!(stalled.collect().await.is_err());
    }

    #[tokio::test(start_paused = true)]
    async fn only_one_slow_client_keeps_a_large_outdated_snapshot() {
        let streamer = Streamer::new();
        let first = respond(&streamer, u64::MAX).await.unwrap();
        sleep(2 * SLOW_AFTER).await;
        let second = respond(&streamer, u64::MAX).await.unwrap();
        sleep(2 * SLOW_AFTER).await;
        let fast = respond(&streamer, u64::MAX).await.unwrap();
        assert!(fast.collect().await.is_ok());
        assert!(second.collect().await.is_err());
        assert!(first.collect().await.is_ok());
    }
}
