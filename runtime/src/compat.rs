//! Names and types from earlier releases, kept so that programs written against them still compile.

pub use quorate_util::{DnsCache as Names, LogThrottle as News};

use crate::error::{Fatal, StopError};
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
