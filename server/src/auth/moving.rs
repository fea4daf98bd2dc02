//! Refuses the writes that an unfinished move from etcd could not replay.

use http::StatusCode;
use quorate_core::store::Auth;

use crate::http::reply::Failure;

pub(crate) const ONLY_V3: &str = "this cluster is in a move from etcd, which replays only \
    ordinary v3 writes; this request works after `quoratectl move finish`";

pub(crate) fn refuse_during_move(auth: &Auth) -> Result<(), Failure> {
    match auth.move_state() {
        Some(_) => Err(Failure::new(StatusCode::CONFLICT, ONLY_V3)),
        None => Ok(()),
    }
}
