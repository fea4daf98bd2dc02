//! The Watch service.
//!
//! A stream runs only while its connection can take more data. The watches of a stalled client
//! therefore run out of credit in the member, and later catch up from history.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use futures_util::{StreamExt as _, stream};
use prost::Message as _;
use quorate_core::store::v3::{Batch, KeyRange, WatchUpdate};
use quorate_core::{EndReason, RequestError};
use quorate_runtime::WatchStream;
use tokio::time::{Instant, Interval, MissedTickBehavior, interval_at};
use tonic::Status;

use super::call::{Call, Encoded, INLINE_BYTES_MAX, Messages};
use super::{audit, convert, error};
use crate::proto::watch_request::RequestUnion;
use crate::proto::{self as pb, WatchResponse};

/// The ID in a rejection, and in the response to a progress request.
const NO_WATCH: i64 = -1;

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
    updates: WatchStream,
    watches: BTreeMap<i64, OpenWatch>,
    next_id: i64,
    /// The number of watches whose `created` response is still to come.
    creating: usize,
    /// Waits for those responses, because clients match them to requests by order.
    deferred: Option<Deferred>,
    auth_changes: tokio::sync::watch::Receiver<()>,
    progress_timer: Interval,
    outbox: VecDeque<Encoded>,
}

struct OpenWatch {
    keys: KeyRange,
    prev_kv: bool,
    fragment: bool,
    progress_notify: bool,
    is_created: bool,
    /// Whether no event was sent since the progress timer last fired.
    is_idle: bool,
}

enum Deferred {
    Reject(String),
    Cancel(i64),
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
            updates: call.node().watch_stream(),
            watches: BTreeMap::new(),
            next_id: 0,
            creating: 0,
            deferred: None,
            auth_changes: call.node().auth_changes(),
            progress_timer,
            outbox: VecDeque::new(),
            call,
        }
    }

    async fn next(&mut self) -> Result<Encoded, Status> {
        loop {
            match self.deferred.take_if(|_| self.creating == 0) {
                Some(Deferred::Reject(reason)) => self.reject(reason)?,
                Some(Deferred::Cancel(id)) => self.end(id, String::new(), 0)?,
                None => {}
            }
            if let Some(message) = self.outbox.pop_front() {
                return Ok(message);
            }
            tokio::select! {
                update = self.updates.next() => {
                    let (id, update) = update.ok_or_else(error::stopped)?;
                    self.on_update(id, update).await?;
                }
                Some(request) = self.requests.next(), if self.deferred.is_none() => {
                    Box::pin(self.on_request(request?)).await?;
                }
                Ok(()) = self.auth_changes.changed() => self.end_unauthorized()?,
                _ = self.progress_timer.tick() => self.notify_idle(),
            }
        }
    }

    async fn on_request(&mut self, request: pb::WatchRequest) -> Result<(), Status> {
        match request.request_union {
            Some(RequestUnion::CreateRequest(request)) => {
                self.deferred = self.create(&request).await?.map(Deferred::Reject);
            }
            Some(RequestUnion::CancelRequest(request)) => {
                self.deferred = Some(Deferred::Cancel(request.watch_id));
            }
            Some(RequestUnion::ProgressRequest(_))
                if self.call.caller.check(self.call.node(), |_| true).is_ok() =>
            {
                self.updates.request_progress();
            }
            Some(RequestUnion::ProgressRequest(_)) | None => {}
        }
        Ok(())
    }

    /// Starts a watch, or returns the reason to reject it. An error ends the whole stream, which
    /// clients retry, unlike a rejection.
    async fn create(&mut self, request: &pb::WatchCreateRequest) -> Result<Option<String>, Status> {
        let watch = convert::watch(request);
        let keys = watch.keys.clone();
        let admission = async {
            self.call.renew_token()?;
            let (caller, node) = (&self.call.caller, self.call.node());
            caller
                .authorize(node, |user| user.can_read(&keys.key, &keys.end))
                .await
        };
        if let Err(error) = admission.await {
            audit::record_stream_error(&self.call, &error.into(), Some(&keys.key));
            return Ok(Some(cancel_reason(error)));
        }
        if keys.is_empty() {
            return Ok(Some("mvcc: watcher range is empty".to_owned()));
        }
        let id = match request.watch_id {
            0 => self.unused_id(),
            id if id == NO_WATCH || self.watches.contains_key(&id) => {
                return Ok(Some(
                    "mvcc: duplicate watch ID provided on the WatchStream".to_owned(),
                ));
            }
            id => id,
        };
        match self.updates.create(id, watch) {
            Ok(()) => {}
            Err(RequestError::Stopping) => return Err(error::stopped()),
            Err(error) => return Ok(Some(cancel_reason(error::from_request(error)))),
        }
        let open = OpenWatch {
            keys,
            prev_kv: request.prev_kv,
            fragment: request.fragment,
            progress_notify: request.progress_notify,
            is_created: false,
            is_idle: true,
        };
        self.watches.insert(id, open);
        self.creating += 1;
        self.call.api.metrics.watches.inc();
        Ok(None)
    }

    fn unused_id(&mut self) -> i64 {
        loop {
            let id = self.next_id;
            self.next_id += 1;
            if !self.watches.contains_key(&id) {
                return id;
            }
        }
    }

    async fn on_update(&mut self, id: i64, update: WatchUpdate) -> Result<(), Status> {
        // A revocation that precedes this update in the log has been signaled by now.
        if self.auth_changes.has_changed().unwrap_or(true) {
            self.auth_changes.mark_unchanged();
            self.end_unauthorized()?;
        }
        match update {
            WatchUpdate::Created { revision } => self.on_created(id, revision),
            WatchUpdate::Events(batch) => self.send_events(id, batch).await,
            WatchUpdate::Progress { revision }
                if id == NO_WATCH || self.watches.contains_key(&id) =>
            {
                self.send(&self.response(id, Some(revision)))
            }
            WatchUpdate::Progress { .. } => Ok(()),
            WatchUpdate::Compacted { compact_revision } => {
                self.end(id, String::new(), compact_revision)
            }
            WatchUpdate::Ended(EndReason::Stopping) => Err(error::stopped()),
            WatchUpdate::Ended(EndReason::Busy) => self.end(
                id,
                cancel_reason(error::from_request(RequestError::Busy)),
                0,
            ),
            // History is unreadable. As after a compaction, the client must list the keys again.
            WatchUpdate::Ended(_) => {
                self.end(id, String::new(), self.call.node().v3_header().revision)
            }
        }
    }

    fn on_created(&mut self, id: i64, revision: i64) -> Result<(), Status> {
        let Some(watch) = self.watches.get_mut(&id) else {
            return Ok(());
        };
        if let Some(reason) = watch.denial(&self.call) {
            return self.end(id, reason, 0);
        }
        watch.is_created = true;
        self.creating -= 1;
        self.send(&WatchResponse {
            created: true,
            ..self.response(id, Some(revision))
        })
    }

    async fn send_events(&mut self, id: i64, batch: Batch) -> Result<(), Status> {
        let mut response = self.response(id, Some(batch.revision()));
        let Some(watch) = self.watches.get_mut(&id).filter(|_| !batch.is_empty()) else {
            return Ok(());
        };
        watch.is_idle = false;
        let (prev_kv, fragment) = (watch.prev_kv, watch.fragment);
        let is_small = batch.credit() as usize <= INLINE_BYTES_MAX;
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
        if is_small {
            return encode(&self.call, &mut self.outbox);
        }
        let call = Arc::clone(&self.call);
        let messages = self.call.api.offload(move || {
            let mut messages = VecDeque::new();
            encode(&call, &mut messages)?;
            let bytes = messages.iter().map(|message| message.bytes.len()).sum();
            if let Some(last) = messages.back_mut() {
                last.charge = Some(call.charge(bytes));
            }
            Ok(messages)
        });
        self.outbox.extend(Box::pin(messages).await?);
        Ok(())
    }

    fn notify_idle(&mut self) {
        for (&id, watch) in &mut self.watches {
            if std::mem::replace(&mut watch.is_idle, true) && watch.progress_notify {
                self.updates.request_watch_progress(id);
            }
        }
    }

    /// Watches that are still being created are checked when their turn comes.
    fn end_unauthorized(&mut self) -> Result<(), Status> {
        let created = self.watches.iter().filter(|(_, watch)| watch.is_created);
        let denied: Vec<_> = created
            .filter_map(|(&id, watch)| Some((id, watch.denial(&self.call)?)))
            .collect();
        denied
            .into_iter()
            .try_for_each(|(id, reason)| self.end(id, reason, 0))
    }

    /// Removes a watch and notifies the client. As in etcd, an unknown ID gets no response.
    fn end(&mut self, id: i64, cancel_reason: String, compact_revision: i64) -> Result<(), Status> {
        let Some(watch) = self.watches.remove(&id) else {
            return Ok(());
        };
        self.updates.cancel(id);
        self.call.api.metrics.watches.dec();
        if !watch.is_created {
            self.creating -= 1;
            return self.reject(cancel_reason);
        }
        self.send(&WatchResponse {
            canceled: true,
            cancel_reason,
            compact_revision,
            ..self.response(id, None)
        })
    }

    fn reject(&mut self, cancel_reason: String) -> Result<(), Status> {
        self.send(&WatchResponse {
            created: true,
            canceled: true,
            cancel_reason,
            ..self.response(NO_WATCH, None)
        })
    }

    fn send(&mut self, response: &WatchResponse) -> Result<(), Status> {
        self.outbox.push_back(self.call.format.encode(response)?);
        Ok(())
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
        let metrics = &self.call.api.metrics;
        metrics.watch_streams.dec();
        metrics.watches.dec_by(self.watches.len() as i64);
    }
}

impl OpenWatch {
    /// The reason to cancel the watch, if its client may no longer read the keys.
    fn denial(&self, call: &Call) -> Option<String> {
        let KeyRange { key, end } = &self.keys;
        call.caller
            .check(call.node(), |user| user.can_read(key, end))
            .err()
            .map(cancel_reason)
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
