//! Endpoints for operators and monitoring systems.

pub(crate) mod backup;
pub(crate) mod backup_log;
pub mod debug;
pub mod health;
pub(crate) mod history;
pub mod metrics;
pub mod purge;
pub mod status;
