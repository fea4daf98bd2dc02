//! HTTP server plumbing, independent of any API.

mod accept;
pub mod access;
pub mod body;
pub mod body_reader;
pub(crate) mod client_library;
mod connection;
pub(crate) mod cross_site;
pub mod fuzzing;
pub(crate) mod grpc_metadata;
mod handle;
mod http2;
pub(crate) mod http3;
mod incoming;
pub(crate) mod json;
mod listener;
mod meter;
mod outgoing;
pub(crate) mod query;
mod quirks;
pub mod reply;
pub(crate) mod streaming;
pub(crate) mod wake_filter;
pub(crate) mod websocket;

pub use connection::{Handler, RequestBody};
pub use handle::Connection;
pub(crate) use incoming::Incoming;
pub use listener::{BindError, Listeners};
pub use quirks::lenient;
