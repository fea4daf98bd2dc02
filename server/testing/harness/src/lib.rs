//! The helpers that quorate's own tests and benchmarks share. This crate is not published, and
//! promises nothing. Extend it instead of writing another one of these:
//!
//! | Need | Helper |
//! |---|---|
//! | A cluster of quorate or etcd processes | [`Cluster`], or a single [`Member`] |
//! | Any other process, killed on drop | [`Process`] |
//! | A port for a process | [`free_address`] |
//! | Waiting for a condition | [`Wait`] |
//! | HTTP/1.1 | [`http::Client`], or [`blocking`] outside async code |
//!
//! `quorate-testing` starts a member in the test's own process.

#![forbid(unsafe_code)]

pub mod blocking;
mod cluster;
pub mod http;
mod member;
mod ports;
mod process;
mod wait;

pub use cluster::Cluster;
pub use member::Member;
pub use ports::free_address;
pub use process::{Process, Signal, cargo, memory};
pub use wait::{TimedOut, Wait};
