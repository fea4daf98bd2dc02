//! Makes v3 clients use another member while this one has stepped aside, because of an
//! [`Impairment`]. Core decides when, by the client's [`Failover`](quorate_core::Failover).
//!
//! clientv3 sends each call to the next endpoint in turn. It retries reads and streams on code 14
//! (`Unavailable`). It retries a write only if the error text is one with which gRPC reports that
//! it never sent the call. Go clients therefore get such a text (`NOT_SENT`) for every call that
//! had no effect here. Clients that stay with one connection are moved by GOAWAY: when they
//! reconnect, [`HANDSHAKE_DELAY`] lets another member accept them first.

use std::time::Duration;

use quorate_core::RequestError;
use quorate_core::replica::Impairment;
use tonic::metadata::MetadataValue;
use tonic::{Code, Status};

use super::call::{Call, Format};
use super::error;
use super::methods::LOCAL;
use super::services::auth::is_failed_login;
use crate::admission::Limit;
use crate::http::client_library::is_grpc_go;
use crate::usage::Facts;

/// How long an impaired member delays new HTTP/2 connections. A gRPC client that picks the first
/// working address tries the next one after 250 ms. Refusing connections would also shut out
/// `etcdctl endpoint status`.
pub(crate) const HANDSHAKE_DELAY: Duration = Duration::from_millis(400);

/// The message that clientv3 takes as proof that a write is safe to retry.
const NOT_SENT: &str = "there is no connection available";

/// Turns the error of a call into a signal to fail over, if another member could do better.
/// `at_start` is the member's impairment when the call arrived.
pub(super) fn redirect(call: &Call, at_start: Option<Impairment>, status: Status) -> Status {
    let Some(impairment) = call.node.impairment().or(at_start) else {
        return status;
    };
    let is_error = |error| {
        let expected = error::from_request(error);
        (status.code(), status.message()) == (expected.code(), expected.message())
    };
    let is_refusal = is_error(RequestError::DiskFull)
        || is_error(RequestError::Busy)
        || is_error(RequestError::Stopping)
        || is_error(RequestError::NotLeader { leader: None });
    let may_be_stale_denial = at_start.is_some_and(|it| may_be_stale(it, &status));
    let has_timed_out = is_error(RequestError::Dropped) && !impairment.keeps_up();
    let may_succeed_elsewhere = is_refusal || may_be_stale_denial || has_timed_out;
    if !may_succeed_elsewhere || call.method().has(LOCAL) {
        return status;
    }
    // Send GOAWAY. The connection's other streams continue, but its client may pick another address
    // for new calls.
    call.record.connection().drain();
    // A write that timed out may still take effect, and one whose result could not be encoded has.
    // Neither must be reported as safe to retry.
    let has_written = |facts: &mut Facts| facts.is_write && facts.revision.is_some();
    if has_timed_out || call.record.facts(has_written) {
        return status;
    }
    call.record.refuse(Limit::SteppedAside);
    if impairment == Impairment::Isolated && call.requires_leader {
        // There may be no leader anywhere, and this client has requested an error in that case.
        return error::no_leader();
    }
    let reason = format!("quorate: this member has stepped aside because {impairment}");
    let advice = || Status::unavailable(format!("{reason}; use another member"));
    not_sent(call, &reason).unwrap_or_else(advice)
}

/// The error that makes clientv3 repeat a call that had no effect. `None` for other clients.
pub(super) fn not_sent(call: &Call, reason: &str) -> Option<Status> {
    if !is_grpc_go(&call.head.headers) || !matches!(call.format, Format::Grpc(_)) {
        return None;
    }
    let mut status = Status::unavailable(NOT_SENT);
    if let Ok(reason) = MetadataValue::try_from(reason) {
        status.metadata_mut().insert("quorate-reason", reason);
    }
    Some(status)
}

/// Whether an error may be due to the outdated users and roles of an impaired member.
fn may_be_stale(impairment: Impairment, status: &Status) -> bool {
    let is_denial = [Code::Unauthenticated, Code::PermissionDenied].contains(&status.code());
    // An isolated member may be the only one still running. A failed login there keeps its error,
    // or else an operator with a wrong password would only be told to use another member.
    let is_login = is_failed_login(status) && impairment != Impairment::Isolated;
    !impairment.keeps_up() && (is_denial || is_login)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_login_that_fails_on_a_lagging_member_is_sent_elsewhere() {
        let failed = error::invalid("authentication failed, invalid user ID or password");
        for (impairment, expected) in [
            (Impairment::Lagging, true),
            (Impairment::StalledByFullDisk, true),
            (Impairment::DiskFull, false),
            (Impairment::Isolated, false),
        ] {
            assert_eq!(may_be_stale(impairment, &failed), expected, "{impairment}");
            assert!(!may_be_stale(impairment, &error::invalid("key not found")));
        }
    }
}
