//! Decides which of two forced survivors stops, if they could not see each other when they started.
//!
//! A survivor keeps querying its former peers while it is alone. It stops only itself, and never
//! another process, so a query cannot harm a cluster. Both sides compare the same [`Standing`]s in
//! the same order, so they do not both stop.

use alloc::vec::Vec;

use serde::{Deserialize, Serialize};

/// What a forced survivor reports about its cluster. It is part of the peer protocol.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Standing {
    /// The IDs of the clusters that it has replaced, in this recovery and in earlier ones.
    pub replaced: Vec<u64>,
    /// Whether another member has joined.
    pub has_regrown: bool,
    /// Whether the survivor has left the peer URLs at which its former peers look for it.
    pub has_moved: bool,
    /// The v2 index up to which it has the old cluster's writes.
    pub index: u64,
}

impl Standing {
    /// Whether the survivor of the cluster `own_id` must stop, because a former peer serves the
    /// forced cluster `other_id`. That one reports no standing if a release up to 0.6.0 forced it.
    #[must_use]
    pub fn yields_to(&self, own_id: u64, other_id: u64, other: Option<&Self>) -> bool {
        // Stopping one member would not stop a regrown cluster. A member of a replaced cluster
        // stops when it dials this one.
        if self.has_regrown || own_id == other_id || self.replaced.contains(&other_id) {
            return false;
        }
        // Without a standing, it queries no former peer, and so would never stop.
        other
            .is_none_or(|it| it.replaced.contains(&own_id) || it.rank(other_id) > self.rank(own_id))
    }

    /// A survivor that has moved must lose, because the other one cannot find it.
    const fn rank(&self, cluster_id: u64) -> (bool, bool, u64, u64) {
        (self.has_regrown, !self.has_moved, self.index, cluster_id)
    }
}
