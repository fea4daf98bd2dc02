//! Keeps the arguments and variables of a start, to find out what a restart would make of them.

use std::ffi::OsString;
use std::fmt;

use super::{Invocation, Settings, UsageError, parse};

/// They may hold secrets, and say nothing that the parsed options do not. So they are neither
/// printed nor compared.
#[derive(Clone)]
pub struct Sources {
    pub(super) arguments: Vec<OsString>,
    pub(super) environment: Vec<(OsString, OsString)>,
}

impl Sources {
    /// Reads the configuration file and the JWT key again, and resolves listen URLs. Blocks.
    pub fn parse(&self) -> Result<Settings, UsageError> {
        match parse(self.arguments.clone(), self.environment.clone())? {
            Invocation::Serve(options) => Ok(Settings::from(&*options)),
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

impl PartialEq for Sources {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Eq for Sources {}
