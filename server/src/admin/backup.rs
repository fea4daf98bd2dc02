//! `/admin/backup` streams a backup, and `/admin/index` raises the index for an import.

use bytes::Bytes;
use http::header::{self, HeaderValue};
use http::request::Parts;
use http::{Method, StatusCode};
use quorate_core::membership::ClusterFormat;
use quorate_core::store::backup::INDEX_MAX;
use quorate_core::store::{Command, Operation};
use quorate_core::{RequestError, Revision};
use quorate_runtime::Node;
use serde::Deserialize;
use time::OffsetDateTime;
use tracing::info;

use crate::backup::format::{self, Header};
use crate::http::reply::{self, Failure, Reply};
use crate::http::streaming::{CHUNK_BYTES, ChunkSource};
use crate::state::App;

/// `GET /admin/backup`: the state at one index, including every write acknowledged before.
pub(crate) async fn download(app: &App, head: &Parts) -> Result<Reply, Failure> {
    if head.method != Method::GET {
        return Ok(reply::not_allowed("GET"));
    }
    app.admit_root(head).await?;
    app.node.catch_up().await.map_err(unavailable)?;
    let snapshot = app.node.snapshot().await.map_err(unavailable)?;
    // Catching up may have enabled authentication or revoked the role.
    app.admit_root(head).await?;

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
    let reply = app.intake.streamer.respond(source).await;
    let mut reply = reply.ok_or_else(|| Failure::busy("too many large responses in progress"))?;
    info!(index, keys = header.keys, "sending a backup");
    let headers = reply.headers_mut();
    headers.insert(
        header::CONTENT_TYPE,
        HeaderValue::from_static("application/octet-stream"),
    );
    headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
    headers.insert("x-etcd-index", index.into());
    Ok(reply)
}

/// `PUT /admin/index`: raises the index to at least the given one, which clears the history.
pub(crate) async fn advance_index<B>(app: &App, head: &Parts, body: B) -> Result<Reply, Failure>
where
    B: http_body::Body<Data = Bytes> + Unpin,
{
    #[derive(Deserialize)]
    struct Wanted {
        index: u64,
    }
    // Leaves room for the restores of later backups.
    const LIMIT: u64 = INDEX_MAX / 2;

    if head.method != Method::PUT {
        return Ok(reply::not_allowed("PUT"));
    }
    let permit = app.admit_root(head).await?;
    let body = app
        .intake
        .read(body, head.headers.contains_key(header::EXPECT))
        .await;
    let body = body.map_err(|error| Failure::bad(error.to_string()))?;
    let Ok(Wanted {
        index: index @ ..=LIMIT,
    }) = serde_json::from_slice(&body)
    else {
        return Err(Failure::bad(format!(
            "expected {{\"index\": N}} with N at most {LIMIT}"
        )));
    };
    app.node.catch_up().await.map_err(unavailable)?;
    if app
        .node
        .snapshot()
        .await
        .map_err(unavailable)?
        .cluster_format()
        < ClusterFormat::V2
    {
        let reason = "raising the index needs cluster format 2; upgrade all members first";
        return Err(Failure::new(StatusCode::CONFLICT, reason));
    }
    let command = Command {
        client: None,
        admitted: Some(permit.at()),
        operation: Operation::advance_index(Revision(index)),
    };
    let response = app.node.propose(command).await.map_err(unavailable)?;
    let index = response.header.revision;
    Ok(reply::json(
        StatusCode::OK,
        format!("{{\"index\":{index}}}\n"),
    ))
}

fn unavailable(error: RequestError) -> Failure {
    Failure::busy(error.to_string())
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
