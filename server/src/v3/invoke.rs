//! Reads the request of an admitted call, checks that this member can serve it, and runs its
//! handler.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::StreamExt as _;
use quorate_core::RequestError;
use quorate_core::replica::Impairment;
use tonic::{Result, Status};

use super::call::{Call, INLINE_BYTES_MAX};
use super::error;
use super::methods::{EARLY, Handler, KV, Method, OPERATION, PROBE, TXN, UnaryHandler};
use super::report::Reporter;
use super::request_summary::{count_operations, has_few_fields};
use super::wire::{requests, response};
use crate::admission::{ChargeKind, SMALL_BYTES_MAX, SMALL_ITEMS_MAX, offload_future};
use crate::http::Incoming;
use crate::http::reply::Reply;
use crate::version::is_v3_active;

/// The memory of a comparison or operation in all its decoded forms.
const OPERATION_BYTES: usize = 512;

/// Reads the request, and runs its handler. Decoding, validating, authorizing, logging and freeing
/// a request all take time for each field, so one with many does that on other threads.
pub(super) async fn invoke(mut reporter: Reporter, mut body: Incoming) -> Reply {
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
                is_quick_to_read(method, &request).then(|| operations(method, &request));
            if operations.is_some_and(|it| it <= SMALL_ITEMS_MAX) {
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

/// Whether a request is short, or long only because of a few keys and values.
fn is_quick_to_read(method: &Method, request: &[u8]) -> bool {
    request.len() <= INLINE_BYTES_MAX
        || request.len() <= SMALL_BYTES_MAX
            && method.has(OPERATION)
            && has_few_fields(request, method.has(TXN))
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
