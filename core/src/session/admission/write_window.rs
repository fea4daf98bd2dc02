//! Weighs writes for a member's *write window*: a [`FairQueue`](super::FairQueue) in which they
//! wait before they are proposed.
//!
//! The replica refuses a write beyond its limits on the number, the bytes and the cost of pending
//! ones. The window stays below all three, so a burst waits instead, and keepalives and membership
//! changes, which pass it, find room.
//!
//! It also counts each change of a transaction. The log could otherwise hold many seconds of those.
//! Keepalives and expiry would wait behind them, cluster time would stop as in an outage, and the
//! member would spend its time on writes that have already timed out.

use crate::store::v3::{Op, Request};
use crate::store::{Command, Store};
use crate::work::WRITE_COST_MAX;

/// The bytes that one permit stands for, at all members together. The leader's limit on uncommitted
/// bytes applies to the sum of their windows.
const PERMIT_BYTES: usize = 6 << 10;

/// The cost that one permit stands for. The window takes half of the replica's limit, because the
/// writes in flight may add keys to the ranges that later ones compare.
const PERMIT_COST: u64 = WRITE_COST_MAX / 2 / WriteWeight::SHARED_PERMITS as u64;

/// An allowance for the rest of a write's entry, such as its request ID.
const ENTRY_BYTES: usize = 128;

/// The size of a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WriteWeight {
    /// The most puts and deletes that it can run.
    pub changes: usize,
    /// Its keys and values.
    pub bytes: usize,
    /// The further work of applying it. `None` until it is [measured](Self::measured), if that
    /// depends on the stored keys.
    pub cost: Option<u64>,
}

impl WriteWeight {
    /// The permits of the window. A slow member applies so many changes in a quarter of a second.
    pub const SHARED_PERMITS: usize = 8192;

    /// Further permits for clients without a write in flight, so that a busy client cannot shut
    /// them out.
    pub const SPARE_PERMITS: usize = 1024;

    /// A write of one change.
    #[must_use]
    pub const fn single(bytes: usize) -> Self {
        Self {
            changes: 1,
            bytes,
            cost: Some(0),
        }
    }

    /// The weight of a v2 write.
    #[must_use]
    pub fn of_command(command: &Command) -> Self {
        Self::single(command.weight())
    }

    /// The weight of a v3 request, unless it passes the window.
    #[must_use]
    pub fn of_request(request: &Request) -> Option<Self> {
        let changes = if let Request::Kv(op) = request {
            count_changes(op)
        } else {
            let is_keepalive = matches!(request, Request::KeepAlive(_) | Request::Renew(_));
            usize::from(request.is_write() && !is_keepalive)
        };
        (changes > 0).then(|| Self {
            changes,
            bytes: request.weight(),
            cost: request.fixed_write_cost(),
        })
    }

    /// Adds the cost that its `request` has in `store`.
    #[must_use]
    pub fn measured(self, store: &Store, request: &Request) -> Self {
        let cost = store.write_cost(request, WRITE_COST_MAX);
        // A write that can never fit need not wait to be refused.
        let cost = Some(if cost > WRITE_COST_MAX { 0 } else { cost });
        Self { cost, ..self }
    }

    /// Whether a write that has waited with this weight may start with a `later` measured one.
    #[must_use]
    pub fn covers(self, later: Self) -> bool {
        later.cost <= self.cost.map(|cost| cost + cost / 4)
    }

    /// The permits that it needs in a cluster of so many members, learners included.
    #[must_use]
    pub fn permits(self, members: usize) -> usize {
        let bytes = (self.bytes + ENTRY_BYTES).saturating_mul(members);
        let by_cost = usize::try_from(self.cost.unwrap_or(0) / PERMIT_COST).unwrap_or(usize::MAX);
        bytes.div_ceil(PERMIT_BYTES).max(self.changes).max(by_cost)
    }
}

fn count_changes(op: &Op) -> usize {
    let sum = |ops: &[Op]| ops.iter().map(count_changes).sum::<usize>();
    match op {
        Op::Range(_) => 0,
        Op::Put(_) | Op::Delete(_) => 1,
        Op::Txn(txn) => sum(&txn.success).max(sum(&txn.failure)),
    }
}

#[cfg(test)]
mod tests {
    use alloc::vec;

    use super::*;
    use crate::store::v3::{Put, Txn};

    #[test]
    fn the_larger_branch_counts_and_reads_and_keepalives_pass() {
        let txn = |success, failure| {
            Op::Txn(Txn {
                success,
                failure,
                ..Txn::default()
            })
        };
        let puts = |count| vec![Op::Put(Put::default()); count];
        let nested = vec![txn(puts(2), puts(3)), txn(puts(1), puts(0))];
        for (request, expected) in [
            (Request::Kv(txn(puts(1), puts(1))), Some(1)),
            (Request::Kv(txn(puts(2), nested)), Some(4)),
            (Request::Kv(txn(puts(0), puts(0))), None),
            (Request::Revoke(1), Some(1)),
            (Request::Renew(vec![1]), None),
            (Request::Leases, None),
        ] {
            let weight = WriteWeight::of_request(&request);
            assert_eq!(weight.map(|it| it.permits(3)), expected, "{request:?}");
        }
    }
}
