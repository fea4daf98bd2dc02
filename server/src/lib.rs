//! The quorate server: the etcd v2 and v3 APIs in front of one member. This crate translates
//! requests and responses. Retries, forwarding to the leader and all other decisions belong to
//! `quorate-core`, where the simulator tests them.
//!
//! Imports point down this table:
//!
//! | Modules | Job |
//! |---|---|
//! | [`server`], `probes`, [`router`] | Startup and shutdown; the probe thread; the route table |
//! | [`proxy`], [`gateway`], [`bootstrap`] | Other modes; discovery of a new cluster |
//! | `statefulset` | Membership that follows a Kubernetes StatefulSet |
//! | `load` | The load generator of `quoratectl bench` and the benchmarks |
//! | `client` | Retries and watch resumption, for the proxy and quoratectl (`ctl/`) |
//! | [`v2`], `v3`, [`admin`], [`version`] | API front ends |
//! | `backup_stream` | Sends a backup for either front end |
//! | `peer_probe` | Finds out which peers are down while there is no leader |
//! | [`state`], [`auth`], [`calendar`] | State shared by handlers; access control; dates |
//! | `backup` | Backup files, continuous backups, JSON exports and etcd's data directory |
//! | [`http`], [`tls`] | Listeners, bodies, the HTTP client; certificates |
//! | `proto` | Generated protobuf messages |
//! | [`telemetry`], [`config`], [`net`] | Logs and metrics; flags; sockets and DNS |
//!
//! Invariants:
//! - etcd's quirks stay in this crate. The member receives core commands with explicit options.
//! - Parameters are validated before the member sees a request, so their errors carry index 0.
//! - Connections, request headers, request bodies and undelivered watch events are bounded.
//! - An event is encoded once and shared by all its watchers. A watch takes the next event only
//!   when its connection can accept more data.
//! - The wall clock never decides when a key or a lease expires. It is used to print dates, to
//!   validate certificates, to expire login tokens, and to convert the expiry dates in etcd's data
//!   to TTLs on import.

#![forbid(unsafe_code)]

pub mod admin;
pub mod auth;
#[doc(hidden)]
pub mod backup;
mod backup_stream;
pub mod bootstrap;
pub mod calendar;
#[doc(hidden)]
pub mod client;
mod compat;
pub mod config;
mod console;
mod etcd_swap;
mod files;
pub mod gateway;
pub mod http;
#[doc(hidden)]
pub mod load;
pub mod net;
mod parse_work;
mod peer_probe;
mod probes;
#[doc(hidden)]
pub mod proto;
pub mod proxy;
mod random;
pub mod router;
pub mod server;
pub mod state;
mod statefulset;
pub mod telemetry;
pub mod tls;
pub mod v2;
#[doc(hidden)]
pub mod v3;
pub mod version;

#[doc(hidden)]
pub use compat::*;
#[doc(hidden)]
pub use statefulset::rollout;
