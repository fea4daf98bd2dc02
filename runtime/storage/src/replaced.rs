//! The file that keeps a member from starting once another cluster has replaced its own.
//!
//! Nothing else in the directory changes, because it may have the only copy of the last writes.

use quorate_core::start::Replacement;
use serde::{Deserialize, Serialize};

use crate::error::StartError;
use crate::layout::{Layout, REPLACED};

/// The cluster that has replaced this one.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Successor {
    /// Its ID.
    pub cluster_id: u64,
    /// The name of its only initial member.
    pub initial_member: String,
}

impl Successor {
    /// Describes a cluster.
    #[must_use]
    pub const fn new(cluster_id: u64, initial_member: String) -> Self {
        Self {
            cluster_id,
            initial_member,
        }
    }
}

/// Durably records the successor, in the space of the reserve if the disk is full.
pub fn mark(layout: &Layout, successor: &Successor) -> Result<(), StartError> {
    layout.with_reserve(|| layout.store(REPLACED, successor))
}

/// The record, if the file exists. A corrupt one counts too.
pub fn read(layout: &Layout) -> Result<Option<Replacement>, StartError> {
    if !layout.has(REPLACED)? {
        return Ok(None);
    }
    let successor = layout.load::<Successor>(REPLACED);
    Ok(Some(successor.as_ref().map(describe).unwrap_or_default()))
}

/// A successor as the decision to start sees it.
#[must_use]
pub fn describe(successor: &Successor) -> Replacement {
    let mut replacement = Replacement::default();
    replacement.cluster_id = Some(successor.cluster_id);
    replacement.initial_member = successor.initial_member.clone();
    replacement
}
