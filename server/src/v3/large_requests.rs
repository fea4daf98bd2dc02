//! Runs large requests on separate threads, where they cannot delay other clients.
//!
//! Decoding, validating, authorizing, logging and freeing a request all take time in proportion to
//! its size, so its whole handler runs there.

use std::sync::OnceLock;

use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};
use quorate_core::store::v3::DEPTH_MAX;
use tokio::runtime::{Builder, Runtime};
use tokio::task::JoinSet;
use tonic::Status;

use super::error;

/// A runtime that starts with the first large request.
#[derive(Debug, Default)]
pub(super) struct LargeRequests(OnceLock<Runtime>);

impl LargeRequests {
    /// Runs `handler`. Dropping the returned future cancels it.
    pub(super) async fn run<T: Send + 'static>(
        &self,
        handler: impl Future<Output = Result<T, Status>> + Send + 'static,
    ) -> Result<T, Status> {
        let mut task = JoinSet::new();
        task.spawn_on(handler, self.runtime()?.handle());
        match task.join_next().await {
            Some(Ok(result)) => result,
            Some(Err(_)) | None => Err(error::stopped()),
        }
    }

    fn runtime(&self) -> Result<&Runtime, Status> {
        if let Some(runtime) = self.0.get() {
            return Ok(runtime);
        }
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        let runtime = Builder::new_multi_thread()
            .worker_threads((cores / 2).clamp(1, 4))
            .thread_name("large-requests")
            .enable_time()
            .build()
            .map_err(|error| Status::unavailable(format!("cannot start threads: {error}")))?;
        if let Err(duplicate) = self.0.set(runtime) {
            duplicate.shutdown_background();
        }
        self.runtime()
    }
}

impl Drop for LargeRequests {
    fn drop(&mut self) {
        // Dropping a runtime blocks, which a task must not do.
        if let Some(runtime) = self.0.take() {
            runtime.shutdown_background();
        }
    }
}

/// Counts the comparisons and operations of an encoded `TxnRequest`, at all levels. One can be
/// encoded in two bytes but takes hundreds once decoded, so they are counted before any memory is
/// allocated. A malformed request counts as the most that its length could hold.
pub(super) fn count_operations(txn: &[u8]) -> usize {
    count_in_txn(txn, DEPTH_MAX).unwrap_or(txn.len() / 2)
}

fn count_in_txn(txn: &[u8], depth: usize) -> Option<usize> {
    const COMPARE: u32 = 1;
    const REQUEST_TXN: u32 = 4;

    let depth = depth.checked_sub(1)?;
    sum_fields(txn, |tag, item| {
        let nested = |tag, inner: &[u8]| match tag {
            REQUEST_TXN => count_in_txn(inner, depth),
            _ => Some(0),
        };
        if tag == COMPARE {
            return Some(1);
        }
        Some(1 + sum_fields(item, nested)?)
    })
}

/// Adds up `count` over the length-delimited fields of a message.
fn sum_fields(mut message: &[u8], count: impl Fn(u32, &[u8]) -> Option<usize>) -> Option<usize> {
    let mut sum = 0;
    while !message.is_empty() {
        crate::parse_work::count(1);
        match decode_key(&mut message).ok()? {
            (tag, WireType::LengthDelimited) => {
                let length = usize::try_from(decode_varint(&mut message).ok()?).ok()?;
                sum += count(tag, message.split_off(..length)?)?;
            }
            (tag, kind) => skip_field(kind, tag, &mut message, DecodeContext::default()).ok()?,
        }
    }
    Some(sum)
}

#[cfg(test)]
mod tests {
    use prost::Message as _;

    use super::*;
    use quorate_proto as pb;

    #[test]
    fn operations_are_counted_at_all_levels() {
        let txn = |success| pb::TxnRequest {
            compare: vec![pb::Compare::default(); 2],
            success,
            failure: vec![pb::RequestOp::default()],
        };
        let request = Some(pb::request_op::Request::RequestTxn(txn(Vec::new())));
        let outer = txn(vec![pb::RequestOp { request }; 5]).encode_to_vec();
        assert_eq!(count_operations(&outer), 3 + 5 * (1 + 3));
        assert_eq!(count_operations(&[0xff; 100]), 50);
    }

    #[test]
    fn counting_operations_is_linear() {
        use crate::parse_work::{Grammar, assert_linear};

        let nest = |inner: Vec<u8>, tag| [vec![tag, u8::try_from(inner.len()).unwrap()], inner];
        let deep = (0..30).fold(Vec::new(), |it, _| {
            nest(nest(it, 0x22).concat(), 0x12).concat()
        });
        let fields: [&[u8]; 4] = [b"\x0a\0", b"\x12\x02\x22\0", b"\x08\x01", &deep];
        assert_linear(&Grammar::new(b"", &fields, b""), 1, |it| {
            count_operations(&it.concat())
        });
    }
}
