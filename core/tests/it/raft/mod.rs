//! Tests of the Raft state machine alone, without a store.

mod arbitrary_messages;
mod cluster;
mod cluster_time;
mod invalid_messages;
mod paper;
mod repair;
mod scripts;
