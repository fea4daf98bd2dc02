//! Settings added after version 0.1.0.
//!
//! Callers can construct [`Options`](super::Options), so it cannot gain fields. These settings
//! travel in a private field of its `cluster` instead.

use super::UsageError;
use super::flags::Flags;

/// Further validated settings; see [`Options::extended`](super::Options::extended).
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Extended {}

impl Extended {
    pub(super) fn check(_flags: &Flags) -> Result<Self, UsageError> {
        Ok(Self {})
    }
}
