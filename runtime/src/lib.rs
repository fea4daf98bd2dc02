//! Runs a quorate member on real threads, files, sockets and clocks. Decisions are made in
//! `quorate-core`, where the simulator tests them, and `quorate-storage` writes the files.
//! This crate gives both their threads, and connects the members.
//!
//! ```text
//!   Node ── mail ──▶ inbox ──▶ driver (a thread or a task), which owns the Replica
//!    ▲                ▲            │ Persist, TrimLog   │ Checkpoint        │ ReadHistory
//!    │ oneshot,       │            ▼                    ▼                   ▼
//!    └ channels       └──────── log thread ───── checkpoint thread ── history thread
//!                                  │ wal/               │ tables.N/ history/  │ history/
//! ```
//!
//! [`start`] starts a member, [`Node`] sends it requests, and [`Running`] stops it.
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
//! | `lifecycle`, `prepare` | Startup and shutdown |
//! | `inspection` | Gathers the facts from which core decides how to start |
//! | `node`, `driver` | The public handle; the event loop that owns the replica |
//! | `cluster`, `workers` | Bootstrap, joining and peers; the WAL, checkpoint and history threads |
//! | `snapshot` | Snapshot transfer between members |
//! | `mailbox` | Queues and the messages between threads |
//! | `storage`, `status` | Creating and opening the data directory; status reports |
//! | `config` | Options |
//! | `transport` | QUIC connections to peers |
//! | `metrics`, `identity`, `error`, `times`, `util` | Shared building blocks |
//! | `tls` | Re-exports from the inner crate `quorate-tls` |
#![forbid(unsafe_code)]

mod cluster;
mod config;
mod driver;
mod error;
mod identity;
mod inspection;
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
pub mod tls;
mod transport;
mod util;
mod workers;

pub use config::Options;
pub use error::{Damage, StartError, StopError};
pub use inspection::Inspection;
pub use lifecycle::{Running, start};
pub use mailbox::LazyRead;
pub use mailbox::unread::UnreadMeter;
pub use mailbox::v3::V3Header;
pub use mailbox::watcher::{Notice, WatchEnd, WatchItem, Watcher};
pub use metrics::{CONTENT_TYPE, Metrics, encode as encode_metrics};
pub use node::backup_log::LogPage;
pub use node::history::{History, UnknownRevision};
pub use node::purge::DefragmentError;
#[doc(hidden)]
pub use node::rules::{RateWait, ReservedQuota};
pub use node::v3::{V3Error, V3Response};
pub use node::watch_stream::{WatchChannel, WatchStream};
pub use node::{Node, WatchError};
pub use quorate_storage::log_batch::{LogBatch, LogPosition};
pub use quorate_storage::replaced::Successor;
pub use quorate_util::{DnsCache, LogThrottle};
pub use status::diagnostics::{Diagnostics, DiskStatus, PeerStatus, PurgeStatus};
pub use status::traffic::{Follower, Latency, Rate, Traffic};
pub use status::view::View;
pub use storage::backup_ages::BackupKind;
#[doc(hidden)]
pub use storage::directory::contents::{is_in_use, is_replaced, member_in};
pub use storage::directory::disk_id;
pub use storage::directory::offline::{read_maybe_running, read_stopped};
pub use storage::directory::restore::{RestoreOptions, is_restored, restore};
pub use storage::directory::state::{
    DirectoryState, bootstrap_token, is_formatted, is_initialized,
};
pub use storage::directory::wal_dir::MisplacedLog;
pub use storage::directory::wal_dir::log_owners;
#[doc(hidden)]
pub use storage::force_new::{forced_from, skip_log_entries};
pub use storage::local_state::LocalState;
pub use times::time_map::{Located, TimeMap};
#[doc(hidden)]
pub use transport::{
    MemberQuery, MemberQueryError, PeerPhase, Rendezvous, RendezvousDialer, Transfer,
};
pub use transport::{PeerError, PeerErrorKind, PeerTls, PeerTlsOptions};
pub use util::fair_semaphore::Owner;
#[doc(hidden)]
pub use util::fair_semaphore::{FairPermit, FairSemaphore};
#[doc(hidden)]
pub use util::runtime_thread::RuntimeThread;
