//! The events of a run, and its records: hash, text log, timeline and coverage. Recording never
//! changes a run (X5).

mod compat;
pub mod coverage;
pub mod event;
mod hash;
pub mod labels;
pub mod log;
pub mod timeline;

pub use hash::*;
