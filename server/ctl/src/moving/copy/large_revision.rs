//! Repeats a revision that a flat transaction of single keys cannot: one that is too large, or that
//! changes a key twice.
//!
//! The client's own request fitted the limits, so this finds an equivalent of that. It reads the
//! copy, which must be at the previous revision.

use std::collections::BTreeMap;

use bytes::Bytes;
use quorate_client::v3::{KeyRange, operation};
use quorate_proto as pb;
use quorate_proto::request_op::Request;

use super::revision::{Change, Revision};
use crate::error::Result;
use crate::follower::cluster::Cluster;

/// The widths of nested transactions add up, so three levels stay within the default limit.
const WIDTH: usize = 32;

/// A client can keep a value without sending it. That matters from this size on.
const KEPT_BYTES_MIN: usize = 4096;

/// The position of each put among the changes.
type Puts<'a> = BTreeMap<&'a Bytes, usize>;

/// The lease whose revocation has exactly these changes, if there is one.
pub(super) async fn revoked_lease(copy: &Cluster, revision: &Revision) -> Result<Option<i64>> {
    if revision.puts().next().is_some() {
        return Ok(None);
    }
    let first = read(copy, revision.changes[0].key()).await?;
    let Some(id) = first.map(|kv| kv.lease).filter(|id| *id != 0) else {
        return Ok(None);
    };
    let request = pb::LeaseTimeToLiveRequest { id, keys: true };
    let mut attached = copy.call(request).await?.keys;
    attached.sort();
    Ok(attached.iter().eq(revision.keys()).then_some(id))
}

/// The operations of a revision, with adjacent deletions joined into ranges.
pub(super) async fn operations(copy: &Cluster, revision: &Revision) -> Result<Vec<pb::RequestOp>> {
    let changes = revision.changes.iter().enumerate();
    let puts = changes.filter(|(_, it)| matches!(it, Change::Put(_)));
    let puts: Puts<'_> = puts.map(|(position, it)| (it.key(), position)).collect();
    let ascends =
        |a: &Change, b: &Change| matches!((a, b), (Change::Delete(a), Change::Delete(b)) if a < b);
    let (mut operations, mut position) = (Vec::new(), 0);
    for mut run in revision.changes.chunk_by(ascends) {
        while let [first, ..] = run {
            let (count, request) = match first {
                Change::Put(kv) => (1, put(copy, kv).await?),
                // A transaction may put a key that it has deleted only if that range had no end.
                Change::Delete(key) if puts.get(key) > Some(&position) => {
                    (run.len(), delete(KeyRange::starting_at(key)))
                }
                Change::Delete(_) => {
                    let count = longest_range(copy, run, &puts).await?;
                    (count, delete(span(&run[..count])))
                }
            };
            operations.push(operation(request));
            (run, position) = (&run[count..], position + count);
        }
    }
    let is_put_too = |it: &Change| matches!(it, Change::Delete(key) if puts.contains_key(key));
    if revision.changes.iter().any(is_put_too) {
        // The check for duplicate keys lets a nested delete follow a nested put.
        operations = operations.into_iter().map(|it| nested(vec![it])).collect();
    }
    Ok(operations)
}

/// Nests operations until no transaction is too wide.
pub(super) fn nest(mut operations: Vec<pb::RequestOp>) -> Vec<pb::RequestOp> {
    while operations.len() > WIDTH {
        operations = operations
            .chunks(WIDTH)
            .map(|it| nested(it.to_vec()))
            .collect();
    }
    operations
}

fn nested(success: Vec<pb::RequestOp>) -> pb::RequestOp {
    operation(Request::RequestTxn(pb::TxnRequest {
        success,
        ..Default::default()
    }))
}

async fn put(copy: &Cluster, kv: &pb::KeyValue) -> Result<Request> {
    let is_kept = kv.version > 1
        && kv.value.len() >= KEPT_BYTES_MIN
        && (read(copy, &kv.key).await?).is_some_and(|old| old.value == kv.value);
    Ok(Request::RequestPut(pb::PutRequest {
        key: kv.key.clone(),
        value: if is_kept {
            Bytes::new()
        } else {
            kv.value.clone()
        },
        lease: kv.lease,
        ignore_value: is_kept,
        ..Default::default()
    }))
}

fn delete(range: KeyRange) -> Request {
    Request::RequestDeleteRange(range.delete_request())
}

/// How many of these deletions, from the first on, one range can make without touching another key.
async fn longest_range(copy: &Cluster, run: &[Change], puts: &Puts<'_>) -> Result<usize> {
    let (mut fitting, mut too_many) = (1, run.len() + 1);
    while fitting + 1 < too_many {
        // Try the whole run first. Then double, and bisect after a miss.
        let count = match too_many > run.len() {
            true => run.len(),
            false => fitting.midpoint(too_many).min(2 * fitting),
        };
        let request = pb::RangeRequest {
            count_only: true,
            ..span(&run[..count]).request()
        };
        let mut puts_within = puts.range::<&Bytes, _>(run[0].key()..=run[count - 1].key());
        if puts_within.next().is_none() && Ok(copy.call(request).await?.count) == count.try_into() {
            fitting = count;
        } else {
            too_many = count;
        }
    }
    Ok(fitting)
}

fn span(run: &[Change]) -> KeyRange {
    match run {
        [first, .., last] => KeyRange::new(first.key(), &[&last.key()[..], b"\0"].concat()),
        _ => KeyRange::single(run[0].key()),
    }
}

async fn read(copy: &Cluster, key: &[u8]) -> Result<Option<pb::KeyValue>> {
    Ok(copy.call(KeyRange::single(key).request()).await?.kvs.pop())
}
