//! The disk's side of a snapshot transfer. The caller carries the frames between the members.
//!
//! Invariants:
//! - A received snapshot is used only after all of it is verified.
//! - The live tables are untouched until the WAL thread atomically switches to the new ones.

mod build;
mod incoming;
pub(crate) mod source;
mod value_list;

pub use build::{BuildError, VerifiedSnapshot};
pub use incoming::{Incoming, Installed, Next, Suspended};
pub use source::{FrameReader, Lookup, SharedLookup, SnapshotSource, Summary};
