//! Operation counts since this member started. They are not replicated. A refused write counts as
//! failed.

use crate::protocol::{Operation, Scope, When};

/// Successes and failures of one operation.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Count {
    /// Operations that took effect.
    pub success: u64,
    /// Operations that were refused.
    pub fail: u64,
}

impl Count {
    fn add(&mut self, done: bool) {
        if done {
            self.success += 1;
        } else {
            self.fail += 1;
        }
    }
}

/// The counters of v2 writes. Reads and watches are counted by the code that serves them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StoreStats {
    /// `set`.
    pub sets: Count,
    /// `create`, including in-order keys.
    pub creates: Count,
    /// `update`.
    pub updates: Count,
    /// `compareAndSwap`.
    pub swaps: Count,
    /// `delete`.
    pub deletes: Count,
    /// `compareAndDelete`.
    pub compare_deletes: Count,
    /// Nodes that expired.
    pub expired: u64,
}

/// The counters of v3 leases.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LeaseStats {
    /// Leases granted.
    pub granted: u64,
    /// Keepalives of existing leases.
    pub renewed: u64,
    /// Leases that ended, including the expired ones.
    pub revoked: u64,
    /// Leases that expired.
    pub expired: u64,
}

impl StoreStats {
    pub(super) fn count(&mut self, operation: &Operation, done: bool) {
        let count = match operation {
            Operation::Put(put) => match put.when {
                When::Always => &mut self.sets,
                When::Missing => &mut self.creates,
                When::Exists => &mut self.updates,
                When::Matches(_) => &mut self.swaps,
            },
            Operation::Append(_) => &mut self.creates,
            Operation::Delete(delete) => match delete.scope {
                Scope::Key | Scope::EmptyDirectory | Scope::Tree => &mut self.deletes,
                Scope::Matches(_) => &mut self.compare_deletes,
            },
            Operation::Guarded { write, .. } => return self.count(&write.to_operation(), done),
            Operation::V3(_)
            | Operation::Configure(_)
            | Operation::Publish(_)
            | Operation::Capacity(_)
            | Operation::Authorize(_) => return,
        };
        count.add(done);
    }
}
