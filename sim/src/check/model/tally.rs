//! Counts v2 writes and expiries in the model, for comparison with a store's statistics.

use quorate_core::store::{Operation, Scope, StoreStats, When};

/// Counts of writes in the order set, create, update, compareAndSwap, delete, compareAndDelete.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct OperationCounts {
    succeeded: [u64; 6],
    refused: [u64; 6],
    expired: u64,
}

impl OperationCounts {
    /// The statistics that a member reports.
    #[must_use]
    pub(crate) fn of(stats: &StoreStats) -> Self {
        let kinds = [
            stats.sets,
            stats.creates,
            stats.updates,
            stats.swaps,
            stats.deletes,
            stats.compare_deletes,
        ];
        Self {
            succeeded: kinds.map(|count| count.success),
            refused: kinds.map(|count| count.fail),
            expired: stats.expired,
        }
    }

    /// The difference between `self` and `other`, which wraps on underflow.
    #[must_use]
    pub(crate) fn minus(&self, other: &Self) -> Self {
        let subtract = |ours: [u64; 6], theirs: [u64; 6]| {
            std::array::from_fn(|kind| ours[kind].wrapping_sub(theirs[kind]))
        };
        Self {
            succeeded: subtract(self.succeeded, other.succeeded),
            refused: subtract(self.refused, other.refused),
            expired: self.expired.wrapping_sub(other.expired),
        }
    }

    /// Whether no count is below that in `other`.
    #[must_use]
    pub(crate) fn is_at_least(&self, other: &Self) -> bool {
        let all = |tally: &Self| {
            let counts = tally.succeeded.into_iter().chain(tally.refused);
            counts.chain([tally.expired]).collect::<Vec<_>>()
        };
        all(self)
            .iter()
            .zip(all(other))
            .all(|(ours, theirs)| *ours >= theirs)
    }

    pub(super) const fn add_expired(&mut self, nodes: u64) {
        self.expired += nodes;
    }

    pub(super) fn add(&mut self, operation: &Operation, refused: bool) {
        let kind = match operation {
            Operation::Put(put) => match put.when {
                When::Always => 0,
                When::Missing => 1,
                When::Exists => 2,
                When::Matches(_) => 3,
            },
            Operation::Append(_) => 1,
            Operation::Delete(delete) => match delete.scope {
                Scope::Key | Scope::EmptyDirectory | Scope::Tree => 4,
                Scope::Matches(_) => 5,
            },
            Operation::Configure(_)
            | Operation::Publish(_)
            | Operation::Capacity(_)
            | Operation::Authorize(_)
            | Operation::V3(_) => return,
            Operation::Guarded { write, .. } => return self.add(&write.to_operation(), refused),
        };
        let counts = if refused {
            &mut self.refused
        } else {
            &mut self.succeeded
        };
        counts[kind] += 1;
    }
}
