//! The etcd v2 API, translated to the node's commands, reads and watches.
//!
//! Here, `header.revision` is the v2 index (`X-Etcd-Index`), not a v3 revision.

pub(crate) mod auth;
pub(crate) mod error;
pub(crate) mod event_stream;
pub(crate) mod headers;
pub(crate) mod heartbeat;
pub(crate) mod json;
pub(crate) mod keys;
mod listing;
pub(crate) mod members;
pub(crate) mod mime;
pub(crate) mod params;
pub(crate) mod path;
pub(crate) mod stats;
pub(crate) mod token;
pub(crate) mod watch;
