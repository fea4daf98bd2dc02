//! A watch of all keys that delivers the events of every revision, or else reports a gap.

use futures_util::{FutureExt as _, StreamExt as _, stream};
use prost::Message as _;
use quorate_client::v3::KeyRange;
use quorate_proto as pb;
use quorate_proto::watch_request::RequestUnion;
use tokio::sync::oneshot;
use tonic::{Status, Streaming};

use crate::error::Result;
use crate::follower::cluster::Cluster;

/// Responses that have already arrived are joined up to this size.
const BATCH_BYTES: usize = 4 << 20;

pub(super) enum Update {
    Events(Vec<pb::Event>),
    /// Events are missing, usually because they were compacted.
    Gap,
    Ended,
}

pub(super) struct SourceWatch {
    /// Dropping this ends the stream of requests, which would otherwise keep the call open.
    _keep_open: oneshot::Sender<()>,
    responses: Streaming<pb::WatchResponse>,
    revision: i64,
    /// The source's revision when it sent the last response.
    latest: i64,
    /// The events of a revision that may continue in the next fragment.
    unfinished: Vec<pb::Event>,
    /// Ends the watch once the events before it have been returned.
    end: Option<Update>,
}

impl SourceWatch {
    pub(super) async fn open(source: &Cluster, revision: i64) -> Result<Self> {
        Self::create(source, revision, false).await
    }

    /// For a watch that is behind, etcd otherwise puts a thousand revisions of any size into one
    /// message. But fragments cost it much time in a revision of many keys.
    pub(super) async fn open_in_fragments(source: &Cluster, revision: i64) -> Result<Self> {
        Self::create(source, revision, true).await
    }

    async fn create(source: &Cluster, revision: i64, fragment: bool) -> Result<Self> {
        let create = pb::WatchCreateRequest {
            fragment,
            ..KeyRange::prefix(b"").watch_request(revision + 1)
        };
        let request_union = Some(RequestUnion::CreateRequest(create));
        let (keep_open, closed) = oneshot::channel();
        let requests = stream::iter([pb::WatchRequest { request_union }]);
        let requests = requests.chain(stream::pending()).take_until(closed);
        let responses = source.stream("/etcdserverpb.Watch/Watch", requests).await?;
        Ok(Self {
            _keep_open: keep_open,
            responses,
            revision,
            latest: revision,
            unfinished: Vec::new(),
            end: None,
        })
    }

    /// The revisions that the source had not yet sent with its last response.
    pub(super) const fn lag(&self) -> i64 {
        self.latest - self.revision
    }

    /// Waits for the next batch of events, or for the end of the watch. Cancel-safe.
    pub(super) async fn next(&mut self) -> Update {
        let (mut events, start) = (Vec::new(), self.revision);
        let mut bytes = 0;
        while self.end.is_none() && bytes < BATCH_BYTES {
            // Wait until the revision advances. After that, take only responses that are ready.
            let response = if self.revision == start {
                self.responses.message().await
            } else if let Some(response) = self.responses.message().now_or_never() {
                response
            } else {
                break;
            };
            let before = events.len();
            self.end = self.handle_response(response, &mut events).err();
            bytes += events[before..]
                .iter()
                .map(|it| it.encoded_len())
                .sum::<usize>();
        }
        match self.revision == start {
            true => self.end.take().unwrap_or(Update::Ended),
            false => Update::Events(events),
        }
    }

    /// The error is the update that ends the watch.
    fn handle_response(
        &mut self,
        response: std::result::Result<Option<pb::WatchResponse>, Status>,
        events: &mut Vec<pb::Event>,
    ) -> std::result::Result<(), Update> {
        let response = response.ok().flatten().ok_or(Update::Ended)?;
        if response.compact_revision != 0 {
            return Err(Update::Gap);
        }
        if response.canceled {
            return Err(Update::Ended);
        }
        self.latest = response.header.unwrap_or_default().revision;
        self.unfinished.extend(response.events);
        let open = self.unfinished.last().filter(|_| response.fragment);
        let open = open.map_or(i64::MAX, revision_of);
        let finished = self.unfinished.partition_point(|it| revision_of(it) < open);
        for event in self.unfinished.drain(..finished) {
            let revision = revision_of(&event);
            // Every revision has an event.
            if revision - self.revision > 1 {
                return Err(Update::Gap);
            }
            self.revision = self.revision.max(revision);
            events.push(event);
        }
        if self.unfinished.is_empty() {
            self.unfinished.shrink_to_fit();
        }
        Ok(())
    }
}

pub(super) fn revision_of(event: &pb::Event) -> i64 {
    event.kv.as_ref().map_or(0, |kv| kv.mod_revision)
}
