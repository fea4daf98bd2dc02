//! Core's integration tests, and checks of the repository's rules.
//!
//! The glossary of `quorate_core` defines the terms. `harness` and `raft::cluster` explain the
//! helpers, such as `deliver` and `inject`.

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
mod start;
mod store;
mod structure;
mod tidy;
mod v3;
mod wal;
