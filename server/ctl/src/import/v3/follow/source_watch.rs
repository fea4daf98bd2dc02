//! A watch on the source that delivers the events of every revision, or else reports a gap.

use futures_util::{FutureExt as _, stream};
use prost::Message as _;
use quorate_client::v3::KeyRange;
use quorate_proto as pb;
use quorate_proto::watch_request::RequestUnion;
use tokio::sync::mpsc;
use tonic::{Status, Streaming};

use crate::error::Result;
use crate::import::v3::cluster::Cluster;

/// Responses that have already arrived are joined up to this size.
const BATCH_BYTES: usize = 4 << 20;

pub(super) enum Update {
    Events(Vec<pb::Event>, i64),
    /// Events are missing, usually because they were compacted.
    Gap,
    Ended,
}

pub(super) struct SourceWatch {
    requests: mpsc::Sender<pb::WatchRequest>,
    responses: Streaming<pb::WatchResponse>,
    /// Whether all keys are watched, so that every revision has an event.
    is_complete: bool,
    revision: i64,
    /// Ends the watch once the events before it have been returned.
    end: Option<Update>,
}

impl SourceWatch {
    pub(super) async fn open(source: &Cluster, prefix: &[u8], revision: i64) -> Result<Self> {
        let create = KeyRange::prefix(prefix).watch_request(revision + 1);
        let (requests, mut receiver) = mpsc::channel(1);
        send(&requests, RequestUnion::CreateRequest(create));
        let unsent = stream::poll_fn(move |context| receiver.poll_recv(context));
        let responses = source.stream("/etcdserverpb.Watch/Watch", unsent).await?;
        Ok(Self {
            requests,
            responses,
            is_complete: prefix.is_empty(),
            revision,
            end: None,
        })
    }

    pub(super) fn request_progress(&self) {
        if !self.is_complete {
            send(
                &self.requests,
                RequestUnion::ProgressRequest(Default::default()),
            );
        }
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
            false => Update::Events(events, self.revision),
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
        // A progress notification: no watched key has changed up to its revision.
        if response.events.is_empty() && !response.created && !self.is_complete {
            self.revision = (self.revision).max(response.header.unwrap_or_default().revision);
        }
        for event in response.events {
            let revision = event.kv.as_ref().map_or(0, |kv| kv.mod_revision);
            if self.is_complete && revision - self.revision > 1 {
                return Err(Update::Gap);
            }
            self.revision = self.revision.max(revision);
            events.push(event);
        }
        Ok(())
    }
}

/// Drops a request if the previous one is still unsent.
fn send(requests: &mpsc::Sender<pb::WatchRequest>, request: RequestUnion) {
    let request_union = Some(request);
    let _ = requests.try_send(pb::WatchRequest { request_union });
}
