//! Fast tests that the programs are wired together, which a plain `cargo test` runs. A test of a
//! feature belongs in `../it`.

mod cluster;
mod ctl;
mod process;
#[path = "../it/support/mod.rs"]
#[expect(dead_code, reason = "`it` uses the rest")]
mod support;
mod transcripts;
mod v3;
