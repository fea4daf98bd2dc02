//! Sockets and DNS.

pub mod dns;
pub(crate) mod json_client;
pub(crate) mod socket;
pub(crate) mod standby;
pub(crate) mod tcp;

/// For quoratectl; not a stable interface.
#[doc(hidden)]
pub use tcp::listen;
