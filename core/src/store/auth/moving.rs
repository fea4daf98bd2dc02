//! Stores the state of a move from etcd, and decides which writes it allows.
//!
//! The state shares its version with the users and roles. So a write that a lagging member has
//! admitted in an earlier role or epoch is refused when it is applied.

use alloc::sync::Arc;

use super::{Auth, record};
use crate::ids::Index;
use crate::protocol::v3::{MoveRole, MoveState};
use crate::store::tracker::ChangeTracker;
use crate::store::{Row, RowKey, SystemTable, reserved};

/// The name of the row in [`SystemTable::Auth`].
pub(in crate::store) const MOVE_ROW: &[u8] = b"/move";

impl Auth {
    /// The state of the move, if the cluster was restored for one that has not finished.
    #[must_use]
    pub const fn move_state(&self) -> Option<MoveState> {
        self.move_state
    }

    /// Whether a move allows a write. `epoch` is that of a replayed write, and `None` for a
    /// client's. A copy takes only the former, and any other cluster only the latter.
    #[must_use]
    pub fn move_allows(&self, epoch: Option<u64>) -> bool {
        let copy = self.move_state.filter(|it| it.role == MoveRole::Copy);
        copy.map(|it| it.epoch) == epoch
    }

    /// One expiry in a copy would take the revision of another write of etcd.
    pub(crate) fn suspends_expiry(&self) -> bool {
        self.move_state.is_some_and(MoveState::suspends_expiry)
    }

    pub(in crate::store) fn set_move_state(
        self: &mut Arc<Self>,
        tracker: &mut ChangeTracker,
        new: Option<MoveState>,
        at: Index,
    ) {
        self.change(tracker, &[], at);
        let old = core::mem::replace(&mut Arc::make_mut(self).move_state, new);
        assert!(old.is_some(), "only a restore begins a move");
        let [old, new] = [old, new].map(|it| it.as_ref().map(reserved::row));
        record(tracker, SystemTable::Auth.key(MOVE_ROW), old, new);
    }

    pub(super) fn move_row(&self) -> Option<(RowKey, Row)> {
        let row = reserved::row(&self.move_state?);
        Some((SystemTable::Auth.key(MOVE_ROW), row))
    }
}
