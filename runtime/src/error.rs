//! Errors that prevent a member from starting, or stop a running one.

pub use quorate_storage::error::{Damage, StartError};
use thiserror::Error;

/// Why a running member stopped by itself. The next start verifies its files.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum Fatal {
    /// A WAL write or sync failed. It must not be retried, because the state on disk is unknown.
    /// Or files are corrupt or missing at a stop, and cannot be repaired. Or another cluster has
    /// replaced this one, which [`Node::replaced_by`](crate::Node::replaced_by) tells apart.
    #[error("{0}")]
    Log(String),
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
