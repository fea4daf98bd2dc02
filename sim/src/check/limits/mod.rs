//! Memory, disk and traffic stay within their limits.

pub(crate) mod idle;
pub mod maintenance;
pub mod queues;
pub(crate) mod quota;
pub mod space;
pub mod traffic;
pub(super) mod views;
