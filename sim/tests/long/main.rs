//! The simulator's tests that are too slow for a plain `cargo test`.

mod exhaust;
mod regressions;
mod store;
