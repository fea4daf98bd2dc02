//! RangeStream: a range whose keys are sent in small messages, as the client reads.
//!
//! The range is read once, so neither a write nor a compaction affects a stream that has started.
//! The stream holds no snapshot of the store, so it keeps only its own keys and values alive.

use std::sync::Arc;

use futures_util::{StreamExt as _, stream};
use quorate_core::store::v3::{KeyValue, OpResult};
use quorate_proto as pb;
use quorate_proto::request_op::Request;
use tonic::Result;

use super::kv;
use crate::admission::{Bulky, ChargeKind, Outdated, Sample};
use crate::v3::call::{Call, Messages};
use crate::v3::error;
use crate::v3::wire::convert;
use crate::v3::wire::encode::{CHUNK_BYTES, Encode as _};

pub(crate) async fn range_stream(
    call: Arc<Call>,
    request: pb::RangeRequest,
) -> Result<Messages<pb::RangeStreamResponse>> {
    let evaluated = kv::evaluate(&call, Request::RequestRange(request)).await?;
    let OpResult::Range {
        kvs, more, count, ..
    } = evaluated.result
    else {
        return Err(error::unexpected_reply());
    };
    let mut charge = evaluated.charge.unwrap_or_else(|| call.record.charge(0));
    let own_bytes = kvs.capacity() * size_of::<KeyValue>();
    charge.grow_to(ChargeKind::Brief, own_bytes).await?;
    call.record.hold_chunks(CHUNK_BYTES).await?;
    let node = call.node.clone();
    let mut last = Some(pb::RangeResponse {
        header: evaluated.header,
        kvs: Vec::new(),
        more,
        count,
    });
    // Sampling visits every key, so it runs on a worker thread.
    let start = move || {
        let outdated = Outdated::of_keys(charge, own_bytes, Sample::of(|| kvs.iter()), &node);
        let mut rest = Bulky::new(kvs.into_iter());
        let next = move || {
            let (mut kvs, mut bytes) = (Vec::new(), 0);
            while bytes < CHUNK_BYTES
                && let Some(kv) = rest.next()
            {
                bytes += kv.length();
                kvs.push(convert::key_value(kv));
            }
            outdated.on_sent(bytes);
            // Only the last message has the header, `more` and `count`. The stream ends after it.
            let others = match rest.len() {
                0 => last.take()?,
                _ => pb::RangeResponse::default(),
            };
            let range_response = Some(pb::RangeResponse { kvs, ..others });
            Some(Ok(pb::RangeStreamResponse { range_response }))
        };
        Ok(stream::iter(std::iter::from_fn(next)).boxed())
    };
    call.offload(start).await
}
