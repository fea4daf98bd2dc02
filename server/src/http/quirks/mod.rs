//! Stream adapters that correct the behavior of hyper and h2 from outside.

pub(super) mod authority;
mod backlog;
mod bandwidth_ping;
pub(crate) mod lenient;
pub(super) mod pacing;
pub(super) mod windows;
