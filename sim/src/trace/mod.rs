//! Records of a run: hash, text log, timeline and coverage. Recording never changes a run (X5).

pub mod coverage;
mod hash;
pub mod labels;
pub mod log;
pub mod timeline;

pub use hash::*;
