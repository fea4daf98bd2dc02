//! The Watch service: runs core's [`WatchSession`] and encodes its responses.
//!
//! A stream runs only while its connection can take more data.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use futures_util::{StreamExt as _, stream};
use prost::Message as _;
use quorate_core::RequestError;
use quorate_core::session::{
    self, CancelReason, Denial, Need, StreamLimits, WatchOptions, WatchSession, WatchSet,
};
use quorate_core::store::v3::{Batch, WatchUpdate};
use quorate_runtime::WatchChannel;
use tokio::time::{Instant, Interval, MissedTickBehavior, interval_at, sleep_until};
use tonic::Status;

use super::call::{Call, Encoded, INLINE_BYTES_MAX, Messages};
use super::{audit, convert, error};
use crate::auth::caller::AuthError;
use crate::auth::driver::admit;
use crate::http::budget::Charge;
use crate::proto::watch_request::RequestUnion;
use crate::proto::{self as pb, WatchResponse};

/// A watch that has gained credit keeps as much as it reads in this time.
const TRIM_INTERVAL: Duration = Duration::from_secs(1);

/// Larger events wait for memory before they are encoded.
const UNCHECKED_BYTES_MAX: usize = 8 << 10;

pub(super) fn watch(call: Arc<Call>, requests: Messages<pb::WatchRequest>) -> Messages<Encoded> {
    stream::try_unfold(
        Box::new(Session::new(call, requests)),
        |mut session| async move { Ok(Some((session.next().await?, session))) },
    )
    .boxed()
}

/// The state of one stream.
struct Session {
    call: Arc<Call>,
    requests: Messages<pb::WatchRequest>,
    channel: WatchChannel,
    machine: WatchSession,
    /// This stream's share of the gauge of open watches.
    counted: usize,
    auth_changes: tokio::sync::watch::Receiver<()>,
    progress_timer: Interval,
    trim_at: Instant,
    /// Covers the watches and their unread events.
    charge: Charge,
    /// The fragments of one response.
    outbox: VecDeque<Encoded>,
}

impl Session {
    fn new(call: Arc<Call>, requests: Messages<pb::WatchRequest>) -> Self {
        let period = call.api.options.progress_interval;
        let mut progress_timer = interval_at(Instant::now() + period, period);
        progress_timer.set_missed_tick_behavior(MissedTickBehavior::Delay);
        call.api.metrics.watch_streams.inc();
        Self {
            // A client's half-close does not end its watches.
            requests: requests.chain(stream::pending()).boxed(),
            channel: call.node().watch_channel(),
            machine: WatchSession::new(StreamLimits::default()),
            counted: 0,
            auth_changes: call.node().auth_changes(),
            progress_timer,
            trim_at: Instant::now() + TRIM_INTERVAL,
            charge: call.account.charge(0),
            outbox: VecDeque::new(),
            call,
        }
    }

    async fn next(&mut self) -> Result<Encoded, Status> {
        loop {
            if let Some(message) = self.outbox.pop_front() {
                return Ok(message);
            }
            let response = self.machine.poll(&self.channel);
            self.count_watches(self.machine.watch_count());
            self.charge.resize(self.machine.held_bytes());
            if let Some(response) = response {
                self.encode(response).await?;
                continue;
            }
            tokio::select! {
                notification = self.channel.recv() => {
                    let notification = notification.ok_or_else(error::stopped)?;
                    let is_large = matches!(&notification.update,
                        WatchUpdate::Events(batch) if batch.credit() as usize > INLINE_BYTES_MAX);
                    self.machine.allow_extra_credit(self.call.account.is_plentiful());
                    self.machine.on_notification(&self.channel, &self.call.caller, notification);
                    // Filtering it may have taken milliseconds, and left nothing to send.
                    if is_large {
                        tokio::task::yield_now().await;
                    }
                }
                Some(request) = self.requests.next(), if self.machine.accepts_requests() => {
                    Box::pin(self.on_request(request?)).await;
                }
                Ok(()) = self.auth_changes.changed() => {
                    self.machine.on_auth_change(&self.channel, &self.call.caller);
                }
                () = sleep_until(self.trim_at), if self.machine.has_extra_credit() => {
                    self.trim_at = Instant::now() + TRIM_INTERVAL;
                    self.machine.trim_credit(&self.channel);
                }
                _ = self.progress_timer.tick() => self.machine.on_progress_timer(&self.channel),
            }
        }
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
        let bytes = WatchSession::watch_bytes(&filter.keys);
        if authorized.is_ok() && self.charge.try_add(bytes).is_err() {
            return self.machine.reject_busy();
        }
        let mut options = WatchOptions::default();
        options.id = request.watch_id;
        options.prev_kv = request.prev_kv;
        options.fragment = request.fragment;
        options.progress_notify = request.progress_notify;
        self.machine
            .create(&mut self.channel, filter, options, authorized);
    }

    async fn encode(&mut self, response: session::WatchResponse) -> Result<(), Status> {
        let message = match response {
            session::WatchResponse::Events { id, options, batch } => {
                return self.send_events(id, options, batch).await;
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

    async fn send_events(
        &mut self,
        id: i64,
        options: WatchOptions,
        batch: Batch,
    ) -> Result<(), Status> {
        let mut response = self.response(id, Some(batch.revision()));
        let (prev_kv, fragment) = (options.prev_kv, options.fragment);
        let length = batch.credit() as usize;
        let mut encode = move |call: &Call, outbox: &mut VecDeque<Encoded>| {
            response
                .events
                .extend(batch.events().map(|event| convert::event(event, prev_kv)));
            call.api.metrics.events.inc_by(response.events.len() as u64);
            if fragment {
                encode_fragments(call, &mut response, outbox)?;
            }
            call.format
                .encode(&response)
                .map(|last| outbox.push_back(last))
        };
        if length <= UNCHECKED_BYTES_MAX {
            return encode(&self.call, &mut self.outbox);
        }
        let call = Arc::clone(&self.call);
        let mut charge = Box::pin(call.account.wait_for(call.format.encoding_bytes(length))).await;
        let encode = move || {
            let mut messages = VecDeque::new();
            encode(&call, &mut messages)?;
            charge.resize(messages.iter().map(|it| it.bytes.capacity()).sum());
            if let Some(last) = messages.back_mut() {
                last.charge = Some(charge);
            }
            Ok(messages)
        };
        self.outbox = match length <= INLINE_BYTES_MAX {
            true => encode()?,
            false => Box::pin(self.call.api.offload(encode)).await?,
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
            CancelReason::Requested | _ => {}
        }
        response
    }

    fn count_watches(&mut self, count: usize) {
        if count != self.counted {
            let added = count as i64 - self.counted as i64;
            self.call.api.metrics.watches.inc_by(added);
            self.counted = count;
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

/// Moves events into fragments of `--max-request-bytes`, and leaves the last part in `response`.
fn encode_fragments(
    call: &Call,
    response: &mut WatchResponse,
    outbox: &mut VecDeque<Encoded>,
) -> Result<(), Status> {
    let events = std::mem::take(&mut response.events);
    response.fragment = true;
    let empty_bytes = response.encoded_len();
    let mut bytes = empty_bytes;
    for event in events {
        let length = event.encoded_len();
        let field_bytes = 1 + prost::length_delimiter_len(length) + length;
        if bytes + field_bytes > call.app().value_bytes_max && !response.events.is_empty() {
            outbox.push_back(call.format.encode(response)?);
            response.events.clear();
            bytes = empty_bytes;
        }
        bytes += field_bytes;
        response.events.push(event);
    }
    response.fragment = false;
    Ok(())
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
