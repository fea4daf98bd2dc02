//! Benchmark fixtures: commands, stores, replicas, files, HTTP load and server processes.
#![forbid(unsafe_code)]

pub mod cluster;
pub mod compare;
pub mod files;
pub mod fixture;
pub mod load;
pub mod server;
