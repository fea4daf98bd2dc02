//! Routes a gRPC or gateway request to its handler, and applies the checks common to all methods.
//!
//! A call passes through [`respond`] (routing), `begin` (memory and credentials), `serve`
//! (deadline, metrics and audit record) and `invoke` (request body and handler).
//!
//! Each call has an *account* in the memory budget that all clients share (see `crate::admission`).
//! Its *owner* is the user or address that it counts against. A connection without a known owner is
//! a *guest*, which gets less memory and is evicted sooner.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use futures_util::{StreamExt as _, TryStreamExt as _};
use http::request::Parts;
use http::{HeaderMap, HeaderValue, StatusCode};
use quorate_core::replica::Impairment;
use quorate_core::{Failover, RequestError};
use tokio::time::{Instant, timeout_at};
use tonic::{Code, Status};

use super::api::Api;
use super::audit::PendingRecord;
use super::call::{Call, Encoded, Format, INLINE_BYTES_MAX, Messages, Unary};
use super::large_requests::count_operations;
use super::methods::{Handler, METHOD_DESCRIPTORS, METHODS, Method, UnaryHandler};
use super::metrics::{MethodMetrics, Metrics};
use super::wire::{grpc, json, requests, response};
use super::{error, failover, tasks};
use crate::admission::{Account, ChargeKind};
use crate::auth::caller::Caller;
use crate::auth::owner;
use crate::config::Options;
use crate::http::body_reader::pass_over;
use crate::http::client_library::v3_failover;
use crate::http::reply::{self, Reply};
use crate::http::{Connection, RequestBody, websocket};
use crate::state::App;
use crate::telemetry::security::SecurityLog;
use crate::telemetry::timing::Times;
use crate::v2::headers::AGE_MS;
use crate::version::is_v3_active;

/// The memory of a comparison or operation in all its decoded forms.
const OPERATION_BYTES: usize = 512;

/// A transaction with more comparisons and operations is a large request, however short it is.
const INLINE_OPERATIONS_MAX: usize = 1024;

/// Creates the v3 API of a member and starts its background work.
pub(crate) fn start(app: Arc<App>, options: &Options, security_log: Arc<SecurityLog>) -> Arc<Api> {
    let methods = METHODS.iter().map(Method::labels);
    let metrics = app
        .node
        .metrics()
        .register(|registry| Metrics::new(registry, methods));
    let api = Arc::new(Api::new(app, options, metrics, security_log));
    tokio::spawn(tasks::run(Arc::clone(&api), options.extended().enable_v2));
    api
}

/// The response to a v3 request while the member has not started.
pub(crate) fn refuse_unavailable(head: &Parts) -> Reply {
    if grpc::is_grpc(head) {
        grpc::refusal(error::no_leader())
    } else {
        reply::signed(json::refusal(&error::no_leader()))
    }
}

/// Responds to a gRPC call or to a request below the gateway's prefix.
pub(crate) async fn respond(
    api: &Arc<Api>,
    mut head: Parts,
    mut body: impl RequestBody,
    connection: &Connection,
) -> Reply {
    // gRPC skips the gatekeeper's checks, such as `--host-whitelist`. Those protect against web
    // pages without TLS, which cannot send gRPC.
    if grpc::is_grpc(&head) {
        connection.keep_open();
        let path = head.uri.path();
        let Some(method) = METHODS.iter().position(|method| method.path == path) else {
            return grpc::refusal(Status::unimplemented(format!("unknown method {path:.200}")));
        };
        let encoding = grpc::Encoding::of(&head.headers);
        // Name gzip as the response's encoding if the request used it, or as the supported one if
        // the request used an unknown encoding.
        let (mut reply, gzip_header) = match encoding {
            Ok(encoding) => (
                begin(api, head, body, connection, Format::Grpc(encoding), method).await,
                (encoding == grpc::Encoding::Gzip).then_some("grpc-encoding"),
            ),
            Err(status) => (grpc::refusal(status), Some("grpc-accept-encoding")),
        };
        if let Some(name) = gzip_header {
            let gzip = HeaderValue::from_static("gzip");
            reply.headers_mut().insert(name, gzip);
        }
        return reply;
    }
    let mut cors = HeaderMap::new();
    api.app.gatekeeper.allow(&head, &mut cors);
    let mut reply = match route_gateway(api, &head) {
        Ok(method) => {
            json::adopt_metadata(&mut head.headers);
            let format = Format::Json(&METHOD_DESCRIPTORS[method]);
            begin(api, head, body, connection, format, method).await
        }
        Err(reply) => {
            // Discard the body, so that the connection can be reused.
            pass_over(&mut body).await;
            *reply
        }
    };
    reply.headers_mut().extend(cors);
    reply::signed(reply)
}

/// Returns the index in `METHODS` of a gateway request's method, or the response to send instead.
fn route_gateway(api: &Api, head: &Parts) -> Result<usize, Box<Reply>> {
    if let Some(refusal) = api.app.gatekeeper.refuse(head) {
        return Err(refusal.into());
    }
    let path = json::gateway_path(head.uri.path()).unwrap_or_default();
    let method = METHODS
        .iter()
        .position(|method| method.gateway_paths.contains(&path));
    match (method.filter(|_| api.options.enable_gateway), &head.method) {
        (_, &http::Method::OPTIONS) => Err(reply::empty(StatusCode::OK).into()),
        (Some(method), &http::Method::POST) => Ok(method),
        (Some(method), _) if websocket::is_requested(&head.method, head.version, &head.headers) => {
            let messages = match METHODS[method].handler {
                Handler::BidiStream(_) => websocket::Messages::Many,
                Handler::Unary(_) | Handler::ServerStream(_) => websocket::Messages::One,
            };
            Err(websocket::accept(head, messages).into())
        }
        (Some(_), _) => Err(reply::not_allowed("POST").into()),
        (None, _) => Err(reply::not_found().into()),
    }
}

enum Output {
    Unary(Unary),
    Stream(Messages<Encoded>),
}

/// Waits for the memory of a call, checks its credentials, and serves it. `method` is an index in
/// `METHODS`.
async fn begin(
    api: &Arc<Api>,
    head: Parts,
    body: impl RequestBody,
    connection: &Connection,
    format: Format,
    method: usize,
) -> Reply {
    let node = &api.app.node;
    let address = connection.client().map(|client| client.ip());
    let mut caller = Caller::new(&head, address, node, &api.app.passwords);
    let account = Account::of(&head).unwrap_or(connection.account()).clone();
    let (can_end_guest_status, charge_kind) = METHODS[method].admission();
    // `account.trust` ends the connection's guest status if this returns an owner. It never does
    // for a login or a health check.
    let owner =
        |caller: &Caller| owner::of_caller(node, caller, None).filter(|_| can_end_guest_status);
    let timeout = grpc::timeout(&head.headers);
    if let (Ok(Some(timeout)), Handler::Unary(_)) = (&timeout, METHODS[method].handler) {
        account.set_timeout(*timeout);
    }
    account.trust(|| owner(&caller));
    let path = METHODS[method].path;
    // Attributes the call to its client in the usage statistics, even if it is refused.
    let identify = |it: &Caller| owner::identify(node, &api.app.passwords, &head, path, Some(it));
    if let Err(refused) = account.admit(charge_kind).await {
        identify(&caller);
        let mut status = Status::from(refused);
        let is_stream = matches!(METHODS[method].handler, Handler::BidiStream(_));
        if is_stream && v3_failover(&head.headers) != Failover::LastResort {
            // Clients reopen a stream only after `Unavailable`, so send that code. A `LastResort`
            // client may never reopen one, and keeps the original code.
            status = Status::unavailable(status.message());
        }
        api.metrics.begin(method, &head.headers).code = status.code();
        return response::failure(format, status);
    }
    // `Caller::new` may have postponed the check of a JWT. It runs only after admission, so that
    // the memory budget bounds the number of calls that wait for one. It may reveal the owner,
    // hence the second `trust`.
    caller.finish(&head, &api.app.passwords).await;
    account.trust(|| owner(&caller));
    identify(&caller);
    let call = Arc::new(Call {
        api: Arc::clone(api),
        node: node.with_failover(failover::of(&head, &METHODS[method])),
        caller,
        head,
        connection: connection.clone(),
        account,
        format,
        method,
        kv_result: OnceLock::new(),
        stale_age_ms: OnceLock::new(),
    });
    serve(call, body, timeout).await
}

/// Runs a call under its deadline, and records its outcome.
async fn serve(
    call: Arc<Call>,
    body: impl RequestBody,
    timeout: Result<Option<Duration>, Status>,
) -> Reply {
    let mut metrics = call.api.metrics.begin(call.method, &call.head.headers);
    let method = &METHODS[call.method];
    let mut record = PendingRecord::begin(&call);
    let mut deadline = None;
    // Why the member cannot keep up as the call arrives, if so. It may recover before the call
    // fails.
    let impairment = call.node().impairment();
    let output = {
        let invocation = std::pin::pin!(invoke(&call, method, body, &metrics.method, &mut record));
        match timeout {
            Ok(None) => invocation.await,
            Ok(Some(timeout)) => {
                let end = Instant::from_std(metrics.started + timeout);
                deadline = Some(end);
                timeout_at(end, invocation)
                    .await
                    .unwrap_or_else(|_| Err(error::deadline_exceeded()))
            }
            Err(status) => Err(status),
        }
    };
    record.finish(output.as_ref().err());
    let observe_latency = |status, length| {
        let times = Times {
            whole: metrics.started.elapsed(),
            parts: None,
        };
        (call.app().slow).observe(call.node(), &call.head, status, &times, length);
    };
    // Only etcd's core services are timed. Locks and elections are meant to wait, so their duration
    // says nothing about the member's speed.
    let is_timed = method.path.starts_with("/etcdserverpb.");
    match output {
        Ok(Output::Stream(messages)) => {
            if method.path.starts_with("/etcdserverpb.KV/") {
                observe_latency(StatusCode::OK, None);
            }
            let age = call
                .stale_age_ms
                .get()
                .map(|&age| (AGE_MS, HeaderValue::from(age)));
            let mut reply = Box::pin(response::streaming(call, messages, deadline, metrics)).await;
            reply.headers_mut().extend(age);
            reply
        }
        Ok(Output::Unary(message)) => {
            if is_timed {
                let length = match &message {
                    Unary::Encoded(message) => Some(message.bytes.len() as u64),
                    Unary::Large(_) => None,
                };
                observe_latency(StatusCode::OK, length);
            }
            metrics.code = Code::Ok;
            response::unary(&call, message, &metrics.method)
        }
        Err(status) => {
            let status = failover::redirect(&call, impairment, status);
            error::report_overload(&call.account, &status);
            if is_timed {
                observe_latency(json::http_status(&status), Some(0));
            }
            metrics.code = status.code();
            response::failure(call.format, status)
        }
    }
}

/// Reads the request, and runs its handler. A large unary request runs on separate threads.
async fn invoke(
    call: &Arc<Call>,
    method: &Method,
    mut body: impl RequestBody,
    metrics: &Arc<MethodMetrics>,
    record: &mut PendingRecord,
) -> Result<Output, Status> {
    match method.handler {
        Handler::Unary(handler) => {
            let request = requests::read_one(call, &mut body).await?;
            metrics.received(request.len());
            record.request = Some(request.clone());
            check_available(call, method).await?;
            let is_short = request.len() <= INLINE_BYTES_MAX;
            if is_short && operations(call, &request) <= INLINE_OPERATIONS_MAX {
                record.admit().await?;
                return handle(call, handler, request).await.map(Output::Unary);
            }
            let (owned, mut record) = (Arc::clone(call), record.transfer());
            let handling = call.api.large_requests.run(async move {
                let result = match record.admit().await {
                    Ok(()) => handle(&owned, handler, request).await,
                    Err(status) => Err(status),
                };
                record.finish(result.as_ref().err());
                result
            });
            Box::pin(handling).await.map(Output::Unary)
        }
        Handler::ServerStream(handler) => {
            let request = requests::read_one(call, &mut body).await?;
            metrics.received(request.len());
            record.request = Some(request.clone());
            check_available(call, method).await?;
            record.admit().await?;
            handler(Arc::clone(call), request).await.map(Output::Stream)
        }
        Handler::BidiStream(handler) => {
            check_available(call, method).await?;
            let metrics = Arc::clone(metrics);
            let stream = requests::RequestStream::new(call, body);
            let requests = stream
                .messages(Arc::clone(call))
                .inspect_ok(move |request| metrics.received(request.len()))
                .boxed();
            let responses = handler(Arc::clone(call), requests).await?;
            Ok(Output::Stream(stream.read_ahead_of(responses)))
        }
    }
}

/// Waits for the memory of a transaction's decoded operations, and then runs the handler.
async fn handle(call: &Call, handler: UnaryHandler, request: Bytes) -> Result<Unary, Status> {
    if let count @ 1.. = operations(call, &request) {
        let bytes = count * OPERATION_BYTES;
        call.account.hold(ChargeKind::Brief, bytes).await?;
    }
    handler(call, request).await
}

/// The number of comparisons and operations in an encoded transaction. 0 for other methods.
fn operations(call: &Call, request: &[u8]) -> usize {
    match METHODS[call.method].path {
        "/etcdserverpb.KV/Txn" => count_operations(request),
        _ => 0,
    }
}

/// Fails if this member cannot serve the call, and waits for the v3 API if it is not active yet.
async fn check_available(call: &Call, method: &Method) -> Result<(), Status> {
    let api = &call.api;
    if call.requires_leader() && !api.has_leader() {
        return Err(error::no_leader());
    }
    if call.node().impairment() == Some(Impairment::Corrupt)
        && method.path.starts_with("/etcdserverpb.KV/")
    {
        // This member's data is corrupt. Core would still serve a serializable read from it, so
        // refuse all KV calls here.
        return Err(error::from_request(RequestError::Busy));
    }
    if is_v3_active(call.node()) {
        return Ok(());
    }
    match method.labels() {
        ["grpc.health.v1.Health", ..] => Ok(()),
        // The v3 API is activated by a log entry. A member that restarts without a quorum may be
        // unable to apply that entry again, so these methods do not wait for it.
        [_, "Status" | "MemberList" | "Authenticate" | "Snapshot", _] if !api.has_leader() => {
            Ok(())
        }
        _ => Box::pin(call.node().v3_ready())
            .await
            .map_err(error::from_v3),
    }
}
