//! Ways to find and minimize failing runs.

pub mod exhaustive;
#[doc(hidden)]
pub mod progress;
pub mod shrink;
pub mod sweep;
