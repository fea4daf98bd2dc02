//! A watch that continues at another member after a failure, through outages of any length.

use futures_util::stream;
use quorate_proto as pb;
use quorate_proto::watch_request::RequestUnion;
use quorate_util::Backoff;
use tokio::sync::mpsc;
use tonic::{Code, Streaming};

use super::{CallError, Client, ErrorKind, Session};

const QUIET_FAILURES: u32 = 4;

/// The changes to a range.
#[derive(Debug)]
pub struct Watch {
    client: Client,
    /// Its `start_revision` is the first revision that has not been delivered.
    request: pb::WatchCreateRequest,
    stream: Option<OpenStream>,
    backoff: Backoff,
    failures: u32,
}

#[derive(Debug)]
struct OpenStream {
    session: Session,
    requests: mpsc::Sender<pb::WatchRequest>,
    responses: Streaming<pb::WatchResponse>,
}

impl Watch {
    /// Starts with the first [`Self::next`].
    pub fn new(client: &Client, request: pb::WatchCreateRequest) -> Self {
        Self {
            client: client.clone(),
            request,
            stream: None,
            backoff: Backoff::default(),
            failures: 0,
        }
    }

    /// Asks the member to report its revision. Does nothing while the watch is reconnecting.
    pub fn request_progress(&self) {
        if let Some(stream) = &self.stream {
            let request_union = Some(RequestUnion::ProgressRequest(Default::default()));
            let _ = stream.requests.try_send(pb::WatchRequest { request_union });
        }
    }

    /// Returns the next response. Each reconnection yields another one with `created` set, and one
    /// with `canceled` set is the last. Cancel-safe.
    pub async fn next(&mut self) -> Result<pb::WatchResponse, CallError> {
        loop {
            // A watch that was canceled for a temporary reason, such as a lost leader or an expired
            // token, is opened again like one whose connection failed.
            let cause = match self.receive().await {
                Ok(response)
                    if ErrorKind::of(Code::Unknown, &response.cancel_reason).had_no_effect() =>
                {
                    response.cancel_reason
                }
                Ok(response) => return Ok(self.advance(response)),
                Err(error) if error.kind.is_temporary() => error.message,
                Err(error) => return Err(error),
            };
            if let Some(stream) = self.stream.take() {
                self.client.abandon(&stream.session);
            }
            self.failures = self.failures.saturating_add(1);
            if self.failures == QUIET_FAILURES {
                (self.client.settings.on_watch_outage)(&cause);
            }
            self.backoff.wait().await;
        }
    }

    async fn receive(&mut self) -> Result<pb::WatchResponse, CallError> {
        let stream = match &mut self.stream {
            Some(stream) => stream,
            None => {
                let (requests, mut receiver) = mpsc::channel(16);
                let request_union = Some(RequestUnion::CreateRequest(self.request.clone()));
                let _ = requests.try_send(pb::WatchRequest { request_union });
                let unsent = stream::poll_fn(move |context| receiver.poll_recv(context));
                let opened = self.client.open_stream("/etcdserverpb.Watch/Watch", unsent);
                let (session, responses) = opened.await?;
                self.stream.insert(OpenStream {
                    session,
                    requests,
                    responses,
                })
            }
        };
        let broken = |message: &str| CallError::new(ErrorKind::Unavailable, message);
        // An open stream reports a broken connection with various codes.
        let codes = [Code::Unknown, Code::Internal, Code::Cancelled];
        match stream.responses.message().await {
            Ok(response) => response.ok_or_else(|| broken("the member closed the watch")),
            Err(status) if codes.contains(&status.code()) => Err(broken(status.message())),
            Err(status) => Err(status.into()),
        }
    }

    fn advance(&mut self, mut response: pb::WatchResponse) -> pb::WatchResponse {
        (self.backoff, self.failures) = (Backoff::default(), 0);
        response.canceled |= response.compact_revision != 0;
        let start = &mut self.request.start_revision;
        let delivered = match response.events.last().and_then(|event| event.kv.as_ref()) {
            Some(kv) => kv.mod_revision,
            // The confirmation of a watch from a past revision carries the current revision, but
            // the events up to it are still to come. Resuming from there would skip them.
            None if response.created && *start != 0 => return response,
            None => response.header.unwrap_or_default().revision,
        };
        *start = delivered.saturating_add(1).max(*start);
        response
    }
}
