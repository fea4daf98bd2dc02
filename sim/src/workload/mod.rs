//! Simulated clients and the operations they issue.

pub mod client;
mod generator;

pub use generator::*;
