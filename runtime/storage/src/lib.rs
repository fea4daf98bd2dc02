//! A member's files, and the workers that write them. The same code runs in production and in the
//! simulator: all I/O goes through a [`FileSystem`](disk::FileSystem), and each worker takes one
//! step at a time, on whichever thread calls it.
//!
//! A *checkpoint* saves the store's changed rows in the *tables*, their large values in *value
//! files*, and past events in immutable history files, called *slices*. A *packed* row or event
//! has references in place of its large values. A *collection* frees the values that nothing refers
//! to any more. The *driver* is the event loop that owns the replica and sends work to the workers.
//!
//! Modules import only from rows below their own:
//!
//! | Module | Job |
//! |---|---|
//! | `workers` | Writes the WAL and checkpoints; frees space, scrubs and purges |
//! | `shared` | The state that the workers share, and their messages |
//! | `recovery`, `collector` | Verifies a directory at startup; frees and repairs value files |
//! | `snapshot` | Reads a checkpoint as a snapshot, and installs one |
//! | `tables`, `load`, `history`, `backup_log` | The kinds of data on disk |
//! | `layout`, `format_gate`, `reserve`, `values`, `files` | Their files |
//! | `disk`, `rows` | The traits for the file system and the table store; `os` implements them |
//!
//! This crate is internal to quorate, and promises nothing: any release may change its API.

#![forbid(unsafe_code)]

pub mod backup_log;
mod collector;
pub mod disk;
pub mod error;
pub mod files;
pub mod format_gate;
pub mod history;
pub mod layout;
pub mod load;
pub mod log_batch;
pub mod metrics;
#[cfg(feature = "os")]
pub mod os;
mod prefill;
pub mod recovery;
mod reserve;
pub mod rows;
pub mod shared;
pub mod snapshot;
pub mod tables;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
pub mod values;
pub mod workers;
