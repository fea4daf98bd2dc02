//! The Watch service: runs core's [`WatchSession`] and encodes its responses.
//!
//! A stream runs only while its connection can take more data.
//! A busy watch gets extra credit while much of the budget is free. That is charged to its stream,
//! and a timer takes it back if it stays unused.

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
use quorate_runtime::internal::WatchChannel;
use tonic::{Result, Status};

use super::watch_events::{self, Events, Next};
use super::watch_ticks::{Tick, Ticks};
use crate::admission::{Charge, ChargeKind, SMALL_ITEMS_MAX};
use crate::auth::caller::AuthError;
use crate::auth::driver::admit;
use crate::v3::call::{Call, Encoded, INLINE_BYTES_MAX, Messages, UNCHECKED_BYTES_MAX};
use crate::v3::wire::convert;
use crate::v3::{audit, error};

/// The most notifications that are combined without returning to the scheduler.
const NOTIFICATIONS_PER_TURN: usize = 4096;

/// A client that takes this much every few seconds is not charged for the rest of a large revision.
const PROGRESS_BYTES: usize = 256 << 10;

/// A batch beyond twice the largest window is one huge revision. Its stream gives up its extra
/// credit, because no timer can take that back during the long time that it is sent.
const HUGE_BYTES: usize = 2 << 20;

pub(crate) fn watch(call: Arc<Call>, requests: Messages<pb::WatchRequest>) -> Messages<Encoded> {
    let next = async |mut session: Box<Session>| Ok(Some((session.next().await?, session)));
    stream::try_unfold(Box::new(Session::new(call, requests)), next).boxed()
}

enum Input {
    /// An update of a watch from the member. `None` if the member has stopped.
    Notification(Option<Notification>),
    Request(Result<pb::WatchRequest>),
    Tick(Tick),
}

struct Session {
    call: Arc<Call>,
    requests: Messages<pb::WatchRequest>,
    channel: WatchChannel,
    machine: WatchSession,
    gauged_watches: usize,
    /// The last revision from which the client has asked to watch, or 0.
    start_revision: i64,
    ticks: Ticks,
    /// Whether [`Self::poll_input`] last polled the requests, rather than the notifications.
    is_requests_turn: bool,
    /// Reserves the memory of the watches, their extra credit and their queued responses.
    charge: Charge,
    /// The rest of a large batch, and the bytes sent since its progress was last reported.
    unsent: Option<Box<Events>>,
    sent_bytes: usize,
}

impl Session {
    fn new(call: Arc<Call>, requests: Messages<pb::WatchRequest>) -> Self {
        call.api.metrics.watch_streams.inc();
        let progress_interval = call.api.options.progress_interval;
        let mut channel = call.watch_channel();
        channel.leave_values_cold();
        Self {
            // A client's half-close does not end its watches.
            requests: requests.chain(stream::pending()).boxed(),
            channel,
            machine: WatchSession::new(StreamLimits::default()),
            gauged_watches: 0,
            start_revision: 0,
            ticks: Ticks::new(call.node.auth_changes(), progress_interval),
            is_requests_turn: false,
            charge: call.record.charge(0),
            unsent: None,
            sent_bytes: 0,
            call,
        }
    }

    /// Processes inputs until there is a message for the client. An error ends the stream.
    async fn next(&mut self) -> Result<Encoded> {
        let (message, unsent) = match self.unsent.take() {
            Some(events) => Box::pin(events.next(&self.call)).await?,
            None => self.next_response().await?,
        };
        self.sent_bytes += message.bytes.len();
        if self.sent_bytes >= PROGRESS_BYTES {
            self.sent_bytes = 0;
            self.channel.record_progress();
        }
        self.unsent = unsent;
        Ok(message)
    }

    async fn next_response(&mut self) -> Next {
        let mut was_large = false;
        loop {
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
                return match self.convert(response)? {
                    (message, Some((batch, options))) => {
                        watch_events::encode(&self.call, message, batch, options).await
                    }
                    (message, None) => Ok((self.call.format.encode(&message)?, None)),
                };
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
    /// after a large one, and returns whether that has so many events that the caller must yield.
    fn on_notifications(&mut self, first: Notification) -> bool {
        self.machine
            .allow_extra_credit(self.call.record.budget().is_plentiful());
        let (mut next, mut count) = (Some(first), 0);
        while let Some(notification) = next.take() {
            let (bytes, records) = if let WatchUpdate::Events(batch) = &notification.update {
                (batch.credit() as usize, batch.record_count())
            } else {
                (0, 0)
            };
            self.machine
                .on_notification(&self.channel, &self.call.caller, notification);
            if bytes > HUGE_BYTES {
                self.machine.trim_credit(&self.channel);
            }
            if bytes > INLINE_BYTES_MAX {
                return records > SMALL_ITEMS_MAX;
            }
            count += 1;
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
            admit(&call.node, &call.caller, Need::Range(&filter.keys)).await
        };
        let authorized = authorized.await.map(drop).map_err(|error| {
            audit::record_stream_error(call, &error.into(), Some(&filter.keys.key));
            Denial::from(error)
        });
        let bytes = self.charge.bytes() + WatchSession::watch_bytes(&filter.keys);
        // The memory with which the stream was admitted is enough for one small watch. Such a first
        // watch skips the wait below: it can end in a rejection, and clients do not retry that.
        let is_small_first_watch = self.gauged_watches == 0 && bytes <= UNCHECKED_BYTES_MAX;
        if authorized.is_ok() {
            if !is_small_first_watch && self.charge.set(ChargeKind::Lasting, bytes).await.is_err() {
                return self.machine.reject_busy();
            }
            (self.call.record).facts(|facts| facts.on_watch(&filter.keys.key));
        }
        if request.start_revision > 0 {
            self.start_revision = request.start_revision;
        }
        let options = WatchOptions {
            id: request.watch_id,
            prev_kv: request.prev_kv,
            fragment: request.fragment,
            progress_notify: request.progress_notify,
        };
        self.machine
            .create(&mut self.channel, filter, options, authorized);
    }

    /// Converts a response of core's session to protobuf. Events are returned beside it.
    fn convert(
        &self,
        response: session::WatchResponse,
    ) -> Result<(WatchResponse, Option<(Batch, WatchOptions)>)> {
        let message = match response {
            // As in etcd, live events carry their own revision. A watch that is behind gets the
            // store's, so that its client can tell that more may follow.
            session::WatchResponse::Events { id, options, batch } => {
                let message = self.response(id, batch.caught_up_at());
                return Ok((message, Some((batch, options))));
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
            session::WatchResponse::Stopped => return Err(error::stopped()),
        };
        Ok((message, None))
    }

    fn cancellation(&self, id: i64, reason: CancelReason) -> WatchResponse {
        let mut response = self.response(id, None);
        response.canceled = true;
        let text = &mut response.cancel_reason;
        match reason {
            CancelReason::Compacted(revision) => {
                response.compact_revision = revision;
                if (1..revision).contains(&self.start_revision) {
                    let stuck = &self.call.api.member.monitoring.health.stuck_watches;
                    let start = format!("revision {}", self.start_revision);
                    stuck.record_watch(&self.call.record, &start);
                }
            }
            CancelReason::HistoryLost => {
                response.compact_revision = self.call.node.v3_header().revision;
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
            CancelReason::Requested => {}
        }
        response
    }

    fn count_watches(&mut self, count: usize) {
        if count != self.gauged_watches {
            let added = count as i64 - self.gauged_watches as i64;
            self.call.api.metrics.watches.inc_by(added);
            self.call.record.facts(|facts| facts.watches = count);
            self.gauged_watches = count;
        }
    }

    /// An empty response at `revision`, or else at the current one.
    fn response(&self, watch_id: i64, revision: Option<i64>) -> WatchResponse {
        let mut header = self.call.node.v3_header();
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
    let code = error::code_name(status.code());
    format!("rpc error: code = {code} desc = {}", status.message())
}
