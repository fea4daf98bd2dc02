//! Encodes a backup while it is sent, for `/admin/backup` and the v3 Snapshot call.

use bytes::Bytes;
use quorate_core::store::Snapshot;
use quorate_runtime::Node;
use time::OffsetDateTime;
use tracing::info;

use crate::backup::format::{self, Header};
use crate::http::reply::Reply;
use crate::http::streaming::{CHUNK_BYTES, ChunkSource};
use crate::state::App;

/// A response whose body is the backup file. `None` if too many large responses are in progress.
pub(crate) async fn respond(app: &App, snapshot: Snapshot) -> Option<Reply> {
    let index = snapshot.revision().0;
    let header = Header {
        cluster_id: app.node.cluster_id(),
        index,
        taken_at: OffsetDateTime::now_utc().unix_timestamp(),
        keys: snapshot.key_count() as u64,
    };
    let source = Source {
        node: app.node.clone(),
        displaced_at_start: app.node.displaced_bytes(),
        snapshot_bytes: snapshot.live_bytes(),
        chunks: format::encode(header, snapshot.into_backup()),
        unsent: Bytes::new(),
    };
    let reply = app.intake.streamer.respond(source).await?;
    info!(index, keys = header.keys, "sending a backup");
    Some(reply)
}

struct Source<I> {
    chunks: I,
    /// The rest of a chunk that a large value made too long.
    unsent: Bytes,
    node: Node,
    snapshot_bytes: u64,
    displaced_at_start: u64,
}

impl<I: Iterator<Item = Vec<u8>> + Send + 'static> ChunkSource for Source<I> {
    fn length(&self) -> Option<u64> {
        None
    }

    fn next_chunk(&mut self) -> Option<Bytes> {
        if self.unsent.is_empty() {
            self.unsent = self.chunks.next()?.into();
        }
        Some(self.unsent.split_to(self.unsent.len().min(CHUNK_BYTES)))
    }

    fn snapshot_bytes(&self) -> u64 {
        self.snapshot_bytes
    }

    fn stale_bytes(&self) -> u64 {
        self.node.displaced_bytes() - self.displaced_at_start
    }
}
