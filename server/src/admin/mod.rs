//! Endpoints for operators and monitoring systems.

pub(crate) mod backup;
pub(crate) mod backup_log;
pub mod debug;
pub(crate) mod du;
#[doc(hidden)]
pub mod findings;
pub mod health;
pub(crate) mod history;
pub(crate) mod limits;
pub mod metrics;
mod own_health;
pub mod purge;
pub mod status;
pub(crate) mod top;
pub(crate) mod traffic;
