//! A watch that continues at another member after a failure, through outages of any length.

use futures_util::stream;
use quorate_client::Backoff;
use quorate_proto as pb;
use quorate_proto::watch_request::RequestUnion;
use tokio::sync::mpsc;
use tonic::{Code, Status, Streaming};

use super::retry::{is_temporary, is_temporary_refusal};
use super::{Client, Session};
use crate::output::{errln, printable};

/// After this many failures in a row, the user is told why nothing is printed.
const QUIET_FAILURES: u32 = 4;

pub(crate) struct Watch {
    client: Client,
    /// Its `start_revision` is the first revision that has not been delivered.
    request: pb::WatchCreateRequest,
    stream: Option<OpenStream>,
    backoff: Backoff,
    failures: u32,
}

struct OpenStream {
    session: Session,
    requests: mpsc::Sender<pb::WatchRequest>,
    responses: Streaming<pb::WatchResponse>,
}

impl Watch {
    pub(crate) fn new(client: &Client, request: pb::WatchCreateRequest) -> Self {
        Self {
            client: client.clone(),
            request,
            stream: None,
            backoff: Backoff::default(),
            failures: 0,
        }
    }

    /// Makes the member report its revision, unless the watch is between members.
    pub(crate) fn request_progress(&self) {
        if let Some(stream) = &self.stream {
            let request_union = Some(RequestUnion::ProgressRequest(Default::default()));
            let _ = stream.requests.try_send(pb::WatchRequest { request_union });
        }
    }

    /// Returns the next response. Each reconnection yields another one with `created` set, and one
    /// with `canceled` set is the last. Cancel-safe.
    pub(crate) async fn next(&mut self) -> Result<pb::WatchResponse, Status> {
        loop {
            let cause = match self.receive().await {
                Ok(response) if is_temporary_refusal(&response.cancel_reason) => {
                    response.cancel_reason
                }
                Ok(response) => return Ok(self.advance(response)),
                Err(status) if self.can_resume(&status) => status.message().to_owned(),
                Err(status) => return Err(status),
            };
            if let Some(stream) = self.stream.take() {
                self.client.abandon(&stream.session);
            }
            self.failures = self.failures.saturating_add(1);
            if self.failures == QUIET_FAILURES {
                errln!("Warning: waiting for the cluster: {}", printable(&cause));
            }
            self.backoff.wait().await;
        }
    }

    fn can_resume(&self, status: &Status) -> bool {
        // An open stream reports a broken connection with various codes.
        let is_broken = matches!(
            status.code(),
            Code::Unknown | Code::Internal | Code::Cancelled
        );
        is_temporary(status) || is_broken && self.stream.is_some()
    }

    async fn receive(&mut self) -> Result<pb::WatchResponse, Status> {
        let stream = match &mut self.stream {
            Some(stream) => stream,
            None => {
                let (requests, mut receiver) = mpsc::channel(16);
                let request_union = Some(RequestUnion::CreateRequest(self.request.clone()));
                let _ = requests.try_send(pb::WatchRequest { request_union });
                let unsent = stream::poll_fn(move |context| receiver.poll_recv(context));
                let opened = self.client.stream("/etcdserverpb.Watch/Watch", unsent);
                let (session, responses) = opened.await?;
                self.stream.insert(OpenStream {
                    session,
                    requests,
                    responses,
                })
            }
        };
        let response = stream.responses.message().await?;
        response.ok_or_else(|| Status::unavailable("the member closed the watch"))
    }

    /// Records where to resume after this response.
    fn advance(&mut self, mut response: pb::WatchResponse) -> pb::WatchResponse {
        (self.backoff, self.failures) = (Backoff::default(), 0);
        response.canceled |= response.compact_revision != 0;
        let start = &mut self.request.start_revision;
        let delivered = match response.events.last().and_then(|event| event.kv.as_ref()) {
            Some(kv) => kv.mod_revision,
            // The watch starts at a given revision, and its events have not arrived yet.
            None if response.created && *start != 0 => return response,
            None => response.header.unwrap_or_default().revision,
        };
        *start = delivered.saturating_add(1).max(*start);
        response
    }
}
