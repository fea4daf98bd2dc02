//! Settings added after version 0.1.0.
//!
//! Callers can construct [`Options`](super::Options), so it cannot gain fields. These settings
//! travel in a private field of its `cluster` instead.

use super::flags::Flags;
use super::{UsageError, values};

/// Further validated settings; see [`Options::extended`](super::Options::extended).
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Extended {
    /// The quota for live data in bytes, unless it is disabled.
    pub quota_bytes: Option<u64>,
}

impl Extended {
    pub(super) fn check(flags: &Flags) -> Result<Self, UsageError> {
        Ok(Self {
            quota_bytes: flags.read("quota-backend-bytes", values::quota)?,
        })
    }
}
