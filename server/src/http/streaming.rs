//! Sends large responses chunk by chunk, within limits on memory, CPU and time.
//!
//! A task per response encodes the next chunk on a blocking thread whenever the connection has
//! taken the previous one. A client that stops reading therefore holds only a few chunks, plus the
//! snapshot that they come from.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use http::header::CONTENT_LENGTH;
use http_body::Frame;
use http_body_util::StreamBody;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use quorate_core::store::{Snapshot, Unreadable};
use quorate_runtime::Node;
use quorate_runtime::internal::Owner;
use quorate_storage::metrics;
use tokio::sync::mpsc;
use tokio::time::error::Elapsed;
use tokio::time::timeout;
use tracing::warn;

use super::body::{Aborted, Body};
use super::reply::Reply;
use crate::admission::{Bulky, Limit, Outdated, Record};

pub(crate) const CHUNK_BYTES: usize = 128 << 10;

/// How long a client may leave a chunk unread.
const WRITE_TIMEOUT: Duration = Duration::from_secs(30);

pub(crate) trait ChunkSource: Send + 'static {
    /// The total length, unless finding it would take long.
    fn length(&self) -> Option<u64> {
        None
    }

    /// Encodes about [`CHUNK_BYTES`]; `None` at the end. An error aborts the response.
    fn next_chunk(&mut self) -> Result<Option<Bytes>, Unreadable>;
}

/// The extension that marks a streamed response, which ends by itself, unlike a watch.
#[derive(Clone, Copy, Debug)]
pub(super) struct Streamed;

metrics! {
    /// Sends the streamed responses of a server.
    pub(crate) struct Streamer {
        active: Gauge => "quorate_streamed_responses", "Large responses being sent";
        aborted: Counter => "quorate_streamed_responses_aborted",
            "Large responses aborted because the client was too slow";
    }
}

impl Streamer {
    /// A response that streams `source`, which keeps `snapshot` alive. `None` if the memory for it
    /// did not become free in time.
    pub(crate) async fn respond(
        self: &Arc<Self>,
        node: &Node,
        (owner, record): (Owner, Option<&Record>),
        source: impl ChunkSource,
        snapshot: Option<Snapshot>,
    ) -> Option<Reply> {
        let (source, record) = (Bulky::new(source), record.cloned());
        let outdated = record.as_ref().zip(snapshot);
        let outdated =
            outdated.map(|(record, it)| Outdated::of_snapshot(record, it, node, owner.clone()));
        if let Some(record) = &record {
            record.hold_chunks(CHUNK_BYTES).await.ok()?;
        }
        let measure = || (source.length(), source);
        let (length, source) = node.offload(owner.clone(), measure).await?;
        let (sender, mut reply) = channel();
        if let Some(length) = length {
            reply.headers_mut().insert(CONTENT_LENGTH, length.into());
        }
        let (streamer, node) = (Arc::clone(self), node.clone());
        let encode = move |mut source: Bulky<_>| {
            let (node, owner) = (node.clone(), owner.clone());
            let next = move || (ChunkSource::next_chunk(&mut *source), source);
            async move {
                let (chunk, source) = node.offload(owner, next).await?;
                let chunk = chunk.inspect_err(|error| warn!(%error, "aborted a large response"));
                Some((chunk.ok()?, source))
            }
        };
        tokio::spawn(async move {
            streamer.active.inc();
            let extend = || record.as_ref().is_some_and(Record::extend_transfer);
            if pump(source, encode, &sender, extend).await.is_err() {
                streamer.aborted.inc();
                record.inspect(|it| it.end(Limit::SlowClient));
            }
            streamer.active.dec();
            drop(outdated);
        });
        Some(reply)
    }
}

/// A response whose chunks come through a channel, followed by `None`.
pub(crate) fn channel() -> (mpsc::Sender<Option<Bytes>>, Reply) {
    let (sender, receiver) = mpsc::channel(1);
    let mut reply = Reply::new(body(receiver));
    reply.extensions_mut().insert(Streamed);
    (sender, reply)
}

/// Feeds the connection with the chunks that `encode` takes from `source`, until they end, the
/// client leaves or `encode` gives up. Fails if the client is too slow, unless `extend` gives
/// it more time.
async fn pump<S, F: Future<Output = Option<(Option<Bytes>, S)>>>(
    mut source: S,
    encode: impl Fn(S) -> F,
    sender: &mpsc::Sender<Option<Bytes>>,
    extend: impl Fn() -> bool,
) -> Result<(), Elapsed> {
    loop {
        let slot = match timeout(WRITE_TIMEOUT, sender.reserve()).await {
            Ok(Ok(slot)) => slot,
            Ok(Err(_)) => break,
            Err(_) if extend() => continue,
            Err(elapsed) => return Err(elapsed),
        };
        let Some((chunk, rest)) = encode(source).await else {
            break;
        };
        let is_end = chunk.is_none();
        slot.send(chunk);
        if is_end {
            break;
        }
        source = rest;
    }
    Ok(())
}

/// The connection's end of a response. A `None` in the channel is the regular end; a channel that
/// closes without one is an error, so that a truncated response never looks complete.
fn body(mut receiver: mpsc::Receiver<Option<Bytes>>) -> Body {
    let chunks = stream::poll_fn(move |context| {
        let next = std::task::ready!(receiver.poll_recv(context));
        std::task::Poll::Ready(next.ok_or(Aborted).transpose())
    });
    Body::streamed(StreamBody::new(chunks.map_ok(Frame::data).fuse()))
}

#[cfg(test)]
mod tests {
    use http_body_util::BodyExt;
    use tokio::time::sleep;

    use super::*;

    /// A response of five chunks.
    fn respond() -> Body {
        let (sender, receiver) = mpsc::channel(1);
        let encode =
            async |left: usize| Some(((left > 0).then(|| "x".into()), left.saturating_sub(1)));
        tokio::spawn(async move { pump(5, encode, &sender, || false).await });
        body(receiver)
    }

    #[tokio::test(start_paused = true)]
    async fn the_response_to_a_stalled_client_is_aborted_and_that_to_a_slow_one_is_not() {
        let (stalled, mut slow) = (respond(), respond());
        for _ in 0..5 {
            sleep(WRITE_TIMEOUT / 2).await;
            assert!(matches!(slow.frame().await, Some(Ok(_))));
        }
        assert!(slow.frame().await.is_none());
        assert!(stalled.collect().await.is_err());
    }
}
