//! The state of a cluster that was restored for a move from etcd.

use serde::{Deserialize, Serialize};

/// A cluster's part in a move. Variants are stored, so they are only appended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum MoveRole {
    /// It takes only the writes that the move replays from etcd, and expires nothing.
    Copy,
    /// It serves clients, but expires nothing, because the holders of leases may not reach it.
    Handover,
    /// It serves clients, and the move replays their writes into etcd.
    Primary,
}

/// The state of a move. Only a restore can create one, and once it has ended, it cannot return.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MoveState {
    /// The cluster's part.
    pub role: MoveRole,
    /// Identifies the process that directs the move. It is 0 until there is one.
    pub owner: u64,
    /// Counts the changes of this state. A replayed write names it, so raising it keeps a write
    /// with an unknown outcome from being applied later.
    pub epoch: u64,
}

impl MoveState {
    /// The state after a restore.
    pub const RESTORED: Self = Self {
        role: MoveRole::Copy,
        owner: 0,
        epoch: 0,
    };

    /// The state in the next epoch.
    #[must_use]
    pub const fn next(self, role: MoveRole, owner: u64) -> Self {
        Self {
            role,
            owner,
            epoch: self.epoch.wrapping_add(1),
        }
    }

    pub(crate) const fn suspends_expiry(self) -> bool {
        match self.role {
            MoveRole::Copy | MoveRole::Handover => true,
            MoveRole::Primary => false,
        }
    }
}
