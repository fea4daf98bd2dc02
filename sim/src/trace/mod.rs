//! The events of a run, and its hash, text log, timeline and coverage, which never change it (X5).

pub mod coverage;
pub mod event;
mod hash;
pub mod labels;
pub mod log;
pub(crate) mod readable;
pub mod timeline;

pub(crate) use hash::*;
