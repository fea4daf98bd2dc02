//! The simulated environment of a member: clock, network, disk and stored data.

pub(crate) mod bandwidth;
pub mod clock;
pub mod disk;
pub(crate) mod file_system;
pub mod network;
pub mod process;
pub mod tables;
