//! The handlers of each gRPC service. They authorize their own calls.

pub(super) mod auth;
pub(super) mod cluster;
pub(super) mod election;
pub(super) mod health;
pub(super) mod import;
pub(super) mod kv;
pub(super) mod lease;
pub(super) mod lock;
pub(super) mod maintenance;
pub(super) mod moving;
pub(super) mod range_stream;
pub(super) mod waiters;
pub(super) mod watch;
pub(super) mod watch_events;
pub(super) mod watch_ticks;
