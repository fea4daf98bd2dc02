//! Describes v3 calls for the security log.

use std::sync::Arc;

use bytes::Bytes;
use quorate_core::session::Need;
use quorate_proto as pb;
use serde_json::{Value, json};
use tonic::{Code, Status};

use super::call::Call;
use super::methods::{METHOD_DESCRIPTORS, METHODS, decode};
use super::request_summary::{self, has_write};
use super::services::auth::is_failed_login;
use crate::auth::caller::AuthError;
use crate::telemetry::security::{Details, Event, Extent, Kind, Outcome, shorten};

/// The log record of a call in progress. Dropping it writes the record, even if the client has
/// left.
pub(super) struct PendingRecord {
    call: Arc<Call>,
    /// Whether authentication was on when the call began.
    checks_credentials: bool,
    pub(super) request: Option<Bytes>,
    result: Option<Result<(), Status>>,
    /// Whether the handler was started. A call has no effect before that.
    is_admitted: bool,
    /// Whether the caller had valid credentials, or needed none. Set only if writes are audited.
    is_identified: bool,
    /// Whether [`Self::transfer`] has passed the duty to log to another record.
    is_transferred: bool,
}

impl PendingRecord {
    pub(super) fn begin(call: &Arc<Call>) -> Self {
        Self {
            call: Arc::clone(call),
            checks_credentials: call.node().auth().is_enabled(),
            request: None,
            result: None,
            is_admitted: false,
            is_identified: false,
            is_transferred: false,
        }
    }

    /// Returns a new record that logs the call instead of this one, so that another task can own
    /// it.
    pub(super) fn transfer(&mut self) -> Self {
        self.is_transferred = true;
        let mut record = Self::begin(&self.call);
        record.checks_credentials = self.checks_credentials;
        record.request = self.request.take();
        record
    }

    /// Must succeed before the handler starts. Fails if the audit log could not record the call.
    pub(super) async fn admit(&mut self) -> Result<(), Status> {
        let (call, log) = (&self.call, &self.call.api.security_log);
        let admitted = log.admit(|| self.kind(Outcome::Unknown)).await;
        admitted.map_err(|stalled| Status::unavailable(stalled.to_string()))?;
        self.is_admitted = true;
        self.is_identified =
            log.audits_writes() && call.caller.check(call.node().auth(), Need::User).is_ok();
        Ok(())
    }

    pub(super) fn finish(mut self, error: Option<&Status>) {
        self.result = Some(error.cloned().map_or(Ok(()), Err));
    }

    fn kind(&self, outcome: Outcome) -> Kind {
        let request = || self.request.clone().unwrap_or_default();
        // Telling a read-only transaction from a write needs a scan of the request. That is skipped
        // if the distinction would not change what is logged.
        let is_logged = self.call.api.security_log.audits_writes() && outcome != Outcome::Denied;
        match METHODS[self.call.method].name() {
            "Range" | "RangeStream" | "Watch" | "LeaseKeepAlive" | "LeaseTimeToLive"
            | "LeaseLeases" | "MemberList" | "Status" | "Hash" | "HashKV" | "AuthStatus"
            | "UserGet" | "UserList" | "RoleGet" | "RoleList" | "Leader" | "Observe" | "Check" => {
                Kind::Read
            }
            "Txn" if is_logged && !has_write(&request()) => Kind::Read,
            "Put" | "DeleteRange" | "Txn" | "LeaseGrant" | "LeaseRevoke" | "Lock" | "Unlock"
            | "Campaign" | "Proclaim" | "Resign" | "Import" => Kind::Write,
            "Authenticate" => Kind::Login,
            // Action 0 is `GET`.
            "Alarm" if decode(request()).is_ok_and(|it: pb::AlarmRequest| it.action == 0) => {
                Kind::Read
            }
            // A method that is added later is logged unless it is listed above.
            _ => Kind::Admin,
        }
    }

    fn details(&self, kind: Kind, outcome: Outcome, extent: Extent) -> Details<'_> {
        let input = METHOD_DESCRIPTORS[self.call.method].input();
        let request = self.request.as_ref().and_then(|request| match extent {
            Extent::Complete => request_summary::complete(input, request.clone()),
            Extent::Excerpt => request_summary::excerpt(input, request),
        });
        let user = if kind == Kind::Login {
            let fields = request.as_deref().map(serde_json::from_str::<Value>);
            fields.and_then(|it| Some(it.ok()?["name"].as_str()?.to_owned()))
        } else {
            let is_checked = self.checks_credentials || outcome == Outcome::Denied;
            self.call.caller.claimed_user(is_checked)
        };
        let result = match (&self.result, self.call.kv_result.get()) {
            (_, Some((revision, Some(succeeded)))) => {
                json!({"revision": revision, "succeeded": succeeded})
            }
            (_, Some((revision, None))) => json!({"revision": revision}),
            (Some(Err(status)), None) => json!({"error": shorten(status.message())}),
            (_, None) => Value::Null,
        };
        Details {
            user,
            action: METHODS[self.call.method].path[1..].to_owned(),
            headers: &self.call.head.headers,
            account: Some(&self.call.account),
            request,
            result,
        }
    }
}

impl Drop for PendingRecord {
    fn drop(&mut self) {
        if self.is_transferred {
            return;
        }
        let outcome = match &self.result {
            // `kv_result` is set once the member has run the request. A write has then been
            // applied, even if its response could not be encoded or sent.
            _ if self.call.kv_result.get().is_some() => Outcome::Ok,
            Some(Ok(())) => Outcome::Ok,
            Some(Err(status)) if outcome_of(status) == Outcome::Denied => Outcome::Denied,
            // The handler never started, so even a timeout had no effect.
            _ if !self.is_admitted => Outcome::Failed,
            Some(Err(status)) => outcome_of(status),
            None => Outcome::Unknown,
        };
        let (kind, call) = (self.kind(outcome), &self.call);
        let event = Event {
            kind,
            outcome,
            client: call.connection.client(),
            is_identified: self.is_identified,
        };
        let log = &call.api.security_log;
        log.record(event, |extent| self.details(kind, outcome, extent));
    }
}

/// Records the refusal of a request on an open stream. Other errors are ignored.
pub(super) fn record_stream_error(call: &Call, status: &Status, key: Option<&[u8]>) {
    if outcome_of(status) != Outcome::Denied {
        return;
    }
    let describe = |_| Details {
        user: call.caller.claimed_user(true),
        action: METHODS[call.method].path[1..].to_owned(),
        headers: &call.head.headers,
        account: Some(&call.account),
        request: key.map(request_summary::of_key),
        result: json!({"error": shorten(status.message())}),
    };
    let event = Event {
        kind: Kind::Read,
        outcome: Outcome::Denied,
        client: call.connection.client(),
        is_identified: false,
    };
    call.api.security_log.record(event, describe);
}

fn outcome_of(status: &Status) -> Outcome {
    let code = status.code();
    if matches!(code, Code::PermissionDenied | Code::Unauthenticated)
        || code == Code::InvalidArgument && status.message() == AuthError::Anonymous.to_string()
        || is_failed_login(status)
    {
        Outcome::Denied
    } else if matches!(
        code,
        Code::Cancelled | Code::DeadlineExceeded | Code::Unavailable
    ) {
        Outcome::Unknown
    } else {
        Outcome::Failed
    }
}
