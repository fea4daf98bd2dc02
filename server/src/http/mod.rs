//! HTTP server and client plumbing, independent of any API.

pub mod access;
mod authority;
pub mod body;
pub mod body_reader;
pub(crate) mod budget;
mod buffers;
pub(crate) mod client;
mod connection;
pub(crate) mod cross_site;
pub mod fuzzing;
mod handle;
pub(crate) mod http3;
pub(crate) mod json;
pub mod lenient;
mod listener;
pub(crate) mod member_watch;
mod meter;
mod occupancy;
mod pacing;
pub mod reply;
pub(crate) mod slots;
pub(crate) mod streaming;
pub(crate) mod unread_events;
pub(crate) mod websocket;

pub use connection::{Handler, RequestBody};
pub use handle::Connection;
pub use listener::{BindError, Listeners};
