//! A gRPC stream with one watch.

use std::net::SocketAddr;
use std::time::Duration;

use futures_util::stream;
use http::uri::PathAndQuery;
use quorate_core::store::v3::Watch;
use quorate_sim::check::blackbox::v3::Event;
use tokio::sync::mpsc;
use tonic::Streaming;
use tonic_prost::ProstCodec;

use super::pb::watch_request::RequestUnion;
use super::{Client, convert, pb};
use crate::Result;
use crate::http::REQUEST_TIMEOUT;

pub(crate) struct WatchStream<'a> {
    client: &'a Client,
    requests: mpsc::Sender<RequestUnion>,
    responses: Streaming<pb::WatchResponse>,
}

pub(crate) enum Update {
    /// The events, and the revision of the last one.
    Events(Vec<Event>, i64),
    Progress(i64),
    Idle,
    Ended,
}

impl Client {
    /// Opens a stream with one watch. `None` if the member is unavailable.
    pub(crate) fn watch(&self, address: SocketAddr, filter: &Watch) -> Option<WatchStream<'_>> {
        let (requests, mut queue) = mpsc::channel(1);
        let create = RequestUnion::CreateRequest(convert::watch(filter));
        requests.try_send(create).expect("the queue is empty");
        let outgoing = stream::poll_fn(move |context| {
            let message = |request| pb::WatchRequest {
                request_union: Some(request),
            };
            queue.poll_recv(context).map(|it| it.map(message))
        });
        let path = PathAndQuery::from_static("/etcdserverpb.Watch/Watch");
        let mut grpc = self.grpc(address);
        let opening = grpc.streaming(tonic::Request::new(outgoing), path, ProstCodec::default());
        Some(WatchStream {
            client: self,
            requests,
            responses: self.within(REQUEST_TIMEOUT, opening)?.ok()?.into_inner(),
        })
    }
}

impl WatchStream<'_> {
    pub(crate) fn request_progress(&self) {
        let request = RequestUnion::ProgressRequest(pb::WatchProgressRequest {});
        // If the queue is full, an earlier request is still waiting.
        let _ = self.requests.try_send(request);
    }

    /// Waits up to `timeout` for a response. A watch that is canceled as compacted is an error,
    /// because no run writes enough to reach a history limit.
    pub(crate) fn next(&mut self, timeout: Duration) -> Result<Update> {
        let response = match self.client.within(timeout, self.responses.message()) {
            None => return Ok(Update::Idle),
            Some(Ok(None) | Err(_)) => return Ok(Update::Ended),
            Some(Ok(Some(response))) => response,
        };
        if response.compact_revision > 0 {
            return Err(format!("a watch was canceled as compacted: {response:?}").into());
        }
        let last = response.events.last().and_then(|event| event.kv.as_ref());
        Ok(match last.map(|kv| kv.mod_revision) {
            Some(revision) => {
                let events = response.events.into_iter().map(convert::event);
                Update::Events(events.collect(), revision)
            }
            None if response.canceled => Update::Ended,
            None if response.created => Update::Idle,
            None => Update::Progress(convert::revision(response.header)),
        })
    }
}
