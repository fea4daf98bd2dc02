//! Endpoints for operators and monitoring systems.

pub mod debug;
pub mod health;
pub mod metrics;
