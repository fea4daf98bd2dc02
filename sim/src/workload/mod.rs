//! Simulated clients and the operations they issue.

mod boundaries;
pub mod client;
mod generator;

pub use generator::*;
