//! The quorate server, which serves etcd's v2 and v3 APIs, as a library.
//!
//! To embed it, parse the server's flags with [`config::parse`], start it with
//! [`Server::start`](server::Server::start), and run it until a future completes:
//!
//! ```no_run
//! use std::error::Error;
//! use std::ffi::OsString;
//!
//! use quorate::config::{self, Invocation};
//! use quorate::server::Server;
//! use quorate::telemetry::logging::LogLevel;
//!
//! async fn serve(flags: &[&str], stop: impl Future<Output = ()>) -> Result<(), Box<dyn Error>> {
//!     let flags = flags.iter().copied().map(OsString::from);
//!     let Invocation::Serve(mut settings) = config::parse(flags, [])? else {
//!         return Err("these flags do not start a server".into());
//!     };
//!     // Otherwise the server may handle SIGHUP, to reload its certificates.
//!     settings.ignore_sighup();
//!     let server = Server::start(&settings, LogLevel::fixed()).await?;
//!     Ok(server.run(stop).await?)
//! }
//! ```
//!
//! The server runs on the caller's tokio runtime, and logs to its `tracing` subscriber. Set
//! `default-features = false` to leave out the feature `ctl`, which adds the program `quoratectl`
//! with the load generator, S3, age and zstd. For a server inside a test, use `quorate-testing`.
//! For a member without the etcd APIs, use [`quorate_runtime`].
//!
//! # Guide for contributors
//!
//! This crate translates requests and responses. Retries, forwarding to the leader and all other
//! decisions belong to `quorate-core`, where the simulator tests them. The protobuf messages, the
//! client, the backup formats, the parsing of flags and the health findings are in internal crates.
//!
//! Imports point down this table:
//!
//! | Modules | Job |
//! |---|---|
//! | `internal`, `program` | What our executable, tests and fuzz targets import; `main` |
//! | [`server`], `start` | A running server and its shutdown; the stages of a start |
//! | `probes`, `router` | The probe thread; the route table |
//! | `proxy`, `gateway`, `bootstrap` | Other modes; discovery of a new cluster |
//! | `statefulset` | Membership that follows a Kubernetes StatefulSet |
//! | `v2`, `v3`, `admin`, `version` | API front ends |
//! | `preflight` | The facts for the decision how to start; the runtime's options |
//! | `backup_stream` | Sends a backup for either front end |
//! | `peer_probe` | Finds out which peers are down while there is no leader |
//! | `member`, `auth`, `calendar` | State shared by handlers; access control; dates |
//! | `http`, `tls` | Listeners and bodies; certificates |
//! | [`telemetry`], `admission` | Logs and metrics; the limits on clients |
//! | `usage` | Counts by prefix and client, for `du` and `top` |
//! | [`config`], `net` | Flags; sockets and DNS |
//!
//! ## Terms
//!
//! [`quorate_core`] defines cluster format, cluster time, checkpoint, slice, purge and stepping
//! aside, and `quorate-backup` defines image, mark and timeline.
//!
//! | Term | Meaning |
//! |---|---|
//! | Guest | A client without credentials. v2's guest role applies to it |
//! | Budget | The memory that all clients together may hold (`--client-memory-bytes`) |
//! | Record, charge | The account of a connection or request; bytes that count against it |
//! | Backstop | Measures the process, to catch uncharged memory, and closes the likely *suspects* |
//! | Rule | The quota and rate that `quoratectl limit` sets for a prefix or a user |
//! | Client threads | The runtime that serves clients. The *probe thread* has its own |
//! | Index | v2's counter of changes |
//! | Initialized | Of a data directory: its member has bootstrapped or joined a cluster |
//! | Announce | To propose this member's name, client URLs and history limits |
//! | Finding | The result of one check of `quoratectl doctor`, with a severity and a fix |
//! | Note | A result of those checks that may be intended, and so has no severity |
//! | Obstacle | What a *rehearsal* finds would fail at a restart, or for a new connection |
//! | Survey | The reports of all members, which those checks read |
//! | Frame | The request counts of five seconds, for `top` |
//! | Upstream | From a proxy or gateway to a member |
//! | Swap | Starting on etcd's data directory. A member converts it to its own *copy* |
//! | Adopt | To replace the own copy with another member's, so that all start with the same |
//! | Receipt | A file with the *fingerprint* of the etcd data that this member saw last |
//! | Ordinal, scale | The number that ends a pod's name; its StatefulSet's number of replicas |
//! | Surplus | Of a pod: its ordinal is at or above the scale |
//!
//! ## Invariants
//!
//! - etcd's quirks stay in this crate. The member receives core commands with explicit options.
//! - Parameters are validated before the member sees a request, so their errors carry index 0.
//! - Connections, request headers, request bodies and undelivered watch events are bounded.
//! - An event is encoded once and shared by all its watchers. A watch takes the next event only
//!   when its connection can accept more data.
//! - The wall clock never decides when a key or a lease expires. It is used to print dates, to
//!   validate certificates, to expire login tokens, and to convert the expiry dates in etcd's data
//!   to TTLs on import.

#![forbid(unsafe_code)]

mod admin;
mod admission;
mod auth;
mod backup_stream;
mod bootstrap;
mod calendar;
pub mod config;
mod console;
mod etcd_swap;
mod gateway;
mod http;
mod member;
mod net;
mod parse_work;
mod peer_probe;
mod preflight;
mod probes;
mod program;
mod proxy;
mod router;
pub mod server;
mod start;
mod statefulset;
mod sync;
pub mod telemetry;
mod tls;
mod usage;
mod v2;
mod v3;
mod version;

#[doc(hidden)]
pub mod internal;
