//! Client logic that hides member failures, shared by the proxy and quoratectl.
//!
//! This module is public only because quoratectl is a separate crate. It is not a stable API.
//!
//! Invariants:
//! - A request that may have arrived is sent again only if that cannot apply it twice: it is a
//!   read, or a write with an ID that the cluster deduplicates.
//! - A watch yields each event once and in order, or ends. It never skips one.

mod backoff;
mod connector;
mod endpoints;
mod failover;
mod grpc;
mod http3;
mod outgoing;
mod request_ids;
mod unverified;
mod watch;

pub use backoff::Backoff;
pub(crate) use connector::{Connector, tls_config};
pub use failover::{AttemptError, Failover, ResponseBody, SendError};
pub use grpc::{GrpcClient, GrpcSettings};
pub use outgoing::Outgoing;
pub(crate) use outgoing::is_discovery;
pub use watch::{ResumingWatch, WatchUpdate, etcd_index};

pub use crate::config::values::{
    boolean as parse_bool, bytes as parse_bytes, duration as parse_duration,
};
