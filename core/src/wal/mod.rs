//! The write-ahead log (WAL) and quorate's other checksummed files.
//!
//! All I/O is synchronous and goes through [`Files`], so the simulator can inject sector faults.
//!
//! | File | Contents |
//! |---|---|
//! | `wal.0000000007` | A segment: an opening record, one record per sync, a closing record |
//! | `wal.segments` | The ordered segment list, and the state at the start of the log |
//! | `wal.seals` | The seal: the end of the log when it was last idle, or entered a segment |
//! | `slice.<revision>.<sub>` | A history slice; see [`slice`](mod@slice) |
//! | Others | Metadata, replaced atomically; see [`metadata_file`] |
//!
//! A segment's *generation* is the number in its name. It is *listed* while the segment list names
//! it, *ready* while it is preallocated but unused, and *active* while it is being written.
//!
//! - Each frame's checksum covers its contents **and location** (file or segment generation, and
//!   offset). Segments are recycled without clearing, because their old frames no longer verify.
//! - One sync writes one record. An invalid record is therefore an unacknowledged torn write if no
//!   valid record follows it, and corruption otherwise.
//! - Every record repeats the term, vote, write number, last entry ID and a chain hash of earlier
//!   batches, so any surviving record shows how far the log reached.
//! - A segment is listed before it is written, and closed before the next is written, so recovery
//!   detects missing and truncated segments.
//! - Recovery is read-only. [`Recovered::beside`] reconciles its result with the tables, and
//!   [`Wal::resume_with`] reopens the log for writing.

mod disk;
mod error;
mod files;
mod frame;
mod list;
mod memory;
pub mod metadata_file;
mod pool;
mod rebuild;
mod record;
mod recover;
mod scrub;
mod seals;
mod segment;
pub mod slice;
mod tail;
mod writer;

pub use error::WalError;
pub use files::{FileError, Files};
pub use memory::MemoryFiles;
pub use recover::{Damage, Recovered, Torn};
pub use scrub::Scrub;
pub use tail::{LogMismatch, Tail};
pub use writer::{LogPurge, Wal, WalLimits};
