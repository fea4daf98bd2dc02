//! The error of a start, and of a running server.

use std::io;

use quorate_runtime::{StartError, StopError};

use crate::bootstrap::BootstrapError;
use crate::config::UsageError;
use crate::http::BindError;
use crate::preflight::Refusal;
use crate::proxy::ProxyError;
use crate::tls::TlsError;

/// Why the server failed to start, or stopped.
#[derive(Debug, thiserror::Error)]
pub enum ServeError {
    /// The configuration is inconsistent.
    #[error(transparent)]
    Usage(#[from] UsageError),
    /// The initial members could not be determined.
    #[error(transparent)]
    Bootstrap(#[from] BootstrapError),
    /// A listen address cannot be bound.
    #[error(transparent)]
    Bind(#[from] BindError),
    /// A TLS file is missing or invalid.
    #[error(transparent)]
    Tls(#[from] TlsError),
    /// The data directory cannot be used.
    #[error(transparent)]
    Start(#[from] StartError),
    /// The proxy's TLS configuration is invalid.
    #[error(transparent)]
    Proxy(#[from] ProxyError),
    /// The member failed, or another cluster has replaced its own.
    #[error(transparent)]
    Stop(#[from] StopError),
    /// The open file limit is too low for a member.
    #[error(
        "the open file limit is {files}, but a member needs at least {least}; raise it with \
         ulimit -n or systemd's LimitNOFILE="
    )]
    Files {
        /// The current limit.
        files: usize,
        /// The minimum that a member needs.
        least: usize,
    },
    /// An operating system error.
    #[error("{0}")]
    System(#[from] io::Error),
}

impl From<Refusal> for ServeError {
    fn from(refusal: Refusal) -> Self {
        match refusal {
            Refusal::Usage(error) => error.into(),
            Refusal::Start(error) => error.into(),
        }
    }
}
