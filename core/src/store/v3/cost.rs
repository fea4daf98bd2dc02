//! Estimates the work that a v3 request causes in the replica, in the units of `work`. The replica
//! charges reads to its budget by it, and refuses writes that would delay all others.

use super::{Call, Op, Request};
use super::{Compare, Target};
use crate::store::Store;
use crate::store::Usage;
use crate::store::key::Keys;
use crate::store::keyspace::NODE_OVERHEAD;
use crate::work;

/// The least cost of a range comparison. Writes in flight may fill the range before it applies.
const COMPARISON_MIN: u64 = 1024;
/// The cost of a range inside a write. Every member that applies it may copy its first few keys.
const RANGE: u64 = 128;
/// A range keeps a snapshot of the keys, so the next write copies a path of the tree, and each
/// later one may copy a leaf. These two costs account for that memory, at about 16 bytes per unit.
const PATH_COPY: u64 = 2048;
const LEAF_COPY: u64 = 256;
/// Multiplies the cost of a key's parent directories, because each also takes memory and a row in
/// the next checkpoint.
const PARENTS_FACTOR: u64 = 4;

/// The compared bytes of large values that cost one unit. A member may have to read them from disk
/// and keep them in memory together, while all other writes wait.
const COMPARED_BYTES_PER_UNIT: u64 = 64;

impl Compare {
    /// The cost of the values that the request's size does not bound.
    fn value_cost<'a>(&self, keys: impl FnOnce() -> Option<&'a Keys>) -> u64 {
        let is_bounded = self.keys.end.is_empty() && !self.is_ordered();
        if is_bounded || !matches!(self.target, Target::Value(_)) {
            return 0;
        }
        // A store that fits in memory reads nothing. Otherwise resident values count too, because
        // other members keep different ones. Names and tiny values are left out, roughly.
        let keys = keys().filter(|keys| keys.source.has_cold());
        let usage = keys
            .map(|keys| Usage::of_keys(keys, &self.keys))
            .unwrap_or_default();
        usage.bytes.saturating_sub(usage.keys * 2 * NODE_OVERHEAD) / COMPARED_BYTES_PER_UNIT
    }
}

impl Store {
    /// The work of answering a read or capturing its state. A read of a past revision also clones a
    /// reference to each segment of history, at eight clones per unit.
    pub(crate) fn read_cost(&self, call: &Call) -> u64 {
        let past = call.request.oldest_read();
        let is_past = past.is_some_and(|it| it < self.v3.revision);
        let references = if is_past {
            self.history.references()
        } else {
            0
        };
        work::ROW + work::of_bytes(4 * call.weight()) + references as u64 / 8
    }

    /// An upper bound on the work of a write, whichever branches run in the current state. It omits
    /// the work that is proportional to the request's size, and stops counting beyond `limit`.
    /// Deleting keys is free, because each had to be written first.
    pub(crate) fn write_cost(&self, request: &Request, limit: u64) -> u64 {
        request.write_cost(|| Some(self.keyspace.all()), limit)
    }
}

impl Request {
    /// See [`Store::write_cost`]. `keys` is called only if the cost depends on them, and `None`
    /// stands for an empty store.
    fn write_cost<'a>(&self, mut keys: impl FnMut() -> Option<&'a Keys>, limit: u64) -> u64 {
        let Self::Kv(root) = self else {
            return 0;
        };
        // The cost of the tree nodes that the next write must copy because an earlier range shares
        // them.
        let mut next_write_cost = 0;
        let mut cost = 0;
        root.visit(&mut |op| {
            if cost > limit {
                return;
            }
            if matches!(op, Op::Put(_) | Op::Delete(_)) {
                cost += next_write_cost;
                next_write_cost = next_write_cost.min(LEAF_COPY);
            }
            match op {
                Op::Txn(txn) => {
                    cost += txn
                        .compare
                        .iter()
                        .map(|it| it.value_cost(&mut keys))
                        .sum::<u64>();
                    let ranges = txn.compare.iter().filter(|it| !it.keys.end.is_empty());
                    for range in ranges {
                        let count = keys().map_or(0, |keys| keys.count(&range.keys));
                        cost += (count as u64 * work::VISIT).max(COMPARISON_MIN);
                    }
                }
                // Any range may need a snapshot, because the transaction's own puts can make it too
                // large to read at once.
                Op::Range(range) if !range.keys.end.is_empty() && !range.count_only => {
                    cost += RANGE;
                    next_write_cost = PATH_COPY;
                }
                Op::Put(put) if !put.ignore_value && put.key.starts_with(b"/") => {
                    cost += PARENTS_FACTOR * work::of_parents(&put.key);
                }
                // The kept value is hashed again, though it is not part of the request's size.
                Op::Put(put) if put.ignore_value => {
                    let kept = keys().and_then(|keys| keys.get(&put.key));
                    cost += work::of_bytes(4 * kept.map_or(0, |key| key.value.len()));
                }
                Op::Range(_) | Op::Put(_) | Op::Delete(_) => {}
            }
        });
        cost
    }

    /// The [cost](Store::write_cost) of a write, unless it depends on the stored keys.
    pub(crate) fn fixed_write_cost(&self) -> Option<u64> {
        let mut is_fixed = true;
        let keys = || {
            is_fixed = false;
            None
        };
        let cost = self.write_cost(keys, u64::MAX);
        is_fixed.then_some(cost)
    }
}
