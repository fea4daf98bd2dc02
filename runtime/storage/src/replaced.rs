//! The file that keeps a member from starting once another cluster has replaced its own.
//!
//! Nothing else in the directory changes, because it may have the only copy of the last writes.

use std::io;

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

/// Fails if the file exists, even if it is corrupt.
pub fn check(layout: &Layout) -> Result<(), StartError> {
    if !layout.has(REPLACED)? {
        return Ok(());
    }
    let cause = io::Error::other(explain(layout.load(REPLACED).ok().as_ref()));
    Err(StartError::io("start on", layout.path(), cause))
}

/// The error text, with the operator's choices. `None` is a successor whose file is unreadable.
#[must_use]
pub fn explain(successor: Option<&Successor>) -> String {
    let successor = successor.map_or_else(
        || "another cluster".to_owned(),
        |it| {
            format!(
                "cluster {:x}, started by {:?},",
                it.cluster_id, it.initial_member
            )
        },
    );
    format!(
        "{successor} has replaced this member's cluster. The data is kept, and may have writes \
         that the new cluster lacks: save them with `quoratectl snapshot save --data-dir DIR \
         FILE`. To join the new cluster, move the data directory away and run `member add` there. \
         To undo the replacement, stop the new cluster and delete the file `{REPLACED}` in each \
         old member's data directory"
    )
}
