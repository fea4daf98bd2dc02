//! Names and types from earlier releases, kept so that programs written against them still compile.

pub use quorate_util::{DnsCache as Names, LogThrottle as News};

use crate::error::{Fatal, StopError};
use crate::lifecycle::Running;
pub use crate::storage::directory::state::is_initialized as is_born;

/// The nearest released variant is the one for a data directory that must not be used further.
impl From<StopError> for Fatal {
    fn from(error: StopError) -> Self {
        match error {
            StopError::Fatal(fatal) => fatal,
            StopError::Replaced(_) => Self::Log(error.to_string()),
        }
    }
}

impl Running {
    /// Like [`Running::wait`], with the older error type.
    ///
    /// # Errors
    /// The error that stopped the member. One that [`Fatal`] lacks becomes [`Fatal::Log`].
    ///
    /// # Panics
    /// If called after either has returned.
    pub async fn ended(&mut self) -> Result<(), Fatal> {
        Ok(self.wait().await?)
    }
}
