//! HTTP server plumbing, independent of any API.

pub mod access;
pub mod body;
pub mod body_reader;
pub(crate) mod client_library;
mod connection;
pub(crate) mod cross_site;
mod exchange;
pub mod fuzzing;
pub(crate) mod grpc_metadata;
mod handle;
pub(crate) mod http3;
mod input;
pub(crate) mod json;
mod listener;
mod meter;
mod quirks;
pub mod reply;
pub(crate) mod streaming;
pub(crate) mod websocket;

pub use connection::{Handler, RequestBody};
pub use handle::Connection;
pub use listener::{BindError, Listeners};
pub use quirks::lenient;
