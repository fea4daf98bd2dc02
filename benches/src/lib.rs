//! Shared benchmark code: arguments, commands, stores, replicas, loads and server processes.
#![forbid(unsafe_code)]

pub mod arguments;
pub mod cluster;
pub mod fixture;
pub mod load;
pub mod server;
