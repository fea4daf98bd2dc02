//! One member's process, as the runtime would start, drive and stop it.

pub(super) mod deferred;
mod disk_jobs;
pub(super) mod driver;
pub(super) mod host;
mod lifecycle;
pub(crate) mod node;
pub(super) mod nodes;
pub(super) mod policy;
pub(super) mod quota_alarm;
pub(super) mod slow_checkpoint;
pub(super) mod upgrade;
