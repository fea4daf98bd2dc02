//! All members and clients see one order of changes.

pub mod events;
pub(crate) mod hashes;
pub mod linearizability;
pub mod state;
pub mod watch;
