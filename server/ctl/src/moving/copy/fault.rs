//! The two ways in which work on the copy fails.

use crate::error::Error;

pub(super) enum Fault {
    /// The copy can no longer become exact.
    Broken(String),
    /// The copy is intact, and continues once an outage ends or the operator removes the cause.
    Stalled(Error),
}

impl From<Error> for Fault {
    fn from(error: Error) -> Self {
        Self::Stalled(error)
    }
}
