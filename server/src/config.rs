//! Parses and validates the configuration: etcd's flags and quorate's own.
//!
//! Values come from the command line, the environment and a file. [`parse`] turns them into the
//! [`Settings`] that [`Server::start`](crate::server::Server::start) takes.

pub(crate) use quorate_config::{
    BODIES_BYTES_MAX, BODY_BYTES_MAX, BootstrapMethod, Bypassed, ClientTls, Cluster,
    DiscoveryOptions, EtcdVersion, Hosts, Http2Options, JwtKey, Listen, LocalReads, LogOutput,
    Origins, StatefulSet, TraceOptions, Trust, V3Options, gateway, holds_etcd_data, holds_member,
    mask_secrets, origin, parse_members,
};
pub use quorate_config::{Invocation, Settings, UsageError, parse};
