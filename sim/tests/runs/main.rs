//! Tests that run whole simulations, or use their reference model.
//!
//! Keep such tests here. As a unit test, each would make the compiler optimize the whole simulator
//! a second time.

mod cli;
mod diagram;
mod exhaust;
mod plans;
mod seeds;
mod store;
