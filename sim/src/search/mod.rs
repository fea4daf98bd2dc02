//! Ways to find and minimize failing runs.

pub mod exhaustive;
pub mod progress;
pub mod shrink;
pub mod sweep;
