//! Routes a gRPC or gateway request to its handler, and applies the checks common to all methods.
//!
//! A call passes through [`respond_grpc`] or [`respond_json`] (routing), `serve` (memory,
//! credentials and deadline), and `invoke` (request body and handler).

use std::pin::pin;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use futures_util::StreamExt as _;
use http::request::Parts;
use http::{HeaderMap, StatusCode};
use quorate_core::replica::Impairment;
use quorate_core::{Failover, RequestError};
use quorate_util::task::spawn;
use tokio::time::{Instant, timeout_at};
use tonic::{Result, Status};

use super::api::Api;
use super::call::{Call, Format, INLINE_BYTES_MAX};
use super::methods::{
    EARLY, GUEST, Handler, KV, METHOD_DESCRIPTORS, METHODS, Method, PROBE, TXN, UnaryHandler,
};
use super::metrics::Metrics;
use super::report::Reporter;
use super::request_summary::count_operations;
use super::wire::{grpc, json, requests, response};
use super::{error, tasks};
use crate::admission::{ChargeKind, Record, offload_future};
use crate::auth::caller::Caller;
use crate::auth::owner;
use crate::config::Settings;
use crate::http::body_reader::pass_over;
use crate::http::client_library::v3_failover;
use crate::http::grpc_metadata::Metadata;
use crate::http::reply::{self, Reply, with_header};
use crate::http::{Connection, Incoming, websocket};
use crate::member::Member;
use crate::telemetry::security::SecurityLog;
use crate::version::is_v3_active;

/// The memory of a comparison or operation in all its decoded forms.
const OPERATION_BYTES: usize = 512;

/// A transaction with more comparisons and operations is a large request, however short it is.
const INLINE_OPERATIONS_MAX: usize = 1024;

pub(crate) fn start(
    member: Arc<Member>,
    settings: &Settings,
    security_log: Arc<SecurityLog>,
) -> Arc<Api> {
    let methods = METHODS.iter().map(Method::labels);
    let register = |registry: &mut _| Metrics::new(registry, methods);
    let metrics = member.node.metrics().register(register);
    let api = Arc::new(Api::new(member, settings, metrics, security_log));
    spawn(tasks::run(Arc::clone(&api), settings.enable_v2));
    api
}

pub(crate) fn refuse_unavailable(head: &Parts) -> Reply {
    if grpc::is_grpc(head) {
        grpc::refusal(error::no_leader())
    } else {
        reply::signed(json::refusal(&error::no_leader()))
    }
}

/// Responds to a gRPC call. That skips the gatekeeper's checks, such as `--host-whitelist`. Those
/// protect against web pages without TLS, which cannot send gRPC.
pub(crate) async fn respond_grpc(
    api: &Arc<Api>,
    head: Parts,
    body: Incoming,
    connection: &Connection,
) -> Reply {
    connection.keep_open();
    let path = head.uri.path();
    match METHODS.iter().position(|method| method.path == path) {
        Some(method) => serve(api, head, body, connection, method, None).await,
        None => grpc::refusal(Status::unimplemented(format!("unknown method {path:.200}"))),
    }
}

pub(crate) async fn respond_json(
    api: &Arc<Api>,
    mut head: Parts,
    mut body: Incoming,
    connection: &Connection,
) -> Reply {
    let mut cors = HeaderMap::new();
    api.member.gatekeeper.allow(&head, &mut cors);
    let mut reply = match route_gateway(api, &head) {
        Ok(method) => {
            json::adopt_metadata(&mut head.headers);
            let format = Format::Json(&METHOD_DESCRIPTORS[method]);
            serve(api, head, body, connection, method, Some(format)).await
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
    if let Some(refusal) = api.member.gatekeeper.refuse(head) {
        return Err(refusal.into());
    }
    let path = json::gateway_path(head.uri.path()).unwrap_or_default();
    let method = METHODS
        .iter()
        .position(|it| it.gateway_paths.contains(&path));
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

/// Waits for the memory of a call, checks its credentials, and runs it under its deadline. `index`
/// is that of its method in `METHODS`. The format of a gRPC call follows from its metadata.
async fn serve(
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
    let timeout = grpc::timeout(metadata.timeout);
    let is_unary = matches!(method.handler, Handler::Unary(_));
    if let (&Ok(Some(timeout)), true) = (&timeout, is_unary) {
        record.set_timeout(timeout);
    }
    let address = record.client().map(|client| client.ip());
    let mut caller = Caller::with_token(&head, metadata.token_text(), address, node, passwords);
    let trust = |caller: &Caller| {
        record
            .connection()
            .trust(|| owner::of_caller(node, caller, None).filter(|_| !method.has(GUEST)))
    };
    trust(&caller);
    record.facts(|facts| (facts.method, facts.counts.calls) = (method.path, 1));
    let admitted = record.admit(method.charge_kind()).await;
    if admitted.is_ok() {
        // The check of a JWT may have been postponed. It runs only after admission, so that the
        // memory budget bounds the number of calls that wait for one. It may reveal the owner.
        caller.finish(&head, passwords).await;
        trust(&caller);
    }
    let checks_credentials =
        owner::identify(&record, node, passwords, (&head, &metadata), Some(&caller));
    api.metrics.on_start(index, metadata.api_version);
    let requires_leader = metadata.has_leader.is_some_and(|it| it == "true");
    let move_epoch = metadata
        .move_epoch
        .and_then(|it| it.to_str().ok()?.parse().ok());
    let failover = v3_failover(&head.headers, &metadata);
    // A stream that requires a leader has asked for an error rather than silence.
    let class = if requires_leader && !is_unary {
        Failover::Immediate
    } else {
        failover
    };
    let deadline = timeout.map(|timeout| timeout.map(|it| record.started() + it));
    // A lock's call must be able to leave its queue after the deadline.
    let write_deadline = match deadline {
        Ok(Some(deadline)) if method.is_change() => Some(deadline.into_std()),
        Ok(_) | Err(_) => None,
    };
    let mut reporter = Reporter::new(Arc::new(Call {
        api: Arc::clone(api),
        node: node.with_failover(class).with_deadline(write_deadline),
        expects_continue: metadata.expect.is_some(),
        caller,
        head,
        record,
        format,
        method: index,
        requires_leader,
        move_epoch,
        checks_credentials,
        stale_age_ms: OnceLock::new(),
    }));
    let reply = match (admitted.map_err(Status::from), deadline) {
        // `timeout_at` would poll the call once, which is enough to start a change.
        (Ok(()), Ok(Some(deadline))) if deadline <= Instant::now() => {
            response::failure(format, reporter.fail(error::deadline_exceeded()))
        }
        (Ok(()), Ok(deadline)) => {
            reporter.deadline = deadline;
            let call = deadline.map(|_| Arc::clone(&reporter.call));
            let invocation = pin!(invoke(reporter, body));
            match deadline.zip(call) {
                Some((deadline, call)) => (timeout_at(deadline, invocation).await)
                    .unwrap_or_else(|_| response::failure(format, call.timeout_error())),
                None => invocation.await,
            }
        }
        // Clients reopen a stream only after `Unavailable`. A `LastResort` client may never reopen
        // one, and keeps the original code.
        (Err(status), _)
            if matches!(method.handler, Handler::BidiStream(_))
                && failover != Failover::LastResort =>
        {
            response::failure(format, reporter.fail(Status::unavailable(status.message())))
        }
        (Err(status), _) | (_, Err(status)) => response::failure(format, reporter.fail(status)),
    };
    match format {
        Format::Grpc(grpc::Encoding::Gzip) => with_header(reply, "grpc-encoding", "gzip"),
        Format::Grpc(grpc::Encoding::Identity) | Format::Json(_) => reply,
    }
}

/// Reads the request, and runs its handler. Decoding, validating, authorizing, logging and freeing
/// a request all take time in proportion to its size, so a large one does that on other threads.
async fn invoke(mut reporter: Reporter, mut body: Incoming) -> Reply {
    let (call, method) = (Arc::clone(&reporter.call), reporter.call.method());
    let prepare = async {
        let mut request = Bytes::new();
        if !matches!(method.handler, Handler::BidiStream(_)) {
            request = requests::read_one(&call, &mut body).await?;
            call.api.metrics.on_received(call.method, request.len());
            reporter.request = Some(request.clone());
        }
        check_available(&call, method).await?;
        reporter.admit().await.map(|()| request)
    };
    let request = match prepare.await {
        Ok(request) => request,
        Err(status) => return response::failure(call.format, reporter.fail(status)),
    };
    let messages = match method.handler {
        Handler::Unary(handler) => {
            let operations =
                (request.len() <= INLINE_BYTES_MAX).then(|| operations(method, &request));
            if operations.is_some_and(|it| it <= INLINE_OPERATIONS_MAX) {
                return handle(reporter, handler, request, operations).await;
            }
            let handling = handle(reporter, handler, request, None);
            let reply = Box::pin(offload_future(&call.node, call.owner(), handling)).await;
            return reply.unwrap_or_else(|| response::failure(call.format, error::stopped()));
        }
        Handler::ServerStream(handler) => {
            // A client may open many before it reads any.
            call.record.set_lasting();
            handler(call, request).await
        }
        Handler::BidiStream(handler) => {
            let (api, index) = (Arc::clone(&call.api), call.method);
            let admit = move |request: Result<Bytes>| {
                let request = request?;
                api.metrics.on_received(index, request.len());
                // Authentication may have been turned off since the stream was opened.
                let refusal = api.member.auth_requirement.refusal(&api.member.node);
                refusal.map_or(Ok(request), |it| Err(Status::failed_precondition(it)))
            };
            let requests = requests::stream(Arc::clone(&call), body).map(admit);
            Ok(handler(call, requests.boxed()))
        }
    };
    Box::pin(response::streaming(reporter, messages)).await
}

/// Waits for the memory of a transaction's decoded operations, and then runs the handler. `count`
/// is their number, if they have been counted.
async fn handle(
    reporter: Reporter,
    handler: UnaryHandler,
    request: Bytes,
    count: Option<usize>,
) -> Reply {
    let call = &*reporter.call;
    let bytes = count.unwrap_or_else(|| operations(call.method(), &request)) * OPERATION_BYTES;
    // The fixed charge of a request covers a few.
    if bytes > 8 * OPERATION_BYTES
        && let Err(refused) = Box::pin(call.record.hold(ChargeKind::Brief, bytes)).await
    {
        return response::failure(call.format, reporter.fail(refused.into()));
    }
    let result = handler(call, request).await;
    response::unary(reporter, result)
}

/// The number of comparisons and operations in an encoded transaction. 0 for other methods.
fn operations(method: &Method, request: &[u8]) -> usize {
    if method.has(TXN) {
        count_operations(request)
    } else {
        0
    }
}

/// Fails if this member cannot serve the call, and waits for the v3 API if it is not active yet.
async fn check_available(call: &Call, method: &Method) -> Result<()> {
    let api = &call.api;
    if call.requires_leader && !api.has_leader() {
        return Err(error::no_leader());
    }
    let requirement = api.member.auth_requirement.for_call(method.path);
    (requirement.check(&call.node).await).map_err(Status::failed_precondition)?;
    if method.has(KV) && call.node.impairment() == Some(Impairment::Corrupt) {
        // Core would still serve a serializable read from the corrupt data.
        return Err(error::from_request(RequestError::Busy));
    }
    if is_v3_active(&call.node) || method.has(PROBE) || method.has(EARLY) && !api.has_leader() {
        return Ok(());
    }
    let activated = Box::pin(call.node.v3_ready()).await;
    activated.map_err(error::from_v3)
}
