//! Estimates the work that a request causes in the replica.

use super::{Call, Op, Request};
use crate::store::Store;
use crate::work;

/// A range after a write keeps a snapshot of the keys, so the next write copies a path of the tree.
/// This weight is for that memory, about 30 KiB.
const SNAPSHOT: u64 = 2048;

impl Store {
    /// The work of answering a read or capturing its state. A past revision takes a reference to
    /// each slice, and visits each row of the open one.
    pub(crate) fn read_cost(&self, call: &Call) -> u64 {
        let past = call.request.oldest_read(0);
        let references = past.filter(|&it| it < self.v3.revision).map_or(0, |_| {
            let is_one_key =
                matches!(&call.request, Request::Kv(Op::Range(it)) if it.keys.end.is_empty());
            let rows = self.history.open_rows().len() / if is_one_key { 16 } else { 1 };
            self.history.slices().size_hint().0 + rows
        });
        work::ROW + work::of_bytes(4 * call.weight()) + references as u64 / 16
    }

    /// An upper bound on the work of a write beyond what its own size pays for, whichever branches
    /// run in the current state. It stops counting beyond `limit`. Deletes are free, because each
    /// deleted key had to be written first.
    pub(crate) fn write_cost(&self, request: &Request, limit: u64) -> u64 {
        let Request::Kv(txn @ Op::Txn(_)) = request else {
            return 0;
        };
        let keys = self.keyspace.all();
        let (mut cost, mut has_snapshot) = (0, false);
        txn.visit(&mut |op| {
            if cost > limit {
                return;
            }
            let is_write = matches!(op, Op::Put(_) | Op::Delete(_));
            if is_write && core::mem::take(&mut has_snapshot) {
                cost += SNAPSHOT;
            }
            match op {
                Op::Txn(txn) => {
                    let ranges = txn.compare.iter().filter(|it| !it.keys.end.is_empty());
                    cost += ranges.map(|it| keys.count(&it.keys) as u64).sum::<u64>() * work::VISIT;
                }
                // The transaction's own puts can make any range too large to read at once.
                Op::Range(range) => has_snapshot |= !range.keys.end.is_empty() && !range.count_only,
                Op::Put(put) if put.ignore_value => {
                    let kept = keys.get(&put.key).map_or(0, |key| key.value.len());
                    cost += work::of_bytes(4 * kept);
                }
                Op::Put(_) | Op::Delete(_) => {}
            }
        });
        cost
    }
}
