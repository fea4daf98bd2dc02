//! The crate's error. It is opaque, so that the server's own errors can change.

use std::io;

use quorate::config::UsageError;
use quorate::server::ServeError;

/// Why a [`TestServer`](crate::TestServer) failed to start, or failed while it ran.
#[derive(Debug, thiserror::Error)]
#[error(transparent)]
pub struct Error(#[from] Cause);

#[derive(Debug, thiserror::Error)]
pub(crate) enum Cause {
    #[error(transparent)]
    Flags(UsageError),
    #[error("a test server cannot run with {0}")]
    Unsupported(&'static str),
    #[error("cannot start the test server: {0}")]
    Start(ServeError),
    #[error(transparent)]
    Server(ServeError),
    #[error("cannot {0} for the test server: {1}")]
    System(&'static str, io::Error),
    #[error("the test server's thread panicked")]
    Panic,
}
