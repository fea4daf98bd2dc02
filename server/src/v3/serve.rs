//! Admits a call: waits for its memory, identifies its caller, and applies its deadline.
//!
//! Only [`serve`] awaits. Its steps are plain functions, because each nested future would cost
//! every request another poll and another copy.

use std::pin::pin;
use std::sync::{Arc, OnceLock};

use http::HeaderMap;
use http::request::Parts;
use quorate_core::Failover;
use quorate_runtime::Node;
use tokio::time::{Instant, timeout_at};
use tonic::{Result, Status};

use super::api::Api;
use super::call::{Call, Format};
use super::error;
use super::invoke::invoke;
use super::methods::{GUEST, Handler, METHODS, Method};
use super::report::Reporter;
use super::wire::{grpc, response};
use crate::admission::Record;
use crate::auth::caller::Caller;
use crate::auth::owner;
use crate::http::client_library::v3_failover;
use crate::http::grpc_metadata::Metadata;
use crate::http::reply::{Reply, with_header};
use crate::http::{Connection, Incoming};

/// Waits for the memory of a call, checks its credentials, and runs it under its deadline. `index`
/// is that of its method in `METHODS`. The format of a gRPC call follows from its metadata.
pub(super) async fn serve(
    api: &Arc<Api>,
    head: Parts,
    body: Incoming,
    connection: &Connection,
    index: usize,
    format: Option<Format>,
) -> Reply {
    let (node, passwords, method) = (&api.member.node, &api.member.passwords, &METHODS[index]);
    let record = body
        .record
        .clone()
        .unwrap_or_else(|| Record::new(connection.record(), 0, None));
    let metadata = Metadata::of(&head.headers);
    let negotiate = || grpc::Encoding::of(metadata.encoding).map(Format::Grpc);
    let format = match format.map_or_else(negotiate, Ok) {
        Ok(format) => format,
        Err(status) => return with_header(grpc::refusal(status), "grpc-accept-encoding", "gzip"),
    };
    let deadline = set_deadline(&record, method, &metadata);

    let token = metadata.token_text();
    let mut caller = Caller::on_connection(&head, token, connection, node, passwords);
    trust_connection(&record, node, method, &caller);
    record.facts(|facts| (facts.method, facts.counts.calls) = (method.path, 1));
    let admitted = record.admit(method.charge_kind()).await;
    if admitted.is_ok() {
        // The check of a JWT may have been postponed. It runs only after admission, so that the
        // memory budget bounds the number of calls that wait for one. It may reveal the owner.
        caller.finish(&head, passwords).await;
        trust_connection(&record, node, method, &caller);
    }
    let checks_credentials =
        owner::identify(&record, node, passwords, (&head, &metadata), Some(&caller));

    api.metrics.on_start(index, metadata.api_version);
    let options = CallOptions::read(&head.headers, &metadata);
    let mut reporter = Reporter::new(Arc::new(Call {
        api: Arc::clone(api),
        node: options.apply_to(node, method, &deadline),
        expects_continue: metadata.expect.is_some(),
        caller,
        head,
        record,
        format,
        method: index,
        requires_leader: options.requires_leader,
        move_epoch: options.move_epoch,
        checks_credentials,
        stale_age_ms: OnceLock::new(),
    }));

    let admitted = admitted.map_err(|refused| options.refusal(method, refused.into()));
    let reply = match admitted.and(deadline).and_then(check_not_expired) {
        Ok(deadline) => {
            reporter.deadline = deadline;
            let call = deadline.map(|_| Arc::clone(&reporter.call));
            let invocation = pin!(invoke(reporter, body));
            match deadline.zip(call) {
                Some((deadline, call)) => (timeout_at(deadline, invocation).await)
                    .unwrap_or_else(|_| response::failure(format, call.timeout_error())),
                None => invocation.await,
            }
        }
        Err(status) => response::failure(format, reporter.fail(status)),
    };
    match format {
        Format::Grpc(grpc::Encoding::Gzip) => with_header(reply, "grpc-encoding", "gzip"),
        Format::Grpc(grpc::Encoding::Identity) | Format::Json(_) => reply,
    }
}

/// Returns the deadline that the client has set, and gives the record of a unary call its timeout.
/// Fails if the header is malformed.
fn set_deadline(
    record: &Record,
    method: &Method,
    metadata: &Metadata<'_>,
) -> Result<Option<Instant>> {
    let Some(timeout) = grpc::timeout(metadata.timeout)? else {
        return Ok(None);
    };
    if matches!(method.handler, Handler::Unary(_)) {
        record.set_timeout(timeout);
    }
    Ok(Some(record.started() + timeout))
}

/// `timeout_at` would poll an expired call once, which is enough to start a change.
fn check_not_expired(deadline: Option<Instant>) -> Result<Option<Instant>> {
    match deadline {
        Some(deadline) if deadline <= Instant::now() => Err(error::deadline_exceeded()),
        _ => Ok(deadline),
    }
}

/// Ends the connection's guest status if the caller has logged in, unless the method is for guests.
fn trust_connection(record: &Record, node: &Node, method: &Method, caller: &Caller) {
    let find_owner = || owner::of_caller(node, caller, None).filter(|_| !method.has(GUEST));
    record.connection().trust(find_owner);
}

/// What the client's metadata says about how to run its call.
#[derive(Clone, Copy)]
struct CallOptions {
    requires_leader: bool,
    move_epoch: Option<u64>,
    failover: Failover,
}

impl CallOptions {
    fn read(headers: &HeaderMap, metadata: &Metadata<'_>) -> Self {
        Self {
            requires_leader: metadata.has_leader.is_some_and(|it| it == "true"),
            move_epoch: (metadata.move_epoch).and_then(|it| it.to_str().ok()?.parse().ok()),
            failover: v3_failover(headers, metadata),
        }
    }

    /// The member's handle for this call, with its failover class and the deadline of its write.
    fn apply_to(self, node: &Node, method: &Method, deadline: &Result<Option<Instant>>) -> Node {
        // A stream that requires a leader has asked for an error rather than silence.
        let class = if self.requires_leader && !matches!(method.handler, Handler::Unary(_)) {
            Failover::Immediate
        } else {
            self.failover
        };
        // A lock's call must be able to leave its queue after the deadline.
        let write_deadline = match deadline {
            Ok(Some(deadline)) if method.is_change() => Some(deadline.into_std()),
            Ok(_) | Err(_) => None,
        };
        node.with_failover(class).with_deadline(write_deadline)
    }

    /// The status for a call that was not admitted. Clients reopen a stream only after
    /// `Unavailable`. A `LastResort` client may never reopen one, and keeps the original code.
    fn refusal(self, method: &Method, status: Status) -> Status {
        let is_stream = matches!(method.handler, Handler::BidiStream(_));
        if is_stream && self.failover != Failover::LastResort {
            Status::unavailable(status.message())
        } else {
            status
        }
    }
}
