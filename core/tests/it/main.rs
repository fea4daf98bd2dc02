//! Core's integration tests: golden scripts, the Raft paper, model comparisons, corruption, and
//! repository rules.

#![allow(
    clippy::unwrap_used,
    reason = "a panic in a test is the report of its failure"
)]

mod availability;
mod bootstrap;
mod chaos;
mod cluster;
mod codec;
mod forwarding;
mod hostile;
mod membership;
mod model;
mod paper;
mod peers;
mod replica;
mod replica_set;
mod scripts;
mod snapshots;
mod store;
mod store_against_model;
mod structure;
mod tidy;
mod ttl;
mod v3;
mod wal;
