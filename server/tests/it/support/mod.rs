//! Servers, clusters and clients that the tests share.

pub(crate) mod authority;
pub(crate) mod backup;
pub(crate) mod blocking;
pub(crate) mod caller;
pub(crate) mod client;
pub(crate) mod cluster;
pub(crate) mod exposition;
pub(crate) mod harness;
pub(crate) mod process;
