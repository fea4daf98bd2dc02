//! Encodes a backup while it is sent, for `/admin/backup` and the v3 Snapshot call.

use std::iter;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use http::request::Parts;
use quorate_backup::etcd;
use quorate_backup::format::{self, Header};
use quorate_client::headers::CONFIRMS_SAVE;
use quorate_core::store::{Snapshot, Unreadable};
use quorate_runtime::Node;
use quorate_runtime::internal::Owner;
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::sleep;
use tracing::{info, warn};

use crate::admission::{ChargeKind, Record};
use crate::http::reply::Reply;
use crate::http::streaming::{CHUNK_BYTES, ChunkSource};
use crate::member::Member;

pub(crate) const NO_DATA: &str = "this member has no quorum and no data; use another member";

/// How long a backup waits for an election before it falls back on this member's own state.
const ELECTION_WAIT: Duration = Duration::from_secs(1);

const SORTED_KEY_BYTES: usize = 32;

pub(crate) async fn reaches_quorum(node: &Node) -> bool {
    // Give up if no leader is known at any time after the wait.
    let leaderless = async {
        sleep(ELECTION_WAIT).await;
        let _ = node.leader_changes().wait_for(Option::is_none).await;
    };
    tokio::select! {
        result = node.catch_up() => result.is_ok(),
        () = leaderless => false,
    }
}

/// A response whose body is the backup file. `None` if too many large responses are in progress.
/// `age` is set only if no quorum has confirmed the snapshot, and says how stale it may be.
pub(crate) async fn respond(
    member: &Member,
    head: &Parts,
    record: Option<&Record>,
    snapshot: Snapshot,
    age: Option<Duration>,
) -> Option<Reply> {
    send(member, head, record, snapshot, age, format::encode_snapshot).await
}

/// Like [`respond`], in etcd's format. `permit` is held until the sorted list of keys is freed.
pub(crate) async fn respond_as_etcd(
    member: &Member,
    head: &Parts,
    record: &Record,
    snapshot: Snapshot,
    age: Option<Duration>,
    permit: OwnedSemaphorePermit,
) -> Option<Reply> {
    let bytes = SORTED_KEY_BYTES * snapshot.key_count();
    record.hold(ChargeKind::Brief, bytes).await.ok()?;
    // The keys are sorted when the first chunk is requested, which happens on a blocking thread.
    let encode = |header, snapshot| {
        let chunks = iter::once(snapshot).flat_map(move |it| etcd::encode(header, &it));
        // The closure only ties `permit` to the lifetime of the iterator.
        chunks.inspect(move |_| {
            let _held = &permit;
        })
    };
    send(member, head, Some(record), snapshot, age, encode).await
}

async fn send<I: Iterator<Item = Result<Vec<u8>, Unreadable>> + Send + 'static>(
    member: &Member,
    head: &Parts,
    record: Option<&Record>,
    snapshot: Snapshot,
    age: Option<Duration>,
    encode: impl FnOnce(Header, Snapshot) -> I,
) -> Option<Reply> {
    let header = Header::of(&snapshot, member.node.cluster_id(), age.unwrap_or_default());
    // The download counts as a backup at its last chunk, unless the client will confirm the save.
    let is_counted = !head.headers.contains_key(CONFIRMS_SAVE);
    let mut taken_at = is_counted.then(Instant::now);
    let (node, monitoring) = (member.node.clone(), Arc::clone(&member.monitoring));
    let count_at_end = iter::from_fn(move || {
        let elapsed = taken_at.take()?.elapsed();
        let age = age.unwrap_or_default().saturating_add(elapsed);
        monitoring.health.record_snapshot(&node, age);
        None
    });
    let source = Source::new(encode(header, snapshot.clone()).chain(count_at_end));
    let reply = (member.intake.streamer)
        .respond(&member.node, (Owner::Root, record), source, Some(snapshot))
        .await?;
    let Header { index, keys, .. } = header;
    match age {
        None => info!(index, keys, "sending a backup"),
        Some(age) => warn!(
            index,
            keys,
            ?age,
            "no quorum; sending a backup of this member's state"
        ),
    }
    Some(reply)
}

pub(crate) struct Source<I> {
    chunks: I,
    /// The rest of a chunk that a large value made too long.
    unsent: Bytes,
}

impl<I> Source<I> {
    pub(crate) const fn new(chunks: I) -> Self {
        let unsent = Bytes::new();
        Self { chunks, unsent }
    }
}

impl<I: Iterator<Item = Result<Vec<u8>, Unreadable>> + Send + 'static> ChunkSource for Source<I> {
    fn next_chunk(&mut self) -> Result<Option<Bytes>, Unreadable> {
        if self.unsent.is_empty() {
            let Some(chunk) = self.chunks.next() else {
                return Ok(None);
            };
            self.unsent = chunk?.into();
        }
        Ok(Some(
            self.unsent.split_to(self.unsent.len().min(CHUNK_BYTES)),
        ))
    }
}
