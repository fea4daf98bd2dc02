//! Names and types from earlier releases, kept so that programs written against them still compile.

use quorate_storage::replaced::{Successor, explain};
pub use quorate_util::{DnsCache as Names, LogThrottle as News};

use crate::error::Fatal;
pub use crate::storage::directory::state::is_initialized as is_born;

/// [`Fatal`] cannot gain a variant. This one is for a data directory that must not be used further.
pub(crate) fn replaced(successor: &Successor) -> Fatal {
    Fatal::Log(explain(Some(successor)))
}
