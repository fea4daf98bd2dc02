//! Describes v3 calls for the security log.

use quorate_proto as pb;
use quorate_util::text::shorten;
use serde_json::{Value, json};
use tonic::{Code, Status};

use super::call::Call;
use super::methods::{ALARM, METHOD_DESCRIPTORS, TXN, decode};
use super::report::Reporter;
use super::request_summary::{self, has_write};
use super::services::auth::is_failed_login;
use crate::auth::caller::AuthError;
use crate::telemetry::security::{Details, Event, Extent, Kind, Outcome};
use crate::usage;

/// A call's kind in the security log. A transaction is scanned for writes only if that `matters`.
pub(super) fn kind(reporter: &Reporter, matters: bool) -> Kind {
    let method = reporter.call.method();
    let request = || reporter.request.clone().unwrap_or_default();
    // Action 0 is `GET`.
    let is_read = method.has(TXN) && matters && !has_write(&request())
        || method.has(ALARM) && decode(request()).is_ok_and(|it: pb::AlarmRequest| it.action == 0);
    if is_read { Kind::Read } else { method.kind }
}

/// Logs a call. `revision` is that at which it has run, with the branch of a transaction.
pub(super) fn write(
    reporter: &Reporter,
    end: &usage::Outcome,
    revision: Option<(i64, Option<bool>)>,
) {
    use usage::Outcome::{Failed, Running, Succeeded, Waiting};

    let outcome = match end {
        // A write has then been applied, even if its response could not be encoded or sent.
        _ if revision.is_some() => Outcome::Ok,
        Succeeded => Outcome::Ok,
        // Before the handler starts, even a timeout has no effect.
        Failed {
            cause, has_started, ..
        } if *has_started || outcome_of(cause) == Outcome::Denied => outcome_of(cause),
        Failed { .. } | Waiting => Outcome::Failed,
        Running => Outcome::Unknown,
    };
    let (call, log) = (&reporter.call, &reporter.call.api.security_log);
    if let (Outcome::Denied, Failed { cause, .. }) = (outcome, end) {
        call.member()
            .monitoring
            .on_denied(&call.record, cause.message());
    }
    let kind = kind(reporter, log.audits_writes() && outcome != Outcome::Denied);
    let describe = |extent| {
        let input = METHOD_DESCRIPTORS[call.method].input();
        let request = reporter.request.as_ref().and_then(|request| match extent {
            Extent::Complete => request_summary::complete(input, request.clone()),
            Extent::Excerpt => request_summary::excerpt(input, request),
        });
        let user = if kind == Kind::Login {
            let fields = request.as_deref().map(serde_json::from_str::<Value>);
            fields.and_then(|it| Some(it.ok()?["name"].as_str()?.to_owned()))
        } else {
            (call.caller).claimed_user(call.checks_credentials || outcome == Outcome::Denied)
        };
        let result = match (end, revision) {
            (_, Some((revision, Some(succeeded)))) => {
                json!({"revision": revision, "succeeded": succeeded})
            }
            (_, Some((revision, None))) => json!({"revision": revision}),
            (Failed { cause, .. }, None) => json!({"error": shorten(cause.message())}),
            (_, None) => Value::Null,
        };
        details(call, user, request, result)
    };
    let event = Event {
        kind,
        outcome,
        client: call.record.client(),
        is_identified: reporter.is_identified,
    };
    log.record(event, describe);
}

fn details(
    call: &Call,
    user: Option<String>,
    request: Option<String>,
    result: Value,
) -> Details<'_> {
    Details {
        user,
        action: call.method().path[1..].to_owned(),
        headers: &call.head.headers,
        record: Some(&call.record),
        request,
        result,
    }
}

/// Records the refusal of a request on an open stream. Other errors are ignored.
pub(super) fn record_stream_error(call: &Call, status: &Status, key: Option<&[u8]>) {
    if outcome_of(status) != Outcome::Denied {
        return;
    }
    call.member()
        .monitoring
        .on_denied(&call.record, status.message());
    let user = call.caller.claimed_user(true);
    let describe = |_| {
        let result = json!({"error": shorten(status.message())});
        details(call, user, key.map(request_summary::of_key), result)
    };
    let event = Event {
        kind: Kind::Read,
        outcome: Outcome::Denied,
        client: call.record.client(),
        is_identified: false,
    };
    call.api.security_log.record(event, describe);
}

fn outcome_of(status: &Status) -> Outcome {
    let code = status.code();
    let is_anonymous = || status.message() == AuthError::Anonymous.to_string();
    if matches!(code, Code::PermissionDenied | Code::Unauthenticated)
        || code == Code::InvalidArgument && is_anonymous()
        || is_failed_login(status)
    {
        Outcome::Denied
    } else if [Code::Cancelled, Code::DeadlineExceeded, Code::Unavailable].contains(&code) {
        Outcome::Unknown
    } else {
        Outcome::Failed
    }
}
