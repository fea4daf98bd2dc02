//! Estimates the work that a request causes in the replica.

use super::{Call, Op, Request};
use crate::store::Store;
use crate::work;

/// The least cost of a range comparison. Writes in flight may fill the range before it applies.
const COMPARISON_MIN: u64 = 1024;
/// The cost of a range inside a write, of which every member may copy the first keys.
const RANGE: u64 = 128;
/// A range keeps a snapshot of the keys, so the next write copies a path of the tree, and each
/// later one may copy a leaf. These two costs account for that memory, at about 16 bytes per unit.
const PATH_COPY: u64 = 2048;
const LEAF_COPY: u64 = 256;
/// Each directory of a deep key also takes memory, and a row in the next checkpoint.
const PARENTS_FACTOR: u64 = 4;

impl Store {
    /// The work of answering a read or capturing its state. A past revision takes a reference to
    /// each segment of history.
    pub(crate) fn read_cost(&self, call: &Call) -> u64 {
        let past = call.request.oldest_read(0);
        let is_past = past.is_some_and(|it| it < self.v3.revision);
        let references = if is_past {
            self.history.references()
        } else {
            0
        };
        work::ROW + work::of_bytes(4 * call.weight()) + references as u64 / 8
    }

    /// An upper bound on the work of a write beyond the part that is proportional to its size,
    /// whichever branches run in the current state. It stops counting beyond `limit`. Deletes are
    /// free, because each deleted key had to be written first.
    pub(crate) fn write_cost(&self, request: &Request, limit: u64) -> u64 {
        let Request::Kv(root) = request else {
            return 0;
        };
        let keys = self.keyspace.all();
        let (mut cost, mut copy) = (0, 0);
        root.visit(&mut |op| {
            if cost > limit {
                return;
            }
            if matches!(op, Op::Put(_) | Op::Delete(_)) {
                cost += copy;
                copy = copy.min(LEAF_COPY);
            }
            match op {
                Op::Txn(txn) => {
                    let ranges = txn.compare.iter().filter(|it| !it.keys.end.is_empty());
                    let counts = ranges.map(|it| keys.count(&it.keys) as u64 * work::VISIT);
                    cost += counts.map(|it| it.max(COMPARISON_MIN)).sum::<u64>();
                }
                // The transaction's own puts can make any range too large to read at once.
                Op::Range(range) if !range.keys.end.is_empty() && !range.count_only => {
                    cost += RANGE;
                    copy = PATH_COPY;
                }
                Op::Put(put) if !put.ignore_value && put.key.starts_with(b"/") => {
                    cost += PARENTS_FACTOR * work::of_parents(&put.key);
                }
                Op::Put(put) if put.ignore_value => {
                    let kept = keys.get(&put.key).map_or(0, |key| key.value.len());
                    cost += work::of_bytes(4 * kept);
                }
                Op::Range(_) | Op::Put(_) | Op::Delete(_) => {}
            }
        });
        cost
    }
}
