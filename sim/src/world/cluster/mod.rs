//! Everything between the members: bootstrap, handshakes, snapshots and membership changes.

pub mod bootstrap;
pub(super) mod churn;
pub(super) mod connections;
pub(super) mod operator;
pub(super) mod roster;
pub(super) mod transfers;
