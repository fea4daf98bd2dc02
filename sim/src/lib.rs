//! A deterministic simulator for quorate clusters.
//!
//! It runs the production replica, WAL and codecs on simulated disks, clocks and networks, injects
//! faults, and checks the guarantees after every step. `docs/simulation.md` describes the command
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
//! Each module imports only from the rows below it, and from the modules to its right.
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
//! * *Core* is the crate `quorate_core`, which holds the code under test.
//! * An ID such as D11 or R10 names a fault or a checked property in `docs/simulation.md`.
//! * *True time* is the simulator's global virtual time. Members see only their own drifting
//!   clocks.
//! * A *released* item is part of a published version's API. Its name cannot change, and a released
//!   enum cannot gain variants.
//! * A run has a *fault phase* with random faults, and then a *heal phase* that checks for
//!   progress.
//!
//! # Invariants
//!
//! * A run uses one thread and never iterates over a hash map.
//! * Every random choice comes from [`rng::Seed::draw`].
//! * Checking or recording a run does not change it.
#![forbid(unsafe_code)]

pub mod check;
mod compat;
pub mod env;
pub mod faults;
pub mod marks;
pub mod options;
pub mod plan;
pub mod report;
pub mod rng;
pub mod run;
pub mod search;
mod time;
pub mod trace;
pub mod workload;
pub mod world;

#[doc(hidden)]
pub use compat::*;
