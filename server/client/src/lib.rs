//! Client logic that hides member failures, shared by the server and quoratectl.
//!
//! This crate is internal to quorate, and promises nothing: any release may change its API.
//! Other programs should use the crate `etcd-client`.
//!
//! Terms:
//! - A *request ID* is a header by which the cluster applies a repeated write only once.
//! - A *session* is a v3 connection to one member, together with its login.
//!
//! Invariants:
//! - A request that may have arrived is sent again only if that cannot apply it twice: it is a
//!   read, or a write with a request ID.
//! - A watch yields each event once and in order, or ends. It never skips one.

#![forbid(unsafe_code)]

mod api_client;
mod attempt;
mod codec;
mod connector;
pub mod dial;
mod endpoints;
pub mod event_stream;
mod failover;
mod grpc;
pub mod headers;
pub mod http1;
mod http3;
pub mod json_client;
pub mod kubernetes;
pub mod members;
mod outgoing;
mod pin;
pub mod quic;
mod request_ids;
pub mod tcp;
mod tls_fault;
pub mod v3;
mod watch;

pub use api_client::{ApiClient, ApiResponse};
pub use attempt::{AttemptError, ResponseBody};
pub use connector::{Connector, Trust, tls_config, unverified_tls_config};
pub use endpoints::Endpoints;
pub use failover::{Failover, SendError};
pub use grpc::{GrpcClient, GrpcSettings};
pub use outgoing::{Outgoing, is_discovery, is_probe};
pub use pin::{ClusterPin, TwoClusters};
pub use tls_fault::TlsFault;
pub use watch::{ResumingWatch, WatchUpdate, etcd_index};
