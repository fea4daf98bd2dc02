//! Describes v3 calls for the security log.

use std::sync::Arc;

use bytes::Bytes;
use prost_reflect::{DynamicMessage, FieldDescriptor, ReflectMessage as _, Value as Field};
use serde_json::{Map, Value, json};
use tonic::{Code, Status};

use super::auth::is_failed_login;
use super::call::Call;
use super::methods::{METHOD_DESCRIPTORS, METHODS, decode};
use crate::auth::caller::AuthError;
use crate::proto as pb;
use crate::telemetry::security::{Details, Kind, Outcome};

/// The fields of requests that may be logged. Values and passwords are not among them.
const LOGGED_FIELDS: &[&str] = &[
    "ID",
    "TTL",
    "action",
    "alarm",
    "failure",
    "isLearner",
    "key",
    "leader",
    "lease",
    "memberID",
    "name",
    "no_password",
    "options",
    "peerURLs",
    "perm",
    "permType",
    "range_end",
    "request_delete_range",
    "request_put",
    "request_range",
    "request_txn",
    "revision",
    "role",
    "success",
    "targetID",
    "user",
];

/// Further elements of a list are only counted.
const ITEMS_MAX: usize = 1024;

/// A call in progress. Dropping it records the call, also if its client has left.
pub(super) struct PendingRecord {
    call: Arc<Call>,
    checks_credentials: bool,
    pub(super) request: Option<Bytes>,
    result: Option<Result<(), Status>>,
    is_transferred: bool,
}

impl PendingRecord {
    pub(super) fn begin(call: &Arc<Call>) -> Self {
        Self {
            call: Arc::clone(call),
            checks_credentials: call.node().auth().is_enabled(),
            request: None,
            result: None,
            is_transferred: false,
        }
    }

    /// Moves the duty to record the call to the result.
    pub(super) fn transfer(&mut self) -> Self {
        self.is_transferred = true;
        let mut record = Self::begin(&self.call);
        record.checks_credentials = self.checks_credentials;
        record.request = self.request.take();
        record
    }

    pub(super) fn finish(mut self, error: Option<&Status>) {
        self.result = Some(error.cloned().map_or(Ok(()), Err));
    }

    fn kind(&self, outcome: Outcome) -> Kind {
        let request = || self.request.clone().unwrap_or_default();
        // Decoding is avoided where the result would not be logged anyway.
        let is_logged = self.call.api.security_log.audits_writes() && outcome != Outcome::Denied;
        let [_, name, _] = METHODS[self.call.method].labels();
        match name {
            "Range" | "Watch" | "LeaseKeepAlive" | "LeaseTimeToLive" | "LeaseLeases"
            | "MemberList" | "Status" | "Hash" | "HashKV" | "AuthStatus" | "UserGet"
            | "UserList" | "RoleGet" | "RoleList" | "Leader" | "Observe" | "Check" => Kind::Read,
            "Txn" if is_logged && !decode(request()).is_ok_and(|txn| has_write(&txn)) => Kind::Read,
            "Put" | "DeleteRange" | "Txn" | "LeaseGrant" | "LeaseRevoke" | "Lock" | "Unlock"
            | "Campaign" | "Proclaim" | "Resign" | "Import" => Kind::Write,
            "Authenticate" => Kind::Login,
            "Alarm" if decode(request()).is_ok_and(|it: pb::AlarmRequest| it.action == 0) => {
                Kind::Read
            }
            // A method that is added later is logged unless it is listed above.
            _ => Kind::Admin,
        }
    }

    fn details(&self, kind: Kind, outcome: Outcome) -> Details<'_> {
        let request = self.request.clone().and_then(|request| {
            DynamicMessage::decode(METHOD_DESCRIPTORS[self.call.method].input(), request).ok()
        });
        let request = request.as_ref().map_or(Value::Null, summarize);
        let user = if kind == Kind::Login {
            request["name"].as_str().map(str::to_owned)
        } else {
            let is_checked = self.checks_credentials || outcome == Outcome::Denied;
            self.call.caller.claimed_user(is_checked)
        };
        let result = match (&self.result, self.call.kv_result.get()) {
            (Some(Err(status)), _) => json!({"error": status.message()}),
            (_, Some((revision, Some(succeeded)))) => {
                json!({"revision": revision, "succeeded": succeeded})
            }
            (_, Some((revision, None))) => json!({"revision": revision}),
            (_, None) => Value::Null,
        };
        Details {
            user,
            action: METHODS[self.call.method].path[1..].to_owned(),
            headers: &self.call.head.headers,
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
            Some(Ok(())) => Outcome::Ok,
            Some(Err(status)) => outcome_of(status),
            None => Outcome::Unknown,
        };
        let (kind, call) = (self.kind(outcome), &self.call);
        let log = &call.api.security_log;
        log.record(kind, outcome, call.connection.client(), || {
            self.details(kind, outcome)
        });
    }
}

/// Records the refusal of a request on an open stream. Other errors are ignored.
pub(super) fn record_stream_error(call: &Call, status: &Status, key: Option<&[u8]>) {
    if outcome_of(status) != Outcome::Denied {
        return;
    }
    let describe = || Details {
        user: call.caller.claimed_user(true),
        action: METHODS[call.method].path[1..].to_owned(),
        headers: &call.head.headers,
        request: json!(key.map(|key| json!({"key": key.escape_ascii().to_string()}))),
        result: json!({"error": status.message()}),
    };
    let log = &call.api.security_log;
    log.record(
        Kind::Read,
        Outcome::Denied,
        call.connection.client(),
        describe,
    );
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

fn has_write(txn: &pb::TxnRequest) -> bool {
    use pb::request_op::Request;

    let mut ops = txn.success.iter().chain(&txn.failure);
    ops.any(|op| match &op.request {
        Some(Request::RequestPut(_) | Request::RequestDeleteRange(_)) => true,
        Some(Request::RequestTxn(txn)) => has_write(txn),
        Some(Request::RequestRange(_)) | None => false,
    })
}

/// The fields of a message that may be logged.
fn summarize(message: &DynamicMessage) -> Value {
    let mut fields = Map::new();
    for field in message.descriptor().fields() {
        // The default of an enum has a meaning, such as the permission to read.
        let is_set = message.has_field(&field) || field.kind().as_enum().is_some();
        if is_set && LOGGED_FIELDS.contains(&field.name()) {
            let value = to_json(&field, &message.get_field(&field));
            fields.insert(field.name().to_owned(), value);
        }
    }
    fields.into()
}

fn to_json(field: &FieldDescriptor, value: &Field) -> Value {
    match value {
        Field::Message(message) => summarize(message),
        Field::List(items) => {
            let omitted = items.len().saturating_sub(ITEMS_MAX);
            let shown = items.iter().take(ITEMS_MAX).map(|it| to_json(field, it));
            shown
                .chain((omitted > 0).then(|| json!({"omitted": omitted})))
                .collect()
        }
        Field::Bytes(bytes) => bytes.escape_ascii().to_string().into(),
        Field::String(text) => text.as_str().into(),
        Field::EnumNumber(number) => {
            let name = field.kind().as_enum().and_then(|it| it.get_value(*number));
            name.map_or_else(|| (*number).into(), |name| name.name().into())
        }
        Field::Bool(flag) => (*flag).into(),
        // As in the gateway, 64-bit numbers are strings.
        Field::I64(number) => number.to_string().into(),
        Field::U64(number) => number.to_string().into(),
        Field::I32(_) | Field::U32(_) | Field::F32(_) | Field::F64(_) | Field::Map(_) => {
            Value::Null
        }
    }
}
