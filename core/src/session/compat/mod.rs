//! Released types that the server no longer uses.

pub(super) mod memory_budget;
pub(super) mod stream_limit;
