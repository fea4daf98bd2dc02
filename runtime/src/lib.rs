//! Runs a member of a quorate cluster inside a Rust program, which calls it directly. quorate is a
//! replicated key-value store with etcd's v2 and v3 APIs.
//!
//! ```no_run
//! use quorate_core::store::v3::{Op, Put, Request};
//! use quorate_runtime::Options;
//!
//! # async fn example() -> Result<(), Box<dyn std::error::Error>> {
//! let (node, running) = quorate_runtime::start(Options::new("app.quorate")).await?;
//! let request = Request::Kv(Op::Put(Put {
//!     key: "/greeting".into(),
//!     value: "hello".into(),
//!     ..Put::default()
//! }));
//! request.validate(128)?;
//! node.v3(request.into(), None).await?;
//! running.stop().await?;
//! # Ok(())
//! # }
//! ```
//!
//! | Item | Purpose |
//! |---|---|
//! | [`Options`] | The member's configuration, with the server's defaults |
//! | [`start`] | Opens or creates the data directory, and starts the member |
//! | [`Node`] | Reads, writes and watches; status and metrics |
//! | [`Running`] | Stops the member, or reports why it has stopped ([`StopError`]) |
//! | [`Inspection`] | Reports what `start` would do, without a start |
//!
//! Requests and replies are types of [`quorate_core`]. The manual's page "Embedding" has a whole
//! program, and the steps for a cluster of several members.
//!
//! # How it works
//!
//! Decisions are made in `quorate-core`, where the simulator tests them, and `quorate-storage`
//! writes the files. This crate gives both their threads and clocks, and connects the members.
//!
//! ```text
//!   Node ── mail ──▶ inbox ──▶ driver (a thread or a task), which owns the Replica
//!    ▲                ▲            │ Persist, TrimLog   │ Checkpoint        │ ReadHistory
//!    │ oneshot,       │            ▼                    ▼                   ▼
//!    └ channels       └──────── log thread ───── checkpoint thread ── history thread
//!                                  │ wal/               │ tables.N/ history/  │ history/
//! ```
//!
//! The glossaries of [`quorate_core`] ("core") and [`quorate_storage`] apply. This crate adds:
//!
//! | Term | Meaning |
//! |---|---|
//! | Driver | The event loop that owns the replica |
//! | Round | One iteration of it: passes a batch of mail to the replica, and handles the outputs |
//! | Reader | The task that writes a watch's events to its client |
//! | Charge | To count memory against a client's limit |
//! | Predecessor | The cluster that `--force-new-cluster` has made this one from |
//! | Notice | The part of a hello that tells the predecessor's members to stop |
//! | Timeline | The offsets from cluster time to the leaders' wall clocks, one *span* each |
//!
//! Invariants:
//! - Only the driver touches the replica. Every event reaches it through its inbox. Client
//!   requests are bounded ([`Options::inbox_max`]); disk completions are never refused.
//! - The driver and the connections to members run on threads of their own, unless
//!   [`Options::drive_on_runtime`] is set. The caller's tasks cannot delay them.
//! - Clients receive only responses that core produced, and core responds only after `Persisted`.
//! - A failed WAL write or sync is never retried: the member stops ([`StopError`]).
//! - A failed checkpoint loses nothing: its changes return to core and the tables are reopened.
//! - The tables are opened only after their checksums are verified, and their rows are trusted
//!   only if the state hash matches.
//! - The replica starts only after the member is initialized. The only member of a cluster opens
//!   no UDP socket until a second one is added, unless it has a predecessor.
//! - A data directory is verified before anything in it changes. A [`StartError`] names the file
//!   and the fix. A member never starts empty by accident.
//!
//! Modules import only from those listed below them:
//!
//! | Module | Job |
//! |---|---|
//! | `internal` | Exports what only quorate's own programs need; not a stable API |
//! | `lifecycle`, `prepare` | Startup and shutdown |
//! | `history_limits` | Chooses the limits on history that a member proposes |
//! | `inspection` | Gathers the facts from which core decides how to start |
//! | `node`, `driver` | The public handle; the event loop that owns the replica |
//! | `cluster`, `workers` | Bootstrap, joining and peers; the WAL, checkpoint and history threads |
//! | `snapshot` | Snapshot transfer between members |
//! | `mailbox` | Queues and the messages between threads |
//! | `storage`, `status` | Creating and opening the data directory; status reports |
//! | `config` | Options |
//! | `transport` | QUIC connections to peers |
//! | `metrics`, `identity`, `origin`, `error`, `times`, `util` | Shared building blocks |
#![forbid(unsafe_code)]

mod cluster;
mod config;
mod driver;
mod error;
mod history_limits;
mod identity;
mod inspection;
#[doc(hidden)]
pub mod internal;
mod lifecycle;
mod mailbox;
mod metrics;
mod node;
mod origin;
mod prepare;
mod snapshot;
mod status;
mod storage;
#[cfg(test)]
mod tests;
mod times;
mod transport;
mod util;
mod workers;

pub use config::Options;
pub use error::{Damage, StartError, StopError};
pub use inspection::Inspection;
pub use lifecycle::{Running, start};
pub use mailbox::v3::V3Header;
pub use mailbox::watcher::{Notice, WatchEnd, WatchItem, Watcher};
pub use metrics::Metrics;
pub use node::v3::{V3Error, V3Response};
pub use node::watch_stream::WatchStream;
pub use node::{Node, WatchError};
pub use quorate_storage::replaced::Successor;
pub use status::traffic::{Follower, Latency, Rate, Traffic};
pub use status::view::View;
pub use transport::{PeerTls, PeerTlsOptions};
