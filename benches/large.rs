//! Runs the suite `large` of `greedy`.
//!
//! `cargo bench -p quorate-benches --bench large [-- --only TEXT --percent N --program PATH]`

#[path = "greedy/main.rs"]
mod greedy;

use greedy::main;
