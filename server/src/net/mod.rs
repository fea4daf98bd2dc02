//! Sockets and DNS.

pub(crate) mod socket;
pub(crate) mod standby;

pub(crate) use quorate_config::dns;
pub(crate) use quorate_util::tcp;
