//! The Watch service: runs core's [`WatchSession`] and encodes its responses.
//!
//! A stream runs only while its connection can take more data. Its memory counts against the
//! *client memory budget*, which all clients share (see `crate::admission`):
//! - A *charge* is a number of bytes reserved in that budget, through the call's *account*.
//! - A watch's *credit* is the bytes of events that the member may queue for it before the client
//!   has read them.
//! - *Extra credit* is credit beyond the initial amount, which speeds up a busy watch. It is
//!   granted only while much of the budget is free (`is_plentiful`), counts toward the stream's
//!   charge, and is taken back by a timer if it stays unused.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Context, Poll};

use futures_util::{StreamExt as _, stream};
use quorate_core::RequestError;
use quorate_core::session::{
    self, CancelReason, Denial, Need, StreamLimits, WatchOptions, WatchSession, WatchSet,
};
use quorate_core::store::v3::{Batch, Notification, WatchUpdate};
use quorate_proto::watch_request::RequestUnion;
use quorate_proto::{self as pb, WatchResponse};
use quorate_runtime::WatchChannel;
use tonic::Status;

use super::watch_events;
use super::watch_ticks::{Tick, Ticks};
use crate::admission::{Charge, ChargeKind};
use crate::auth::caller::AuthError;
use crate::auth::driver::admit;
use crate::v3::call::{Call, Encoded, INLINE_BYTES_MAX, Messages, UNCHECKED_BYTES_MAX};
use crate::v3::wire::convert;
use crate::v3::{audit, error};

/// The most notifications that are combined without returning to the scheduler.
const NOTIFICATIONS_PER_TURN: usize = 4096;

pub(crate) fn watch(call: Arc<Call>, requests: Messages<pb::WatchRequest>) -> Messages<Encoded> {
    stream::try_unfold(
        Box::new(Session::new(call, requests)),
        |mut session| async move { Ok(Some((session.next().await?, session))) },
    )
    .boxed()
}

/// What a stream waits for.
enum Input {
    /// An update of a watch from the member. `None` if the member has stopped.
    Notification(Option<Notification>),
    Request(Result<pb::WatchRequest, Status>),
    Tick(Tick),
}

/// The state of one stream.
struct Session {
    call: Arc<Call>,
    requests: Messages<pb::WatchRequest>,
    channel: WatchChannel,
    /// Core's state machine, which decides what to respond and does no I/O.
    machine: WatchSession,
    /// The watches that this stream has added to the gauge of open watches.
    gauged_watches: usize,
    ticks: Ticks,
    /// Whether [`Self::poll_input`] last polled the requests, rather than the notifications.
    is_requests_turn: bool,
    /// Reserves the memory of the watches, their extra credit and their queued responses.
    charge: Charge,
    /// The encoded messages of one response that are yet to be sent. There are several if it is
    /// fragmented.
    outbox: VecDeque<Encoded>,
}

impl Session {
    fn new(call: Arc<Call>, requests: Messages<pb::WatchRequest>) -> Self {
        call.api.metrics.watch_streams.inc();
        Self {
            // A client's half-close does not end its watches.
            requests: requests.chain(stream::pending()).boxed(),
            channel: call.watch_channel(),
            machine: WatchSession::new(StreamLimits::default()),
            gauged_watches: 0,
            ticks: Ticks::new(
                call.node().auth_changes(),
                call.api.options.progress_interval,
            ),
            is_requests_turn: false,
            charge: call.account.charge(0),
            outbox: VecDeque::new(),
            call,
        }
    }

    /// Processes inputs until there is a message for the client. An error ends the stream.
    async fn next(&mut self) -> Result<Encoded, Status> {
        let mut was_large = false;
        loop {
            if let Some(message) = self.outbox.pop_front() {
                return Ok(message);
            }
            let response = self.machine.poll(&self.channel);
            self.count_watches(self.machine.watch_count());
            self.charge.resize(self.machine.held_bytes());
            // Filtering a large notification may take milliseconds and leave nothing to send, so
            // yield to other tasks. The charge must be updated before that. Otherwise the other
            // streams would not see this one's new credit in the budget, and all of them would take
            // extra credit from the same free memory.
            if was_large {
                was_large = false;
                tokio::task::yield_now().await;
            }
            if let Some(response) = response {
                self.queue_response(response).await?;
                continue;
            }
            match poll_fn(|context| self.poll_input(context)).await {
                Input::Notification(notification) => {
                    was_large = self.on_notifications(notification.ok_or_else(error::stopped)?);
                }
                Input::Request(request) => Box::pin(self.on_request(request?)).await,
                Input::Tick(Tick::AuthChange) => {
                    self.machine
                        .on_auth_change(&self.channel, &self.call.caller);
                }
                Input::Tick(Tick::Trim) => self.machine.trim_credit(&self.channel),
                Input::Tick(Tick::Progress) => self.machine.on_progress_timer(&self.channel),
            }
        }
    }

    /// Requests and notifications take turns, so that a flood of either cannot starve the other.
    fn poll_input(&mut self, context: &mut Context<'_>) -> Poll<Input> {
        let has_extra_credit = self.machine.has_extra_credit();
        if let Poll::Ready(tick) = self.ticks.poll(context, has_extra_credit) {
            return Poll::Ready(Input::Tick(tick));
        }
        for _ in 0..2 {
            self.is_requests_turn = !self.is_requests_turn;
            if !self.is_requests_turn {
                if let Poll::Ready(notification) = self.channel.poll_recv(context) {
                    return Poll::Ready(Input::Notification(notification));
                }
            } else if self.machine.accepts_requests()
                && let Poll::Ready(Some(request)) = self.requests.poll_next_unpin(context)
            {
                return Poll::Ready(Input::Request(request));
            }
        }
        Poll::Pending
    }

    /// Passes `first`, and the notifications that are ready after it, to core's session. Stops
    /// after a large one and returns `true`, so that the caller yields to other tasks.
    fn on_notifications(&mut self, first: Notification) -> bool {
        self.machine
            .allow_extra_credit(self.call.account.is_plentiful());
        let mut next = Some(first);
        for count in 1.. {
            let Some(notification) = next.take() else {
                break;
            };
            let is_large = matches!(&notification.update,
                WatchUpdate::Events(batch) if batch.credit() as usize > INLINE_BYTES_MAX);
            self.machine
                .on_notification(&self.channel, &self.call.caller, notification);
            if is_large {
                return true;
            }
            if count < NOTIFICATIONS_PER_TURN && self.machine.can_combine() {
                next = self.channel.try_recv();
            }
        }
        false
    }

    async fn on_request(&mut self, request: pb::WatchRequest) {
        match request.request_union {
            Some(RequestUnion::CreateRequest(request)) => self.create(&request).await,
            Some(RequestUnion::CancelRequest(request)) => self.machine.cancel(request.watch_id),
            Some(RequestUnion::ProgressRequest(_)) => {
                self.machine
                    .request_progress(&self.channel, &self.call.caller);
            }
            None => {}
        }
    }

    /// Authorizes a new watch, reserves its memory, and passes it to core's session. That session
    /// also sends the rejection if the watch is not authorized.
    async fn create(&mut self, request: &pb::WatchCreateRequest) {
        let (call, filter) = (&self.call, convert::watch(request));
        let authorized = async {
            call.renew_token()?;
            admit(call.node(), &call.caller, Need::Range(&filter.keys)).await
        };
        let authorized = authorized.await.map(drop).map_err(|error| {
            audit::record_stream_error(call, &error.into(), Some(&filter.keys.key));
            Denial::from(error)
        });
        let bytes = self.charge.bytes() + WatchSession::watch_bytes(&filter.keys);
        // The call has already waited for memory when the stream was admitted, and that amount is
        // enough for one small watch. Such a first watch skips the wait below: a wait can end in a
        // rejection, and clients do not retry a rejected watch. Any other watch waits for a
        // `Lasting` charge, the kind for memory that a client may hold as long as it wants.
        let is_small_first_watch = self.gauged_watches == 0 && bytes <= UNCHECKED_BYTES_MAX;
        if authorized.is_ok() {
            if !is_small_first_watch && self.charge.set(ChargeKind::Lasting, bytes).await.is_err() {
                return self.machine.reject_busy();
            }
            (self.call.account).trace(|trace| trace.on_watch(&filter.keys.key));
        }
        let mut options = WatchOptions::default();
        options.id = request.watch_id;
        options.prev_kv = request.prev_kv;
        options.fragment = request.fragment;
        options.progress_notify = request.progress_notify;
        self.machine
            .create(&mut self.channel, filter, options, authorized);
    }

    /// Converts a response of core's session to protobuf, and adds it to the outbox.
    async fn queue_response(&mut self, response: session::WatchResponse) -> Result<(), Status> {
        let message = match response {
            session::WatchResponse::Events { id, options, batch } => {
                return self.queue_events(id, options, batch).await;
            }
            session::WatchResponse::Created { id, revision } => WatchResponse {
                created: true,
                ..self.response(id, Some(revision))
            },
            session::WatchResponse::Rejected(reason) => WatchResponse {
                created: true,
                ..self.cancellation(WatchSet::ALL, reason)
            },
            session::WatchResponse::Progress { id, revision } => self.response(id, Some(revision)),
            session::WatchResponse::Canceled { id, reason } => self.cancellation(id, reason),
            session::WatchResponse::Stopped | _ => return Err(error::stopped()),
        };
        self.outbox.push_back(self.call.format.encode(&message)?);
        Ok(())
    }

    /// Encodes a batch of events into the outbox, which must be empty. How depends on its size:
    /// - Up to `UNCHECKED_BYTES_MAX`: at once, without a charge.
    /// - Up to `INLINE_BYTES_MAX`: on this thread, after waiting for memory in the budget.
    /// - Larger: after the same wait, on a worker thread, so that other connections are not
    ///   delayed.
    async fn queue_events(
        &mut self,
        id: i64,
        options: WatchOptions,
        batch: Batch,
    ) -> Result<(), Status> {
        // As in etcd, live events carry their own revision. A watch that is behind gets the
        // store's, so that its client can tell that more may follow.
        let response = self.response(id, batch.caught_up_at());
        // The credit that a batch uses up is its approximate size in bytes.
        let length = batch.credit() as usize;
        let encode_into = move |call: &Call, outbox: &mut VecDeque<Encoded>| {
            watch_events::encode(call, response, &batch, options, outbox)
        };
        if length <= UNCHECKED_BYTES_MAX {
            return encode_into(&self.call, &mut self.outbox);
        }
        let call = Arc::clone(&self.call);
        let mut charge = Box::pin(call.account.wait_for(call.format.encoding_bytes(length))).await;
        let encode_and_charge = move || {
            let mut messages = VecDeque::new();
            encode_into(&call, &mut messages)?;
            charge.resize(
                charge
                    .bytes()
                    .max(messages.iter().map(|it| it.bytes.capacity()).sum()),
            );
            // The last fragment carries the charge, so the memory is released once all are sent.
            if let Some(last) = messages.back_mut() {
                last.charge = Some(charge);
            }
            Ok(messages)
        };
        self.outbox = match length <= INLINE_BYTES_MAX {
            true => encode_and_charge()?,
            false => Box::pin(self.call.offload(encode_and_charge)).await?,
        };
        Ok(())
    }

    fn cancellation(&self, id: i64, reason: CancelReason) -> WatchResponse {
        let mut response = self.response(id, None);
        response.canceled = true;
        let text = &mut response.cancel_reason;
        match reason {
            CancelReason::Compacted(revision) => response.compact_revision = revision,
            CancelReason::HistoryLost => {
                response.compact_revision = self.call.node().v3_header().revision;
            }
            CancelReason::Denied(denial) => *text = cancel_reason(AuthError::from(denial)),
            CancelReason::Busy => *text = cancel_reason(error::from_request(RequestError::Busy)),
            CancelReason::EmptyRange => text.push_str("mvcc: watcher range is empty"),
            CancelReason::DuplicateId => {
                text.push_str("mvcc: duplicate watch ID provided on the WatchStream");
            }
            CancelReason::NegativeRevision => {
                text.push_str("etcdserver: mvcc: required revision has been compacted");
            }
            CancelReason::Requested | _ => {}
        }
        response
    }

    /// Reports that the stream now has `count` watches, to the gauge and the usage statistics.
    fn count_watches(&mut self, count: usize) {
        if count != self.gauged_watches {
            let added = count as i64 - self.gauged_watches as i64;
            self.call.api.metrics.watches.inc_by(added);
            self.call.account.trace(|trace| trace.watches = count);
            self.gauged_watches = count;
        }
    }

    /// An empty response at `revision`, or else at the current one.
    fn response(&self, watch_id: i64, revision: Option<i64>) -> WatchResponse {
        let mut header = self.call.node().v3_header();
        header.revision = revision.unwrap_or(header.revision);
        WatchResponse {
            header: self.call.header(header),
            watch_id,
            ..WatchResponse::default()
        }
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        self.call.api.metrics.watch_streams.dec();
        self.count_watches(0);
    }
}

/// Formats an error as Go does. clientv3 compares this text to decide whether to log in again.
fn cancel_reason(error: impl Into<Status>) -> String {
    let status = error.into();
    format!(
        "rpc error: code = {} desc = {}",
        error::code_name(status.code()),
        status.message()
    )
}
