//! A healthy majority serves every request.

pub(super) mod failover;
pub mod forwarding;
pub(super) mod late_rounds;
pub mod leadership;
pub mod liveness;
pub mod read_rounds;
pub(crate) mod service;
