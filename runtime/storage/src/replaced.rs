//! The record that keeps a member from starting once another cluster has replaced its own.
//!
//! It is appended to the file `identity`, without which no member starts, so deleting a file cannot
//! undo it. The file `replaced` repeats it for releases 0.5.0 and 0.6.0, which write and read only
//! that. The type parameter `I` is the identity, which the runtime defines.
//!
//! Nothing else in the directory changes, because it may have the only copy of the last writes.

use quorate_core::start::Replacement;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::error::StartError;
use crate::layout::{IDENTITY, Layout, REPLACED};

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
pub fn mark<I: Serialize + DeserializeOwned>(
    layout: &Layout,
    successor: &Successor,
) -> Result<(), StartError> {
    layout.with_reserve(|| layout.store(REPLACED, successor))?;
    let identity: I = identity(layout)?;
    layout.with_reserve(|| layout.store(IDENTITY, &(&identity, successor)))
}

/// Removes the record, once the member has been forced into a new cluster.
pub fn clear<I: Serialize + DeserializeOwned>(layout: &Layout) -> Result<(), StartError> {
    if let (identity, Some(_)) = layout.load_with_trailer::<I, Successor>(IDENTITY)? {
        layout.store(IDENTITY, &identity)?;
    }
    layout.remove_file(REPLACED)
}

/// The member's identity, whether or not the record follows it.
pub fn identity<I: DeserializeOwned>(layout: &Layout) -> Result<I, StartError> {
    let (identity, _) = layout.load_with_trailer::<I, Successor>(IDENTITY)?;
    Ok(identity)
}

/// The record, if either file has it. A corrupt `replaced` counts too.
pub fn read<I: DeserializeOwned>(layout: &Layout) -> Result<Option<Replacement>, StartError> {
    // A corrupt identity stops the start by itself.
    if let Ok((_, Some(successor))) = layout.load_with_trailer::<I, Successor>(IDENTITY) {
        return Ok(Some(describe(&successor)));
    }
    if !layout.has(REPLACED)? {
        return Ok(None);
    }
    let successor = layout.load::<Successor>(REPLACED);
    Ok(Some(successor.as_ref().map(describe).unwrap_or_default()))
}

/// A successor as the decision to start sees it.
#[must_use]
pub fn describe(successor: &Successor) -> Replacement {
    Replacement {
        cluster_id: Some(successor.cluster_id),
        initial_member: successor.initial_member.clone(),
    }
}
