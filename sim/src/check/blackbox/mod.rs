//! A linearizability checker (L1, L2) that relies only on the clients' [`History`] of v2 requests.
//! [`v3`] checks histories with v3 requests and watches.
//!
//! **Compared.** Actions, paths, values, node kinds, granted TTLs, previous nodes, children and
//!   error causes must match exactly. v2 indexes must agree with the order of the changes. Terms
//!   and log indexes are ignored, and so are stale reads (L6).
//!
//! **Partitions.** Each top-level key or directory, with its descendants, is a partition and is
//! checked separately, since no write spans two. A recursive listing of the root is checked per
//! partition, which is weaker than checking it atomically. The simulator's `whole` profile uses a
//! single partition.
//!
//! **Unknown outcomes.** A write without a response may take effect any time after its invocation,
//! or never.
//!
//! - Without a request ID, it may take effect once per accepted delivery (K3). With an ID it takes
//!   effect at most once, unless the ID is opaque (not numbered) and the store may have evicted its
//!   response.
//! - If a response shows its value, it took effect before the first such response returned. It has
//!   the index shown there, unless an unacknowledged TTL refresh may have changed that index.
//! - An observed index that belongs to no acknowledged change is a *gap*. One write with an unknown
//!   outcome must *fill* it, by taking effect at that index.
//!
//! **Expiry.** A key and its subtree may expire from `ttl` after the granting write was invoked,
//! less the clock resolution for each leader in between. Late expiry is checked elsewhere (T2).
//!
//! **Search.** The order of the committed log is tried first, as a hint that is verified like any
//! other order. Each partition gets 2,000,000 tries (about 200 ms), so that the result does not
//! depend on machine speed. A partition that needs more counts as undecided, not as a pass.

mod explain;
mod history;
mod intern;
mod prepare;
mod search;
mod spec;
#[cfg(test)]
mod tests;
pub mod v3;

pub use history::{ClientResponse, History, Record};
pub use prepare::Clocks;

use self::prepare::{Inference, Prepared};
use self::search::{Guide, Outcome, Search};
use super::{Verdict, Violation};
use crate::check::model::Change;

const UNDECIDED_PER_MILLE_MAX: u64 = 1;

const PARTITIONS_MIN: u64 = 1_000;

/// Counts of the partitions checked.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PartitionCounts {
    /// All partitions.
    pub partitions: u64,
    /// The partitions whose search reached its limit of tries.
    pub undecided: u64,
}

impl PartitionCounts {
    /// Adds the counts of another run.
    pub(crate) const fn add(&mut self, other: Self) {
        self.partitions += other.partitions;
        self.undecided += other.undecided;
    }

    /// Whether few enough partitions are undecided, or the sample is too small to tell.
    #[must_use]
    pub const fn is_decided(&self) -> bool {
        let is_small = self.partitions < PARTITIONS_MIN;
        is_small || self.undecided * 1_000 < self.partitions * UNDECIDED_PER_MILLE_MAX
    }
}

impl std::fmt::Display for PartitionCounts {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let milli_percent = self.undecided * 100_000 / self.partitions.max(1);
        write!(
            f,
            "black box: {} partitions, {} undecided ({}.{:03} %)",
            self.partitions,
            self.undecided,
            milli_percent / 1_000,
            milli_percent % 1_000
        )
    }
}

/// Searches for a linearization of each partition, trying the order of `changes` first. With
/// `single_partition`, the whole history is one partition. Adds the partitions to `counts`.
///
/// # Errors
/// Fails with L1 or L2 if a partition is not linearizable.
pub fn check(
    history: &History,
    clocks: &Clocks,
    changes: &[Change],
    single_partition: bool,
    counts: &mut PartitionCounts,
) -> Verdict {
    let prepared = Prepared::new(history, clocks, single_partition, Inference::Full);
    let guide = Guide::new(&prepared, changes, single_partition);
    for (&top, ops) in &prepared.partitions {
        counts.partitions += 1;
        match Search::new(&prepared, ops).run(guide.changes_in(top)) {
            Outcome::Linearizable => {}
            Outcome::Undecided => counts.undecided += 1,
            Outcome::NotLinearizable(_) => {
                let path = prepared.interner.info(top).path.clone();
                let (id, description) =
                    explain::describe_violation(history, clocks, single_partition, &path);
                return Err(Violation::new(id, &[], description));
            }
        }
    }
    Ok(())
}
