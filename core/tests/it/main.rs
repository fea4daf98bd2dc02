//! Core's integration tests, and checks of the repository's rules.

#![allow(
    clippy::unwrap_used,
    reason = "a panic in a test is the report of its failure"
)]

mod admission;
mod bootstrap;
mod codec;
mod fixtures;
mod golden;
mod harness;
mod raft;
mod replica;
mod snapshot;
mod space;
mod store;
mod structure;
mod tidy;
mod v3;
mod wal;
