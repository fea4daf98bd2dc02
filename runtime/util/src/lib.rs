//! Small helpers that several of quorate's crates need. They are a crate of their own, so that
//! the client does not depend on the storage code.
//!
//! This crate is internal to quorate, and promises nothing: any release may change its API.

#![forbid(unsafe_code)]

pub mod accept;
pub mod activity;
pub mod addresses;
mod backoff;
pub mod dates;
mod dns_cache;
pub mod encoding;
pub mod endpoint;
pub mod files;
mod log_throttle;
pub mod memory;
pub mod random;
pub mod sync;
pub mod task;
pub mod tcp;
pub mod text;
pub mod values;
pub mod zones;

pub use backoff::Backoff;
pub use dns_cache::DnsCache;
pub use log_throttle::LogThrottle;
