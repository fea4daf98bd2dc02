//! Checks and records that look at a run without changing it.

pub(super) mod coverage;
pub(super) mod power_cuts;
mod summary;
mod survivors;
pub(super) mod timeline;
pub(super) mod watchdog;
