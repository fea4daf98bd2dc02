//! The clients of `calm` that have one job each: the holders of leases, and the operator of a move.

use std::sync::Arc;
use std::time::Duration;

use quorate_core::Index;
use quorate_core::store::v3::{Call, MoveRole, MoveState, Request};
use quorate_core::store::{Command, Operation};

use super::PlannedRequest;
use crate::rng::Draw;

const TTL: i64 = 5;
pub(crate) const HOLDER_PAUSE: Duration = Duration::from_millis(500);

/// The pauses between two steps of a move. The longest outlasts a holder's TTL.
pub(crate) const MOVER_PAUSE_MILLIS: [u64; 4] = [200, 1_500, 3_000, 7_000];

/// The role after each epoch: `move run` claims the copy, switches to it, and back, and forth.
const ROLES: [MoveRole; 7] = [
    MoveRole::Copy,
    MoveRole::Handover,
    MoveRole::Primary,
    MoveRole::Handover,
    MoveRole::Copy,
    MoveRole::Handover,
    MoveRole::Primary,
];

/// A move may finish from this epoch on, when it has gone in both directions.
const FINISH_EPOCH_MIN: u64 = 5;

/// Renews a lease a few times, reads its TTL until it has expired, and then starts over.
#[derive(Debug, Default)]
pub(super) struct Holder {
    renewals_left: u64,
}

impl Holder {
    /// `lease` is the one that it last saw alive.
    pub(super) fn next(
        &mut self,
        lease: Option<i64>,
        move_state: Option<MoveState>,
        tag: String,
        draw: &mut Draw,
    ) -> PlannedRequest {
        let Some(id) = lease else {
            self.renewals_left = *draw.pick(&[0, 2, 14, 1_000]);
            // The checkers find a grant in the log by its user.
            return write(Some(tag), Request::Grant { id: 0, ttl: TTL }, None);
        };
        // Until this cluster is the primary, the keepalives go to etcd.
        let is_at_etcd = move_state.is_some_and(|it| it.role != MoveRole::Primary);
        if is_at_etcd || self.renewals_left == 0 {
            return write(None, Request::TimeToLive { id, keys: false }, None);
        }
        self.renewals_left -= 1;
        write(None, Request::KeepAlive(id), None)
    }
}

/// The step of a move that follows `state`, which was read at the auth version `admitted`.
pub(super) fn step_move(state: MoveState, admitted: Index, draw: &mut Draw) -> PlannedRequest {
    let role = usize::try_from(state.epoch).map_or(None, |epoch| ROLES.get(epoch));
    let role = role.filter(|_| state.epoch < FINISH_EPOCH_MIN || draw.percent(60));
    let next = role.map(|&role| state.next(role, 1));
    write(None, Request::Move(next), Some(admitted))
}

fn write(user: Option<String>, request: Request, admitted: Option<Index>) -> PlannedRequest {
    PlannedRequest::Write(Arc::new(Command {
        client: None,
        admitted,
        operation: Operation::V3(Box::new(Call { user, request })),
    }))
}
