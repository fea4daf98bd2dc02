//! Sockets and DNS.

pub mod dns;
pub(crate) mod socket;
pub(crate) mod standby;
pub(crate) mod tcp;
