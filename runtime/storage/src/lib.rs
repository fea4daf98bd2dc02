//! A member's files, and the workers that write them. The same code runs in production and in the
//! simulator: all I/O goes through a [`FileSystem`](disk::FileSystem), and each worker takes one
//! step at a time, on whichever thread calls it.
//!
//! The glossary of [`quorate_core`] applies. This crate adds:
//!
//! | Term | Meaning |
//! |---|---|
//! | Mail | A message to a worker or to the driver |
//! | Generation | A numbered directory of tables. Installing a snapshot creates the next |
//! | Ingestion | An atomic bulk write of sorted rows into new table files |
//! | Merge | A compaction of the tables that the caller requests |
//! | View | A read snapshot of the tables, which keeps their replaced rows on disk |
//! | Pin | To keep a checkpoint readable while it is sent as a snapshot |
//! | Rewrite | A checkpoint that writes all rows, to repair the tables from memory |
//! | Packed | Of a row or slice: has references to value files in place of its large values |
//!
//! Modules import only from those listed below them:
//!
//! | Module | Job |
//! |---|---|
//! | `workers` | Writes the WAL and checkpoints; frees space, scrubs and purges |
//! | `shared` | The state that the workers share, and their messages |
//! | `recovery`, `collector` | Verifies a directory at startup; frees and repairs value files |
//! | `replaced` | Keeps a member of a replaced cluster from starting |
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
pub mod read_ahead;
pub mod recovery;
pub mod replaced;
mod reserve;
pub mod rows;
pub mod shared;
pub mod snapshot;
pub mod sync;
pub mod tables;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
pub mod values;
pub mod workers;
