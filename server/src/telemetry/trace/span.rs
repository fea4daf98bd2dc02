//! The attributes of a request's span. They never hold a key, a value, a user or an error's text,
//! because a collector has other readers than the store. Names follow OpenTelemetry's conventions.

use std::time::{Duration, Instant, UNIX_EPOCH};

use http::header::{CONTENT_TYPE, HOST};
use http::uri::Authority;
use http::{Request, StatusCode};
use opentelemetry::SpanId;
use opentelemetry::trace::SpanContext;
use opentelemetry_proto::tonic::common::v1::any_value::Value;
use opentelemetry_proto::tonic::common::v1::{AnyValue, KeyValue};
use opentelemetry_proto::tonic::trace::v1::span::SpanKind;
use opentelemetry_proto::tonic::trace::v1::{Span, Status, status};
use opentelemetry_sdk::trace::{IdGenerator as _, RandomIdGenerator};
use tonic::Code;

use super::HEADER_BYTES_MAX;
use crate::usage::{Facts, Traced};

/// The rest of a path may be a key or a user's name. Probes and the console have no spans.
const ROUTES: [&str; 7] = [
    "/v2/keys",
    "/v2/members",
    "/v2/auth",
    "/v2/stats",
    "/v2",
    "/v3",
    "/admin",
];
const METHODS: [&str; 6] = ["GET", "HEAD", "PUT", "POST", "DELETE", "OPTIONS"];

/// By the number of each gRPC code.
const CODES: [&str; 17] = [
    "OK",
    "CANCELLED",
    "UNKNOWN",
    "INVALID_ARGUMENT",
    "DEADLINE_EXCEEDED",
    "NOT_FOUND",
    "ALREADY_EXISTS",
    "PERMISSION_DENIED",
    "RESOURCE_EXHAUSTED",
    "FAILED_PRECONDITION",
    "ABORTED",
    "OUT_OF_RANGE",
    "UNIMPLEMENTED",
    "INTERNAL",
    "UNAVAILABLE",
    "DATA_LOSS",
    "UNAUTHENTICATED",
];

/// The codes that are the server's fault, and so mark a span as failed.
const SERVER_ERRORS: [Code; 6] = [
    Code::Unknown,
    Code::DeadlineExceeded,
    Code::Unimplemented,
    Code::Internal,
    Code::Unavailable,
    Code::DataLoss,
];

/// The longest DNS name, with a port.
const AUTHORITY_BYTES_MAX: usize = 260;
const PHASES_BYTES_MAX: usize = 256;

/// The most memory of an [`Ended`].
pub(super) const BYTES_MAX: usize =
    size_of::<Ended>() + HEADER_BYTES_MAX + AUTHORITY_BYTES_MAX + PHASES_BYTES_MAX;

/// The part that is known when the request arrives.
#[derive(Debug)]
pub(super) struct Begun {
    parent: Option<SpanId>,
    trace_state: Box<str>,
    http_method: &'static str,
    route: &'static str,
    authority: Option<Authority>,
    started: Instant,
}

/// A span as it is queued, which takes a fraction of the memory of OTLP's message.
#[derive(Debug)]
pub(super) struct Ended {
    begun: Begun,
    traced: Traced,
    /// Set for a v3 call, such as `etcdserverpb.KV/Put`.
    rpc_method: Option<&'static str>,
    took: Duration,
    end_unix: Duration,
    admission: Duration,
    request_bytes: u64,
    response_bytes: u64,
    revision: Option<i64>,
}

/// `None` for a request that is not traced.
pub(super) fn route<B>(request: &Request<B>) -> Option<&'static str> {
    let content_type = request.headers().get(CONTENT_TYPE);
    let is_grpc = content_type.is_some_and(|it| it.as_bytes().starts_with(b"application/grpc"));
    let route = ROUTES
        .into_iter()
        .find(|it| request.uri().path().starts_with(it));
    route.or(is_grpc.then_some("/"))
}

impl Begun {
    pub(super) fn new<B>(
        request: &Request<B>,
        route: &'static str,
        parent: Option<&SpanContext>,
        started: Instant,
    ) -> Self {
        let host = || request.headers().get(HOST)?.to_str().ok();
        let authority = request
            .uri()
            .authority()
            .map(Authority::as_str)
            .or_else(host);
        let http_method = METHODS.into_iter().find(|it| request.method() == it);
        Self {
            parent: parent.map(SpanContext::span_id),
            trace_state: parent
                .map(|it| it.trace_state().header().into())
                .unwrap_or_default(),
            http_method: http_method.unwrap_or("_OTHER"),
            route,
            // Parsing copies it. A clone would keep the connection's whole read buffer.
            authority: authority
                .filter(|it| it.len() <= AUTHORITY_BYTES_MAX)
                .and_then(|it| it.parse().ok()),
            started,
        }
    }

    pub(super) fn end(self, facts: &Facts) -> Option<Ended> {
        let (request_bytes, response_bytes) = facts.bytes();
        Some(Ended {
            traced: facts.traced.as_deref()?.clone(),
            rpc_method: facts.method.strip_prefix('/'),
            took: self.started.elapsed(),
            end_unix: UNIX_EPOCH.elapsed().unwrap_or_default(),
            admission: facts.admission,
            request_bytes,
            response_bytes,
            revision: facts.revision.map(|(revision, _)| revision),
            begun: self,
        })
    }
}

impl Ended {
    pub(super) fn into_message(self) -> Span {
        let (name, mut attributes, has_failed) = match self.rpc_method {
            Some(method) => self.describe_call(method),
            None => self.describe_http(),
        };
        attributes.extend(self.common_attributes());
        let nanos = |time: Duration| u64::try_from(time.as_nanos()).unwrap_or(u64::MAX);
        Span {
            trace_id: self.traced.trace_id.to_bytes().into(),
            span_id: RandomIdGenerator::default().new_span_id().to_bytes().into(),
            parent_span_id: self
                .begun
                .parent
                .map(|it| it.to_bytes().into())
                .unwrap_or_default(),
            trace_state: self.begun.trace_state.into(),
            name,
            kind: SpanKind::Server.into(),
            start_time_unix_nano: nanos(self.end_unix.saturating_sub(self.took)),
            end_time_unix_nano: nanos(self.end_unix),
            attributes,
            status: has_failed.then(|| Status {
                code: status::StatusCode::Error.into(),
                ..Status::default()
            }),
            ..Span::default()
        }
    }

    /// The span's name and attributes, and whether it has failed.
    fn describe_call(&self, method: &str) -> (String, Vec<KeyValue>, bool) {
        let code = self.traced.code.unwrap_or(Code::Cancelled);
        let attributes = vec![
            text("rpc.system.name", "grpc"),
            text("rpc.method", method),
            text("rpc.response.status_code", CODES[code as usize]),
        ];
        (method.to_owned(), attributes, SERVER_ERRORS.contains(&code))
    }

    /// The same for any other request.
    fn describe_http(&self) -> (String, Vec<KeyValue>, bool) {
        let (method, route) = (self.begun.http_method, self.begun.route);
        let status = self.traced.status.as_ref();
        let mut attributes = vec![
            text("http.request.method", method),
            text("http.route", route),
        ];
        attributes.extend(status.map(|it| number("http.response.status_code", it.as_u16())));
        (
            format!("{method} {route}"),
            attributes,
            status.is_some_and(StatusCode::is_server_error),
        )
    }

    fn common_attributes(&self) -> Vec<KeyValue> {
        let mut attributes = vec![
            number("quorate.request_bytes", self.request_bytes),
            number("quorate.response_bytes", self.response_bytes),
        ];
        attributes.extend(self.revision.map(|it| number("quorate.revision", it)));
        if let Some(authority) = &self.begun.authority {
            attributes.push(text(
                "server.address",
                authority.host().trim_matches(['[', ']']),
            ));
            attributes.extend(authority.port_u16().map(|it| number("server.port", it)));
        }
        let reader = self
            .took
            .saturating_sub(self.traced.unread_since.unwrap_or(self.took));
        let waits = [("admission", self.admission), ("reader", reader)];
        for (name, time) in waits.iter().chain(&self.traced.phases) {
            let millis = Value::DoubleValue(time.as_secs_f64() * 1e3);
            attributes.push(attribute(&format!("quorate.{name}_ms"), millis));
        }
        attributes
    }
}

pub(super) fn text(key: &str, value: &str) -> KeyValue {
    attribute(key, Value::StringValue(value.to_owned()))
}

fn number(key: &str, value: impl TryInto<i64>) -> KeyValue {
    attribute(key, Value::IntValue(value.try_into().unwrap_or(i64::MAX)))
}

fn attribute(key: &str, value: Value) -> KeyValue {
    KeyValue {
        key: key.to_owned(),
        value: Some(AnyValue { value: Some(value) }),
        ..KeyValue::default()
    }
}
