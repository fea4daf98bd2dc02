//! HTTP server plumbing, independent of any API.

mod accept;
pub(crate) mod access;
pub(crate) mod body;
pub(crate) mod body_reader;
pub(crate) mod client_library;
mod connection;
pub(crate) mod cross_site;
pub(crate) mod fuzzing;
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
pub(crate) mod reply;
pub(crate) mod streaming;
pub(crate) mod wake_filter;
pub(crate) mod websocket;

pub(crate) use connection::{Handler, RequestBody};
pub(crate) use handle::Connection;
pub(crate) use incoming::Incoming;
pub(crate) use listener::{BindError, Listeners};
pub(crate) use quirks::lenient;
