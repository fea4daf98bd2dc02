//! etcdctl's v2 commands, and the subtree reads and watches that other commands make through v2.

pub(crate) mod auth;
pub(crate) mod health;
pub(crate) mod keys;
mod role_ranges;
pub(crate) mod subtree;
pub(crate) mod watch;
pub(crate) mod watcher;
