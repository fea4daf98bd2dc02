//! A healthy majority serves every request.

pub mod forwarding;
pub mod leadership;
pub mod liveness;
pub mod read_rounds;
