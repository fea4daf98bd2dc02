//! The KV service.
//!
//! A result is encoded according to its size:
//! - Up to `UNCHECKED_BYTES_MAX`: at once, without a charge.
//! - Up to `INLINE_BYTES_MAX`: on this thread, once it has its charge.
//! - Larger: by `respond_large`.

use std::sync::atomic::Ordering;

use quorate_core::store::v3::{Error, KeyValue, Op, OpResult, Reply, Request};
use quorate_proto as pb;
use tonic::Result;

use crate::admission::{Charge, ChargeKind, Refused, SMALL_ITEMS_MAX};
use crate::config::LocalReads;
use crate::v3::call::{Ack, Call, Format, INLINE_BYTES_MAX, UNCHECKED_BYTES_MAX, Unary};
use crate::v3::error;
use crate::v3::execute::{acknowledge, execute_charged};
use crate::v3::metrics::Metrics;
use crate::v3::wire::convert;
use crate::v3::wire::encode::{CHUNK_BYTES, KvResponse};
use crate::v3::wire::grpc::Encoding;
use crate::v3::wire::large_response::LargeResponse;

pub(crate) struct Evaluated {
    pub(crate) result: OpResult,
    pub(crate) header: Option<pb::ResponseHeader>,
    /// Reserves the memory of a large result.
    pub(crate) charge: Option<Charge>,
}

/// Range, Put, DeleteRange and Txn.
pub(crate) async fn run(call: &Call, request: Result<pb::request_op::Request>) -> Result<Unary> {
    let evaluated = evaluate(call, request?).await?;
    let Some(left) = subtract_size(INLINE_BYTES_MAX, &evaluated.result) else {
        return Box::pin(respond_large(call, evaluated)).await;
    };
    let (length, mut charge) = (INLINE_BYTES_MAX - left, None);
    if length > UNCHECKED_BYTES_MAX {
        charge = Some(Box::pin(call.record.wait_for(call.format.encoding_bytes(length, 0))).await);
    }
    let response = KvResponse(&evaluated.result, evaluated.header);
    (call.format.encode_direct(&response, charge)).map(Unary::Encoded)
}

/// Runs a request on the member, and records it for the metrics and the audit log.
pub(crate) async fn evaluate(call: &Call, request: pb::request_op::Request) -> Result<Evaluated> {
    let mut op = convert::op(request)?;
    if call.member().local_reads == LocalReads::Never {
        make_linearizable(&mut op);
    }
    let (response, charge) = execute_charged(call, Request::Kv(op)).await?;
    let Reply::Kv(result) = response.reply else {
        return Err(error::unexpected_reply());
    };
    count_metrics(&call.api.metrics, &result);
    call.api.has_served_kv.store(true, Ordering::Relaxed);
    let branch = match result {
        OpResult::Txn { succeeded, .. } => Some(succeeded),
        OpResult::Range { .. } | OpResult::Put { .. } | OpResult::Delete { .. } => None,
    };
    let (revision, count) = ((response.header.revision, branch), count_keys(&result));
    (call.record).facts(|facts| (facts.revision, facts.count) = (Some(revision), Some(count)));
    Ok(Evaluated {
        result,
        header: call.header(response.header),
        charge,
    })
}

/// Measuring a result takes time for each key, and compressing it or making JSON of it for each
/// byte. What takes long runs on another thread, so that it does not delay other requests.
async fn respond_large(call: &Call, evaluated: Evaluated) -> Result<Unary> {
    let (result, header) = (evaluated.result, evaluated.header);
    let (now, count) = (call.record.age(), count_keys(&result));
    let is_write = call.record.facts(|facts| {
        facts.replied.get_or_insert(now);
        facts.is_write
    });
    let mut charge = evaluated.charge.unwrap_or_else(|| call.record.charge(0));
    // The request has already run, but there may be no memory for its result. The usual refusal,
    // `ResourceExhausted`, would wrongly tell the client that its write was not applied.
    let refusal = |refused: Refused| match is_write {
        true => error::rejected(Error::ResultLost),
        false => refused.into(),
    };
    let (format, has_few) = (call.format, count_items(&result) <= SMALL_ITEMS_MAX);
    // Uncompressed gRPC is encoded piece by piece as it is sent, and other formats all at once.
    if matches!(format, Format::Grpc(Encoding::Identity)) {
        let response = call.offload_unless(has_few, move || LargeResponse::new(result, header));
        let mut response = Box::new(response.await?);
        (charge.grow_to(ChargeKind::Brief, response.own_bytes).await).map_err(refusal)?;
        (call.record.hold_chunks(CHUNK_BYTES).await).map_err(refusal)?;
        response.keep_charged(charge, &call.node);
        return Ok(Unary::Large(response));
    }
    let measure = move || {
        let size = usize::MAX - subtract_size(usize::MAX, &result).unwrap_or(0);
        Ok((format.encoding_bytes(size, count), result))
    };
    let (bytes, result) = call.offload_unless(has_few, measure).await?;
    (charge.grow_to(ChargeKind::Brief, bytes).await).map_err(refusal)?;
    let encode = move || format.encode_direct(&KvResponse(&result, header), Some(charge));
    call.offload(encode).await.map(Unary::Encoded)
}

pub(crate) async fn compact(call: &Call, request: pb::CompactionRequest) -> Ack {
    acknowledge(call, Request::Compact(request.revision)).await
}

/// Applies `--local-reads never`, including to the ranges inside a transaction.
fn make_linearizable(op: &mut Op) {
    match op {
        Op::Range(range) => range.serializable = false,
        Op::Txn(txn) => {
            txn.success.iter_mut().for_each(make_linearizable);
            txn.failure.iter_mut().for_each(make_linearizable);
        }
        Op::Put(_) | Op::Delete(_) => {}
    }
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

/// The results and keys that a response lists.
fn count_items(result: &OpResult) -> usize {
    1 + match result {
        OpResult::Range { kvs, .. } | OpResult::Delete { prev_kvs: kvs, .. } => kvs.len(),
        OpResult::Put { .. } => 0,
        OpResult::Txn { results, .. } => results.iter().map(count_items).sum(),
    }
}

/// The keys that were returned, written or deleted.
fn count_keys(result: &OpResult) -> usize {
    match result {
        OpResult::Range { kvs, .. } => kvs.len(),
        OpResult::Delete { deleted, .. } => usize::try_from(*deleted).unwrap_or(0),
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
            results.iter().for_each(|it| count_metrics(metrics, it));
            &metrics.txns
        }
    };
    counter.inc();
}
