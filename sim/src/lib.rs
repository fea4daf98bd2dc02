//! A deterministic simulator for quorate clusters.
//!
//! It runs the production replica, WAL and codecs on simulated disks, clocks and networks, injects
//! faults, and checks the guarantees after every step. `sim/README.md` describes the command
//! line, the faults and the properties.
//!
//! ```
//! use quorate_sim::run::{Instrumentation, run};
//!
//! let seed = "swarm:7".parse().expect("a profile and a seed");
//! let report = run(seed, Instrumentation::default());
//! assert!(report.failure.is_none());
//! assert_eq!(report.hash, run(seed, Instrumentation::default()).hash);
//! ```
//!
//! # Layers
//!
//! Each module imports only from the layers below it, and from the modules to its right.
//!
//! | Modules | Purpose |
//! |---|---|
//! | [`report`], [`search`] | the HTML diagram; sweeps, shrinking and exhaustive search |
//! | [`run`], [`world`] | one run; its event loop |
//! | [`plan`], [`trace`] | replayable plans; events, hash, log, timeline and coverage of a run |
//! | [`workload`], [`check`], [`options`] | clients; properties and reference model; profiles |
//! | [`mod@env`], [`faults`], [`marks`], [`rng`] | clock, network, disk; faults; coverage marks |
//!
//! # Terms
//!
//! The terms of [`quorate_core`], the code under test (*core*), apply here too. The *thesis* is
//! Ongaro's "Consensus: Bridging Theory and Practice".
//!
//! Runs and faults:
//!
//! * An ID such as D11 or R10 names a fault in [`faults`] or a property in `promises.txt`. A
//!   checker whose description cites a property fails with a violation of it.
//! * *True time* is the simulator's global virtual time (`now`). Members see only their own
//!   drifting clocks (`local`). `timeout_max` is the longest election timeout.
//! * A *step* is one event handled by the simulator, or one input handled by a state machine.
//! * A run has a *fault phase* with random faults, and then a *heal phase* that checks for
//!   progress: the *probe* client sends requests to the *healthy majority*, whose faults have
//!   ended. A *scenario* or *drill* then scripts a situation, often for one member, its *victim*.
//! * A run draws its faults and operations from a seed, or follows a *plan* that lists them. A
//!   `Draw` is a seeded random stream. A *profile* prefers certain faults and loads, such as
//!   *churn* (membership changes). A *sweep* runs many seeds, and must reach each required
//!   *coverage mark*, a rare situation.
//! * An *occasion* or *site* is a place and a sequence number (`count`) at which a fault may occur.
//!   To *arm* a fault is to decide on it now, although it takes effect later. Its *intensity* in a
//!   run is 0 to 100, and scales the number passed to `injects`, `arms` or `scale`.
//!
//! Members:
//!
//! * A node's *index* numbers its machine, and its *incarnation* its processes. A
//!   `dead` node is kept from starting. A spare machine joins by a *claim*, which binds a member ID
//!   that the *operator* has added to its disk. The *roster* records the true membership.
//! * A node's files are on its *volume*. A storage *worker* stands for a thread of the runtime: it
//!   takes *mail*, runs a disk *job* and returns *reports*. A *collection* frees space in the
//!   *value files*, which hold large values.
//! * A member under repair is *impaired*. One that refuses new data because its *backlog* of
//!   unapplied or unsaved entries is too long is *throttled*. Its *staleness* is the time since it
//!   last heard from its leader or, as leader, from a quorum.
//! * An *outage* is a long gap between commits. TTLs get a *grace period* after it.
//!
//! Clients and checkers:
//!
//! * A client's *operation* takes one or more *attempts*, each a *request* to one member. A *timer*
//!   is a v2 key with a TTL, or a lease, and its *holder* the client that renews it.
//! * The *ledger* lists all committed entries. The *model* is the reference implementation of the
//!   store, in which `at` is a log index. An *audit* compares a whole store or volume with it.
//! * The *witness* checks that client operations are linearizable in the order of the ledger.
//! * A *record* is an item of a client history, of a log or of a backup file.
//! * The `revision` of a store, model, header or error is a *v2 index*, which counts v2 events. A
//!   store's *floor* is the oldest v3 revision that it serves.
//! * A request ID is *numbered* (a session and a sequence number) or *opaque* (arbitrary bytes).
//! * A watch's *credit* is what the member may still send it: events for v2, and bytes for v3. The
//!   *pacer* holds updates back briefly, to deliver them in batches.
//! * A *guest* is a client without credentials. A *restricted client* logs in and is subject to
//!   permissions. An `Intent` is its request before authorization, and a *task* simulates the
//!   server's handler of one call or stream.
//!
//! # Invariants
//!
//! * A run uses one thread and never iterates over a hash map.
//! * Every random choice comes from `rng::Seed::draw`.
//! * Checking or recording a run does not change it.
#![forbid(unsafe_code)]

pub mod check;
pub mod env;
pub mod faults;
mod make;
pub mod marks;
pub mod options;
pub mod plan;
pub mod report;
pub mod rng;
pub mod run;
pub mod search;
mod text;
mod time;
pub mod trace;
pub mod workload;
pub mod world;
