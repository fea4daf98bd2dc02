//! Raft's invariants: one leader, equal logs, durable commits and intersecting quorums.

pub mod durability;
pub mod election;
pub mod log;
pub(crate) mod membership;
pub(super) mod read_quorum;
