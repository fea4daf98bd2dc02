//! Keys and leases expire neither early nor late.

pub(crate) mod cluster_time;
pub mod ttl;
