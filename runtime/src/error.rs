//! Errors that prevent a member from starting, or stop a running one.

pub use quorate_storage::error::{Damage, StartError};
use quorate_storage::replaced::{Successor, describe};
use thiserror::Error;

/// Why a running member stopped with an error. After a failure, the next start verifies its files.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[non_exhaustive]
pub enum StopError {
    /// Another cluster has replaced the member's. Its data is kept, but it does not start again.
    #[error("{}", describe(.0).explain())]
    Replaced(Successor),
    /// A WAL write or sync failed. It must not be retried, because the state on disk is unknown.
    /// Or files are corrupt or missing at a stop, and cannot be repaired.
    #[error("{0}")]
    Storage(String),
    /// A thread panicked, which is a bug. The member stops rather than run without that thread.
    #[error("the {thread} thread panicked: {message}")]
    Panic {
        /// The thread's name.
        thread: &'static str,
        /// The panic message.
        message: String,
    },
    /// The final checkpoint timed out. Nothing is lost, because the WAL holds its changes.
    #[error("the final checkpoint timed out after {seconds} s; its changes remain in the WAL")]
    Stuck {
        /// The timeout.
        seconds: u64,
    },
}
