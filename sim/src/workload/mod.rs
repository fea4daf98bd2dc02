//! Simulated clients and the operations they issue.

mod boundaries;
pub mod client;
mod generator;
pub(crate) mod roles;
pub(crate) mod session;
pub(crate) mod tenants;
pub(crate) mod v3;

pub use generator::*;

pub use crate::options::mix::{Kind, Mix};
