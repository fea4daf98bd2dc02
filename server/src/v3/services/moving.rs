//! The methods of the Migration service with which `quoratectl move` keeps a copy of etcd.

use futures_util::future::join_all;
use quorate_core::session::{Need, Permit};
use quorate_core::store::Auth;
use quorate_core::store::v3::{MoveRole, MoveState, OpResult, Request};
use quorate_proto as pb;
use tonic::Result;

use super::kv;
use crate::auth::driver;
use crate::auth::passwords::is_own_hash;
use crate::v3::call::Call;
use crate::v3::error;
use crate::v3::execute::completion;

/// Each transaction takes a place in the member's queues.
const REPLAYED_MAX: usize = 512;

pub(crate) async fn change(call: &Call, request: pb::MoveRequest) -> Result<pb::MoveResponse> {
    call.node.catch_up().await.map_err(error::from_request)?;
    let submit = |permit: Permit| async move {
        let Some(change) = (permit.auth().move_state()).and_then(|it| decide(it, request)) else {
            return Ok(());
        };
        let (change, admitted) = permit.into_call(change);
        call.node.v3(change, admitted).await.map(drop)
    };
    let result = driver::run(&call.node, &call.caller, Need::Root, submit, completion).await?;
    result.map_err(error::from_v3)?;
    Ok(describe(call, &call.node.auth()))
}

fn decide(state: MoveState, request: pb::MoveRequest) -> Option<Request> {
    let role = match request.role() {
        pb::MoveRole::Unchanged => return None,
        pb::MoveRole::Finished => return Some(Request::Move(None)),
        pb::MoveRole::Copy => MoveRole::Copy,
        pb::MoveRole::Handover => MoveRole::Handover,
        pb::MoveRole::Primary => MoveRole::Primary,
    };
    (request.epoch == state.epoch).then(|| Request::Move(Some(state.next(role, request.owner))))
}

fn describe(call: &Call, auth: &Auth) -> pb::MoveResponse {
    let state = auth.move_state();
    let role = match state.map(|it| it.role) {
        None => pb::MoveRole::Finished,
        Some(MoveRole::Copy) => pb::MoveRole::Copy,
        Some(MoveRole::Handover) => pb::MoveRole::Handover,
        Some(_) => pb::MoveRole::Primary,
    };
    let users = auth.users().iter();
    let own_passwords = users.filter(|(_, user)| is_own_hash(&user.password));
    pb::MoveResponse {
        header: call.local_header(),
        role: role.into(),
        owner: state.map_or(0, |it| it.owner),
        epoch: state.map_or(0, |it| it.epoch),
        own_passwords: own_passwords.map(|(name, _)| name.clone()).collect(),
    }
}

/// As separate calls, the transactions would overtake each other, and each that came early would
/// have to be sent again.
pub(crate) async fn replay(call: &Call, request: pb::ReplayRequest) -> Result<pb::ReplayResponse> {
    let epoch = call.move_epoch;
    let epoch = epoch.ok_or_else(|| error::invalid("a replay needs the epoch of its move"))?;
    driver::admit(&call.node, &call.caller, Need::Replay(epoch)).await?;
    if request.txns.len() > REPLAYED_MAX {
        return Err(error::invalid("request is too large"));
    }
    let apply = |txn| async {
        let done = kv::evaluate(call, pb::request_op::Request::RequestTxn(txn)).await?;
        let has_succeeded = matches!(done.result, OpResult::Txn { succeeded, .. } if succeeded);
        let header = done.header.filter(|_| has_succeeded);
        Ok(header.map_or(0, |it| it.revision))
    };
    let revisions = join_all(request.txns.into_iter().map(apply)).await;
    Ok(pb::ReplayResponse {
        header: call.local_header(),
        revisions: revisions.into_iter().collect::<Result<_>>()?,
    })
}
