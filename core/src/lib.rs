//! The sans-IO core of quorate: Raft, the store, watches, and the log and message formats.
//!
//! This crate uses no clock, socket, thread, file or random source. Time and seeds are arguments;
//! everything else enters as an [`Input`] and leaves as an [`Output`]. The simulator therefore runs
//! the same code as production.
//!
//! # Map
//!
//! | Item | Purpose |
//! |---|---|
//! | [`Replica`] | One member, driven by `step`, `poll` and `deadline` |
//! | [`raft`] | Elections, replication, linearizable reads and durability tracking |
//! | [`membership`] | Members, their identities, and the cluster format |
//! | [`store`] | The state machine: keys, leases, history, watches and cached responses |
//! | [`wal`] | The write-ahead log and its recovery, over a small file system trait |
//! | [`codec`] | Encoding of messages, writes and snapshots |
//! | [`snapshot`] | The resumable snapshot transfer protocol |
//! | [`BirthRecord`] | The bootstrap record, which lists the initial members |
//!
//! # Invariants
//!
//! * Equal inputs at equal times give equal outputs, on every machine.
//! * `step` emits nothing, `poll` computes on demand, and they may interleave in any order.
//! * Outputs that depend on a disk write are held until [`Input::Persisted`].
//! * Replicated state, including expiry, history floors and request IDs, is a function of the log.
//! * Peer messages and disk contents cannot cause a panic. Internal invariants are asserted.
//!
//! Comments name faults and properties by ID (D11, R3); docs/simulation.md lists them.
//!
//! # The driver
//!
//! The runtime and the simulator both run the loop below, and also step [`Input::Deadline`] when
//! [`Replica::deadline`] is reached. A one-member cluster commits its first write without a timer:
//!
//! ```
//! use quorate_core::store::{Command, Content, Operation, Path, Put, Store, When};
//! use quorate_core::*;
//!
//! let founder = Founder {
//!     name: "solo".into(),
//!     peer_urls: vec!["http://127.0.0.1:2380".into()],
//!     disk: DiskId(7),
//!     key: [0; 32],
//! };
//! let birth = BirthRecord::new("token".into(), vec![founder]);
//! let opening = Opening {
//!     node: birth.node_of(DiskId(7)).expect("a founder"),
//!     birth,
//!     hard_state: HardState::default(),
//!     store: Store::new(),
//!     log_start: LogId::ZERO,
//!     entries: vec![],
//!     persisted: WriteSeq::ZERO,
//!     held: None,
//!     seed: 1,
//! };
//! let now = Instant(0);
//! let mut replica = Replica::new(Config::default(), opening, now);
//!
//! let put = Put {
//!     path: Path::new(b"/greeting").expect("a clean path"),
//!     content: Content::Value("hello".into()),
//!     when: When::Always,
//!     ttl: None,
//! };
//! let command = Command { client: None, admitted: None, operation: Operation::Put(put) };
//! let mut inbox = vec![];
//! let mut proposal = Some(Input::Propose { request: RequestId(1), command });
//! let answer = 'answer: loop {
//!     for input in inbox.drain(..) {
//!         replica.step(now, input);
//!     }
//!     while let Some(output) = replica.poll(now) {
//!         match output {
//!             // A real driver writes and syncs first.
//!             Output::Persist(write) => inbox.push(Input::Persisted { through: write.seq }),
//!             Output::Reply { result, .. } => break 'answer result,
//!             _ => {}
//!         }
//!     }
//!     if replica.status().leader.is_some() {
//!         inbox.extend(proposal.take());
//!     }
//! };
//! assert_eq!(answer.expect("it was written").header.revision, Revision(1));
//! ```
#![no_std]
#![forbid(unsafe_code)]

extern crate alloc;
// Tests and the generator of fuzz inputs need the standard library; core itself does not.
#[cfg(any(test, feature = "arbitrary"))]
extern crate std;

mod birth;
pub mod codec;
mod config;
mod encoding;
mod ids;
mod input;
pub mod membership;
mod output;
pub mod protocol;
pub mod raft;
mod replica;
pub mod rng;
pub mod snapshot;
pub mod store;
pub mod time;
pub mod wal;

pub use birth::{Birth, BirthError, BirthInput, BirthOutput, BirthState, Confirmation};
pub use config::Config;
pub use ids::{
    ChangeId, DiskId, Index, LeaseId, LogId, NodeId, RequestId, Revision, Term, WatchId, WriteSeq,
};
pub use input::Input;
pub use membership::{BirthRecord, Founder};
pub use output::Output;
pub use protocol::{EndReason, HardState, PeerFault, RequestError, Write};
pub use replica::{AutoCompaction, Opening, Policy, Queues, Replica};
pub use time::{ClusterTime, Duration, Instant};
