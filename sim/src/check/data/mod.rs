//! Copies of the data are exact, corruption is noticed, and purged values are gone.

pub(super) mod backup;
pub mod integrity;
pub(super) mod lost_history;
pub(super) mod purge;
mod restored;
pub(crate) mod transfer;
