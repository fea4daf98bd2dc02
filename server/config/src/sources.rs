//! Keeps the arguments and variables of a start, to find out what a restart would make of them.

use std::ffi::OsString;
use std::fmt;

use super::{Invocation, Settings, UsageError, parse};

/// The arguments and variables. They may hold secrets, so `Debug` does not print them.
#[derive(Clone)]
pub struct Sources {
    pub(super) arguments: Vec<OsString>,
    pub(super) environment: Vec<(OsString, OsString)>,
}

impl Sources {
    /// Reads the configuration file and the JWT key again, and resolves listen URLs. Blocks.
    pub fn parse(&self) -> Result<Settings, UsageError> {
        match parse(self.arguments.clone(), self.environment.clone())? {
            Invocation::Serve(settings) => Ok(*settings),
            Invocation::Gateway(_) | Invocation::Print(_) => {
                Err(UsageError::new("the arguments start no member"))
            }
        }
    }
}

impl fmt::Debug for Sources {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Sources")
    }
}
