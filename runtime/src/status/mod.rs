//! Point-in-time reports about a member, for statistics and health endpoints.

pub(crate) mod diagnostics;
pub(crate) mod progress;
pub(crate) mod traffic;
pub(crate) mod view;
