//! The etcd v2 API, translated to the node's commands, reads and watches.
//!
//! Here, `header.revision` is the v2 index (`X-Etcd-Index`), not a v3 revision.

pub mod auth;
pub mod error;
pub mod event_stream;
pub mod headers;
pub mod heartbeat;
pub mod json;
pub mod keys;
mod listing;
pub mod members;
pub mod mime;
pub mod params;
pub mod path;
pub mod stats;
pub mod token;
pub mod watch;
