//! The sans-IO core of quorate: Raft, the store, watches, and the log and message formats.
//!
//! This crate uses no clock, socket, thread, file or random source. Time and seeds are arguments;
//! everything else enters as an [`Input`](replica::Input) and leaves as an
//! [`Output`](replica::Output). The simulator therefore runs the same code as production.
//!
//! # Getting started
//!
//! | Type | Purpose |
//! |---|---|
//! | [`Replica`] | One member of a cluster. [`Replica::builder`] starts it |
//! | [`RecoveredState`] | The contents of its disk, from which it starts |
//! | [`Input`](replica::Input) | A request, a message, a completed write, or a timer |
//! | [`Output`](replica::Output) | A write to sync, a message to send, or a reply |
//! | [`Wal`](wal::Wal) | Stores those writes, and recovers them after a crash |
//!
//! A *driver* passes an input, and carries out the outputs. It also passes
//! [`Deadline`](replica::Input::Deadline) when [`Replica::deadline`] is reached. Below, a
//! one-member cluster elects itself and commits a v3 put, for which it needs no timer. The example
//! `cluster` adds two members, timers, a compare-and-swap, a TTL, a watch and a crash.
//!
//! ```
//! use quorate_core::membership::{ClusterOptions, ClusterSecret};
//! use quorate_core::replica::{Input, Output, Replica, ReplyBody};
//! use quorate_core::store::{HistoryLost, v3};
//! use quorate_core::*;
//!
//! let member = MemberIdentity {
//!     name: "solo".into(),
//!     peer_urls: vec!["http://127.0.0.1:2380".into()],
//!     disk: DiskId(7),
//!     key: [0; 32],
//! };
//! let record = BootstrapRecord::new("token".into(), vec![member]);
//! let id = record.node_of(DiskId(7)).expect("an initial member");
//! let recovered = RecoveredState::empty(record, id, 1);
//! let now = Instant(0);
//! let options = ClusterOptions::new(ClusterSecret([0; 32]));
//! let mut replica = Replica::builder(recovered, options).start(now);
//!
//! // Passes an input, and carries out all outputs. Returns the last reply.
//! let mut drive = |input| {
//!     let mut reply = None;
//!     replica.handle_input(now, input);
//!     while let Some(output) = replica.poll_output(now) {
//!         match output {
//!             // A real driver writes and syncs first.
//!             Output::Persist(write) => {
//!                 replica.handle_input(now, Input::Persisted { through: write.seq });
//!             }
//!             Output::Reply { result, .. } => reply = Some(result),
//!             _ => {}
//!         }
//!     }
//!     reply
//! };
//! drive(Input::Deadline);
//!
//! let put = v3::Put { key: "greeting".into(), value: "hello".into(), ..Default::default() };
//! let call = v3::Request::Kv(v3::Op::Put(put)).into();
//! let reply = drive(Input::Call { request: RequestId(1), call, admitted: None });
//! let ReplyBody::V3(outcome) = reply.expect("no peer is needed")?.body else {
//!     unreachable!("a v3 request has a v3 result");
//! };
//! assert_eq!(outcome.revision(), 2);
//! // Only reads of old revisions load history from the disk.
//! let (result, _) = outcome.evaluate(|_| Err(HistoryLost));
//! assert!(result.is_ok());
//! # Ok::<(), RequestError>(())
//! ```
//!
//! # Invariants
//!
//! * Equal inputs at equal times give equal outputs, on every machine.
//! * Outputs are computed on demand, and inputs and polls may interleave in any order.
//! * Outputs that depend on a disk write are held until [`Persisted`](replica::Input::Persisted).
//! * Replicated state, including expiry, history floors and request IDs, is a function of the log.
//! * Peer messages and disk contents cannot cause a panic. Internal invariants are asserted.
//!
//! Comments name faults and properties by ID (D11, R3); sim/README.md says where they are.
//!
//! # Map
//!
//! | Item | Purpose |
//! |---|---|
//! | [`replica`] | One member, and the inputs and outputs that drive it |
//! | [`protocol`] | Commands, log entries, peer messages and errors |
//! | [`raft`] | Elections, replication, linearizable reads and durability tracking |
//! | [`membership`] | Members, their identities, the cluster format, and the admission of peers |
//! | [`store`] | The state machine: keys, leases, history, watches and cached responses |
//! | [`wal`] | The write-ahead log and its recovery, over a small file system trait |
//! | [`codec`] | Encoding of messages, writes and snapshots |
//! | [`snapshot`] | The resumable snapshot transfer protocol, its sender and its receiver |
//! | [`Bootstrap`] | Makes the initial members agree on a [`BootstrapRecord`] |
//!
//! These modules serve only quorate's own programs:
//!
//! | Module | Purpose |
//! |---|---|
//! | `session` | Per-client machines: authorization, watch streams, locks and elections |
//! | `space` | The disk-space policy: eviction, compaction, the reserve and the quota alarm |
//! | `hash_check` | Compares state hashes between members, and raises the `CORRUPT` alarm |
//! | `start` | Decides whether a process resumes, bootstraps, joins, recovers or refuses |
//!
//! # Glossary
//!
//! | Term | Meaning |
//! |---|---|
//! | Driver | The code that does a replica's I/O: the runtime or the simulator |
//! | Step | The handling of one input by a state machine. A replica's step has a budget of work |
//! | Bootstrap record | The initial members, which identify a cluster |
//! | Initialized | A member has finished its bootstrap or has joined |
//! | Disk ID | A random number that identifies a data directory |
//! | Claim | Binds an added member's ID to a disk ID and key. Until then it is *unstarted* |
//! | Configuration | The IDs of the voters and learners. A *membership* also describes each |
//! | Cluster format | The replicated version that selects which entries and messages may be used |
//! | Hello | The signed handshake message with a peer's identity |
//! | Roster | A member's table of known peers. Those in the membership are *listed* |
//! | Cluster time | The replicated clock for TTLs. An entry's *stamp* is its cluster time |
//! | Weight | The approximate size of an entry or command, in bytes |
//! | Step aside | To refuse requests and end watches, so that clients use another member |
//! | Node | A v2 key or directory |
//! | v2 index | v2's counter of changes. A `revision` of the type [`V2Index`] is one |
//! | Stored response | The result of a write with a request ID, which a retry gets again |
//! | Auth version | The log index of the last change to users and roles; `admitted` in fields |
//! | Guest | A client without credentials, to which v2's guest role applies |
//! | Row | A key and value in the *tables*, an LSM tree that holds the last checkpoint |
//! | Head row | The store's header: the last applied entry, the v2 index and the state hash |
//! | State hash | The wrapping sum of the hashes of all rows and history records |
//! | Checkpoint | Saves the store's changes to the tables, so that the log can be trimmed |
//! | History | The retained changes, one *record* each. Its *floor* is the oldest position |
//! | Descendant record | That of a node which was removed with its directory. It is no v2 event |
//! | Slice | A run of records. The newest is *open*; a *closed* one is an immutable file |
//! | Hot, cold | Of a slice: in memory, or only on disk |
//! | Evict | To delete a slice from one member's disk early, for lack of space |
//! | Backlog | The changes of applied entries that have yet to be recorded in history |
//! | Value file | Stores large values once. A *collection* frees those that nothing refers to |
//! | Locator | Stands in for a large value that a read has left on disk |
//! | View | A copy-on-write snapshot of the keys at one revision |
//! | Credit | What may still be sent to a watch: events in v2, and bytes in v3 |
//! | Purge | Erases old values from history, and then from every member's disk |
//! | Seal | An empty write to an idle log, which proves that the previous write was synced |
//! | Repair | Refetching synced entries that a member lost. Its *target* is `held` in fields |
//! | Reserve | A preallocated file that is released when the disk becomes full |
//! | New data | The writes that a full disk refuses, unlike deletes and keepalives |
//!
//! [`raft`] and [`wal`] explain the terms that only they use.
// This keeps I/O out of the crate. It still needs a target with `std`, because `crc32c` does.
#![no_std]
#![forbid(unsafe_code)]

extern crate alloc;
// Tests and the generator of fuzz inputs need the standard library; core itself does not.
#[cfg(any(test, feature = "arbitrary"))]
extern crate std;

mod bootstrap;
pub mod codec;
mod config;
mod encoding;
mod ids;
pub mod membership;
pub mod protocol;
pub mod raft;
pub mod replica;
pub mod snapshot;
pub mod store;
mod thresholds;
pub mod time;
pub mod wal;
mod work;

// Public only for the runtime, the server and the simulator, and no part of the API.
#[doc(hidden)]
pub mod hash_check;
#[doc(hidden)]
pub mod queue_map;
#[doc(hidden)]
pub mod rng;
#[doc(hidden)]
pub mod session;
#[doc(hidden)]
pub mod space;
#[doc(hidden)]
pub mod start;

pub use bootstrap::{
    Bootstrap, BootstrapInput, BootstrapOutput, BootstrapState, Confirmation, InitialClusterError,
};
pub use config::Config;
pub use ids::{
    ChangeId, DiskId, Index, LeaseId, LogId, NodeId, RequestId, Term, V2Index, V3Revision, WatchId,
    WriteSeq,
};
pub use membership::{BootstrapRecord, MemberIdentity};
pub use protocol::{EndReason, Failover, HardState, PeerFault, RequestError, Write};
pub use replica::{AutoCompaction, Policy, Queues, RecoveredState, Replica};
pub use thresholds::Thresholds;
pub use time::{ClusterTime, Duration, Instant};
