//! RangeStream: a range whose keys are sent in small messages, as the client reads.
//!
//! The range is read once, so neither a write nor a compaction affects a stream that has started.
//! Its keys and values stay shared with the store. Until they are sent, the list of keys and any
//! values that the store overwrites meanwhile count against the client memory budget (see
//! `crate::v3::outdated`). The stream holds no snapshot of the store, so it keeps nothing else
//! alive.

use std::sync::Arc;

use futures_util::{StreamExt as _, stream};
use quorate_core::store::v3::{KeyValue, OpResult};
use quorate_proto as pb;
use quorate_proto::request_op::Request;
use tokio::runtime::Handle;
use tonic::Status;

use super::kv;
use crate::admission::ChargeKind;
use crate::v3::call::{Call, Messages};
use crate::v3::error;
use crate::v3::outdated::{Sample, Unsent};
use crate::v3::wire::convert;
use crate::v3::wire::large_response::{CHUNK_BYTES, INLINE_FREES_MAX, kv_length};

pub(crate) async fn range_stream(
    call: Arc<Call>,
    request: pb::RangeRequest,
) -> Result<Messages<pb::RangeStreamResponse>, Status> {
    let evaluated = kv::evaluate(&call, Request::RequestRange(request)).await?;
    let OpResult::Range {
        kvs, more, count, ..
    } = evaluated.result
    else {
        return Err(error::unexpected_reply());
    };
    let mut charge = evaluated.charge.unwrap_or_else(|| call.account.charge(0));
    let own_bytes = kvs.capacity() * size_of::<KeyValue>();
    charge.set(ChargeKind::Brief, own_bytes).await?;
    call.account.hold_chunks(CHUNK_BYTES).await?;
    let (is_small, node) = (kvs.len() <= INLINE_FREES_MAX, call.node().clone());
    let last = Some(pb::RangeResponse {
        header: evaluated.header,
        kvs: Vec::new(),
        more,
        count,
    });
    // Sampling visits every key, so a large range does that on a worker thread.
    let start = move || {
        let unsent = Unsent::watch(charge, Sample::of(kvs.iter()), &node);
        let kvs = kvs.into_iter();
        Ok(stream::iter(RangeMessages { kvs, last, unsent }.map(Ok)).boxed())
    };
    if is_small {
        start()
    } else {
        call.offload(start).await
    }
}

/// The messages of one stream.
struct RangeMessages {
    kvs: std::vec::IntoIter<KeyValue>,
    /// The last message without its keys; `None` once it has been sent.
    last: Option<pb::RangeResponse>,
    unsent: Arc<Unsent>,
}

impl Iterator for RangeMessages {
    type Item = pb::RangeStreamResponse;

    fn next(&mut self) -> Option<Self::Item> {
        let (mut kvs, mut bytes) = (Vec::new(), 0);
        while bytes < CHUNK_BYTES
            && let Some(kv) = self.kvs.next()
        {
            bytes += kv_length(&kv);
            kvs.push(convert::key_value(kv));
        }
        self.unsent.on_sent(bytes);
        // Only the last message has the header, `more` and `count`. The iteration ends after it.
        let others = match self.kvs.len() {
            0 => self.last.take()?,
            _ => pb::RangeResponse::default(),
        };
        let range_response = Some(pb::RangeResponse { kvs, ..others });
        Some(pb::RangeStreamResponse { range_response })
    }
}

impl Drop for RangeMessages {
    fn drop(&mut self) {
        // Freeing many keys would delay the other connections of this thread.
        if self.kvs.len() > INLINE_FREES_MAX
            && let Ok(runtime) = Handle::try_current()
        {
            let kvs = std::mem::take(&mut self.kvs);
            runtime.spawn_blocking(move || drop(kvs));
        }
    }
}
