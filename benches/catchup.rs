//! Runs the suite `catchup` of `greedy`.
//!
//! `cargo bench -p quorate-benches --bench catchup [-- --keys N --rate N]`

#[path = "greedy/main.rs"]
mod greedy;

use greedy::main;
