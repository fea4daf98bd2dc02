//! Sockets and DNS.

pub mod dns;
pub(crate) mod tcp;
