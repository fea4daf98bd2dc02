//! Runs the suite `watchers` of `greedy`.
//!
//! `cargo bench -p quorate-benches --bench watchers [-- --stall SECONDS --stalled N]`

#[path = "greedy/main.rs"]
mod greedy;

use greedy::main;
