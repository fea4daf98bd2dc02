//! The requests and responses of the v3 API, and the checks that need no state.

mod flat;
mod moving;
mod request;
mod response;
mod validate;

pub use moving::{MoveRole, MoveState};
pub use request::{
    Call, Compare, DEPTH_MAX, Delete, KEY_BYTES_MAX, KeyRange, Op, Put, Range, Relation, Request,
    SortBy, TTL_MAX, Target, Txn, Watch,
};
pub use response::{Error, KeyValue, OpResult, Reply};
pub(crate) use validate::{check_key, ensure};
