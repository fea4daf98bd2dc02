//! Names from earlier releases, kept so that programs written against them still compile.

pub use quorate_util::{DnsCache as Names, LogThrottle as News};

pub use crate::storage::directory::state::is_initialized as is_born;
