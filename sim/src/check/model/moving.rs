//! A move from etcd in the model. Its state is part of the permissions, and has their version.

use quorate_core::ClusterTime;
use quorate_core::membership::ClusterFormat;
use quorate_core::raft::Payload;
use quorate_core::store::v3::{Error, MoveRole, MoveState, Reply};

use super::Model;
use crate::marks::Mark;

impl Model {
    /// Applies the first entry, which stands for the restore of an empty store for a move.
    pub(crate) fn restore_for_move(&mut self) {
        self.format = ClusterFormat::V3;
        self.v3.restart(self.current_entry(), 1);
        self.set_move_state(Some(MoveState::RESTORED));
        self.apply(ClusterTime::ZERO, &Payload::Empty);
    }

    pub(super) fn step_move(&mut self, next: Option<MoveState>) -> Result<Reply, Error> {
        self.move_state().ok_or(Error::NotCapable)?;
        let was_suspended = self.suspends_expiry();
        self.set_move_state(next);
        if was_suspended && !self.suspends_expiry() {
            // Every lease gets its full TTL, since its holder may just have renewed it in etcd.
            self.restart_leases(ClusterTime::ZERO);
        }
        self.marks.add_if(next.is_none(), Mark::MoveFinished);
        Ok(Reply::Done)
    }

    pub(crate) fn suspends_expiry(&self) -> bool {
        (self.move_state()).is_some_and(|it| it.role != MoveRole::Primary)
    }

    fn move_state(&self) -> Option<MoveState> {
        self.grants.last()?.move_state
    }

    fn set_move_state(&mut self, state: Option<MoveState>) {
        self.authorize(&[]);
        self.grants.last_mut().expect("just added").move_state = state;
    }
}
