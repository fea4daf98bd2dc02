//! The KV service.
//!
//! A *charge* reserves the memory of a result in the budget that all clients share (see
//! `crate::admission`). A result is encoded according to its size:
//! - Up to `UNCHECKED_BYTES_MAX`: at once, without a charge.
//! - Up to `INLINE_BYTES_MAX`: on this thread, once it has its charge.
//! - Larger: by `respond_large`.

use std::sync::atomic::Ordering;

use quorate_core::store::v3::{Error, KeyValue, Op, OpResult, Reply, Request};
use quorate_proto as pb;
use quorate_proto::response_op::Response;
use tonic::Status;

use crate::admission::{Charge, ChargeKind, Refused};
use crate::config::LocalReads;
use crate::v3::call::{Call, Encoded, Format, INLINE_BYTES_MAX, UNCHECKED_BYTES_MAX, Unary};
use crate::v3::error;
use crate::v3::execute::{execute, execute_charged};
use crate::v3::metrics::Metrics;
use crate::v3::wire::convert;
use crate::v3::wire::grpc::Encoding;
use crate::v3::wire::large_response::{CHUNK_BYTES, LargeResponse};

/// The memory that encoding a key as JSON takes, besides its bytes.
const TRANSCODED_KEY_BYTES: usize = 512;

/// The result of an operation, before it is encoded.
pub(crate) struct Evaluated {
    pub(crate) result: OpResult,
    pub(crate) header: Option<pb::ResponseHeader>,
    is_write: bool,
    /// Reserves the memory of a large result.
    pub(crate) charge: Option<Charge>,
}

/// Range, Put, DeleteRange and Txn.
pub(crate) async fn run(call: &Call, request: pb::request_op::Request) -> Result<Unary, Status> {
    let Evaluated {
        result,
        header,
        is_write,
        charge,
    } = evaluate(call, request).await?;
    if let Some(left) = subtract_size(INLINE_BYTES_MAX, &result) {
        let (format, length) = (call.format, INLINE_BYTES_MAX - left);
        if length <= UNCHECKED_BYTES_MAX {
            return encode(format, result, header).map(Unary::Encoded);
        }
        let charge = Box::pin(call.account.wait_for(format.encoding_bytes(length))).await;
        return Ok(Unary::Encoded(
            encode(format, result, header)?.with_charge(charge),
        ));
    }
    Box::pin(respond_large(call, result, header, is_write, charge)).await
}

/// Runs a request on the member, and records it for the metrics and the audit log.
pub(crate) async fn evaluate(
    call: &Call,
    request: pb::request_op::Request,
) -> Result<Evaluated, Status> {
    let mut op = convert::op(request)?;
    if call.app().local_reads == LocalReads::Never {
        make_linearizable(&mut op);
    }
    let request = Request::Kv(op);
    let is_write = request.is_write();
    let (response, charge) = execute_charged(call, request).await?;
    let Reply::Kv(result) = response.reply else {
        return Err(error::unexpected_reply());
    };
    count_metrics(&call.api.metrics, &result);
    call.api.has_served_kv.store(true, Ordering::Relaxed);
    let branch = match result {
        OpResult::Txn { succeeded, .. } => Some(succeeded),
        OpResult::Range { .. } | OpResult::Put { .. } | OpResult::Delete { .. } => None,
    };
    let _ = call.kv_result.set((response.header.revision, branch));
    Ok(Evaluated {
        result,
        header: call.header(response.header),
        is_write,
        charge,
    })
}

/// Encodes a large result on another thread, so that it does not delay other requests.
async fn respond_large(
    call: &Call,
    result: OpResult,
    header: Option<pb::ResponseHeader>,
    is_write: bool,
    charge: Option<Charge>,
) -> Result<Unary, Status> {
    let mut charge = charge.unwrap_or_else(|| call.account.charge(0));
    // The request has already run, but there may be no memory for its result. The usual refusal,
    // `ResourceExhausted`, would wrongly tell the client that its write was not applied.
    let refusal = |refused: Refused| match is_write {
        true => error::rejected(Error::ResultLost),
        false => refused.into(),
    };
    let format = call.format;
    // Uncompressed gRPC is encoded piece by piece as it is sent, and other formats all at once.
    if matches!(format, Format::Grpc(Encoding::Identity)) {
        let response = call.offload(move || LargeResponse::new(result, header));
        let mut response = Box::new(response.await?);
        (charge.set(ChargeKind::Brief, response.own_bytes()).await).map_err(refusal)?;
        (call.account.hold_chunks(CHUNK_BYTES).await).map_err(refusal)?;
        response.keep_charged(charge, call.node());
        return Ok(Unary::Large(response));
    }
    let measure = move || {
        let length = size(&result);
        let keys_bytes = count_keys(&result) * TRANSCODED_KEY_BYTES;
        Ok((format.encoding_bytes(length) + keys_bytes, result))
    };
    let (bytes, result) = call.offload(measure).await?;
    (charge.set(ChargeKind::Brief, bytes).await).map_err(refusal)?;
    let encode = move || Ok(encode(format, result, header)?.with_charge(charge));
    call.offload(encode).await.map(Unary::Encoded)
}

fn encode(
    format: Format,
    result: OpResult,
    header: Option<pb::ResponseHeader>,
) -> Result<Encoded, Status> {
    match convert::result(result, header) {
        Response::ResponseRange(message) => format.encode(&message),
        Response::ResponsePut(message) => format.encode(&message),
        Response::ResponseDeleteRange(message) => format.encode(&message),
        Response::ResponseTxn(message) => format.encode(&message),
    }
}

pub(crate) async fn compact(
    call: &Call,
    request: pb::CompactionRequest,
) -> Result<pb::CompactionResponse, Status> {
    let response = execute(call, Request::Compact(request.revision)).await?;
    Ok(pb::CompactionResponse {
        header: call.header(response.header),
    })
}

/// Applies `--local-reads never`, including to the ranges inside a transaction.
fn make_linearizable(op: &mut Op) {
    match op {
        Op::Range(range) => range.serializable = false,
        Op::Txn(txn) => txn
            .success
            .iter_mut()
            .chain(&mut txn.failure)
            .for_each(make_linearizable),
        Op::Put(_) | Op::Delete(_) => {}
    }
}

/// The approximate size of a result.
fn size(result: &OpResult) -> usize {
    usize::MAX - subtract_size(usize::MAX, result).unwrap_or(0)
}

/// Subtracts the approximate size of a result from `bytes`. Returns `None` as soon as the result
/// proves larger, so that comparing a huge result with a limit does not visit all its keys.
fn subtract_size(bytes: usize, result: &OpResult) -> Option<usize> {
    let kvs = match result {
        OpResult::Range { kvs, .. } | OpResult::Delete { prev_kvs: kvs, .. } => kvs.as_slice(),
        OpResult::Put { prev_kv, .. } => prev_kv.as_slice(),
        OpResult::Txn { results, .. } => {
            let bytes = bytes.checked_sub(results.len() * size_of::<OpResult>())?;
            return results.iter().try_fold(bytes, subtract_size);
        }
    };
    kvs.iter().try_fold(bytes, |bytes, kv| {
        bytes.checked_sub(size_of::<KeyValue>() + kv.key.len() + kv.value.len())
    })
}

fn count_keys(result: &OpResult) -> usize {
    match result {
        OpResult::Range { kvs, .. } | OpResult::Delete { prev_kvs: kvs, .. } => kvs.len(),
        OpResult::Put { .. } => 1,
        OpResult::Txn { results, .. } => results.iter().map(count_keys).sum(),
    }
}

fn count_metrics(metrics: &Metrics, result: &OpResult) {
    let counter = match result {
        OpResult::Range { .. } => &metrics.ranges,
        OpResult::Put { .. } => &metrics.puts,
        OpResult::Delete { .. } => &metrics.deletes,
        OpResult::Txn { results, .. } => {
            results
                .iter()
                .for_each(|result| count_metrics(metrics, result));
            &metrics.txns
        }
    };
    counter.inc();
}
