//! The KV service.

use std::sync::atomic::Ordering;

use quorate_core::store::v3::{Error, KeyValue, Op, OpResult, Reply, Request};
use quorate_proto as pb;
use quorate_proto::response_op::Response;
use quorate_runtime::FairPermit;
use tonic::Status;

use super::call::{Call, Encoded, Format, INLINE_BYTES_MAX, Unary};
use super::execute::execute;
use super::grpc::Encoding;
use super::large_response::LargeResponse;
use super::metrics::Metrics;
use super::{convert, error};
use crate::config::LocalReads;

/// A range with at most this limit needs no reservation of memory.
const PAGE_KEYS_MAX: i64 = 1000;

/// The memory that encoding a key as JSON takes, besides its bytes.
const TRANSCODED_KEY_BYTES: usize = 512;

/// The result of an operation, before it is encoded.
pub(super) struct Evaluated {
    pub(super) result: OpResult,
    pub(super) header: Option<pb::ResponseHeader>,
    is_write: bool,
    /// Covers the result's memory until that is charged to the client.
    _reservation: Option<FairPermit>,
}

/// Range, Put, DeleteRange and Txn.
pub(super) async fn run(call: &Call, request: pb::request_op::Request) -> Result<Unary, Status> {
    let Evaluated {
        result,
        header,
        is_write,
        _reservation,
    } = evaluate(call, request).await?;
    if subtract_size(INLINE_BYTES_MAX, &result).is_some() {
        return encode(call.format, result, header).map(Unary::Encoded);
    }
    Box::pin(respond_large(call, result, header, is_write)).await
}

pub(super) async fn evaluate(
    call: &Call,
    request: pb::request_op::Request,
) -> Result<Evaluated, Status> {
    let mut op = convert::op(request)?;
    if call.app().local_reads == LocalReads::Never {
        make_linearizable(&mut op);
    }
    // Reserve before reading, so that many large reads at once cannot exhaust memory.
    let reservation = if is_unbounded(&op) {
        Some(call.api.reserve_scan(call.owner()).await)
    } else {
        None
    };
    let request = Request::Kv(op);
    let is_write = request.is_write();
    let response = execute(call, request).await?;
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
        _reservation: reservation,
    })
}

/// Encodes a large result on another thread, so that it does not delay other requests.
async fn respond_large(
    call: &Call,
    result: OpResult,
    header: Option<pb::ResponseHeader>,
    is_write: bool,
) -> Result<Unary, Status> {
    let (format, account, node) = (call.format, call.account.clone(), call.node().clone());
    // `ResourceExhausted` would tell the client that its write was not applied.
    let charge = move |bytes| match account.try_charge(bytes) {
        Ok(charge) => Ok(charge),
        Err(_) if is_write => Err(error::rejected(Error::ResultLost)),
        Err(exhausted) => Err(Status::from(exhausted)),
    };
    let respond = move || {
        if matches!(format, Format::Grpc(Encoding::Identity)) {
            let response = LargeResponse::new(result, header)?;
            response.keep_charged(charge(response.own_bytes())?, node);
            return Ok(Unary::Large(Box::new(response)));
        }
        let length = usize::MAX - subtract_size(usize::MAX, &result).unwrap_or(0);
        let keys_bytes = count_keys(&result) * TRANSCODED_KEY_BYTES;
        let charge = charge(format.encoding_bytes(length) + keys_bytes)?;
        Ok(Unary::Encoded(
            encode(format, result, header)?.with_charge(charge),
        ))
    };
    call.offload(respond).await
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

pub(super) async fn compact(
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

/// Whether an operation may read a large part of the store.
fn is_unbounded(op: &Op) -> bool {
    match op {
        Op::Range(range) => {
            !range.keys.end.is_empty()
                && !range.count_only
                && !(1..=PAGE_KEYS_MAX).contains(&range.limit)
        }
        Op::Txn(txn) => txn.success.iter().chain(&txn.failure).any(is_unbounded),
        Op::Put(_) | Op::Delete(_) => false,
    }
}

/// Subtracts the approximate size of a result from `bytes`, and stops early if it is larger.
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
