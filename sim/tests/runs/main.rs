//! Tests that run whole simulations, and are fast enough for a plain `cargo test`.
//!
//! Keep such tests here. As a unit test, each would make the compiler optimize the whole simulator
//! a second time.

mod cli;
mod diagram;
mod plans;
mod seeds;
mod support;
