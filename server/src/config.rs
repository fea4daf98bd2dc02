//! Parses and validates the configuration: etcd's flags and quorate's own.
//!
//! Values come from the command line, the environment and a file.

pub(crate) use quorate_config::{
    BODIES_BYTES_MAX, Bypassed, DiscoveryOptions, EtcdVersion, Http2Options, JwtKey, LogOutput,
    Settings, StatefulSet, TraceOptions, gateway, holds_etcd_data, holds_member, mask_secrets,
    origin,
};
pub use quorate_config::{
    BODY_BYTES_MAX, BootstrapMethod, ClientTls, Cluster, ETCD_VERSION, Extended, Hosts, Invocation,
    Listen, LocalReads, LogFormat, Options, Origins, ProxyOptions, Trust, UsageError, V3Options,
    parse, parse_members,
};
#[doc(hidden)]
pub use quorate_config::{ETCD_3_5_VERSION, Program, parse_as};
