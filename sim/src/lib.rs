//! A whole cluster in one thread, from one seed: its disks, clocks, network and clients, run much
//! faster than real time, with every promise of the product checked while it runs.
//!
//! # From a sweep to a bug
//!
//! Each of these follows `cargo run --release -p quorate-sim --`:
//!
//! ```text
//! sweep --seeds 2000 --from 1       many seeds, on all processors; names each one that fails
//! run swarm:7 --trace --node 2      one of them again, with a line for each event of n2
//! shrink swarm:7 -o small.json      the least that fails by the same property, as a plan
//! show --plan small.json            its picture, small.html
//! ```
//!
//! In a picture time runs down, with a lane for each node and client. Arrows are messages, dashed
//! where lost; striped bands are faults; a wide blue bar is a leader. It opens at the failing step,
//! in red: read the head, then «What led here». Once the bug is mended, its seed goes into
//! `testdata/seeds.txt` and its plan into `testdata/plans`, where `cargo test` runs them.
//!
//! The same from a program:
//!
//! ```
//! use quorate_sim::run::{Look, run};
//!
//! let seed = "swarm:7".parse().expect("a profile and a seed");
//! let report = run(seed, Look::default());
//! assert!(report.failure.is_none());
//! assert_eq!(report.hash, run(seed, Look::default()).hash);
//! ```
//!
//! # Faults
//!
//! README.md, *Testing by simulation*, has the promises and their limits kind by kind.
//!
//! | family | the cluster serves |
//! |---|---|
//! | [`network::FAULTS`] | whoever reaches a majority |
//! | [`disk::FAULTS`] | while a majority is whole; writes, while it has room |
//! | [`clock::FAULTS`] | always; times to live are kept while clocks are right within 0.1 % |
//! | [`process::FAULTS`] | while a majority runs |
//! | [`client::FAULTS`] | always; an outcome that nobody knows is called so |
//!
//! # Map
//!
//! | what | where |
//! |---|---|
//! | the loop | [`world`]: virtual time, one heap of events; [`event`], [`queue`]; [`heal`] |
//! | what an event does | [`world`], in the file of what it concerns |
//! | what is real | [`node`]: the shipped replica, log, codec on a simulated machine; [`recover`] |
//! | founding a cluster | [`birth`], simulated apart, before the run itself |
//! | what is not | [`network`], [`disk`], [`clock`], [`process`], with their faults |
//! | what lies on a disk besides the log | [`tables`], [`snapshot`] |
//! | load | [`workload`], [`client`] |
//! | what must hold | [`check`], over [`ledger`], [`model`]; [`check::blackbox`] |
//! | what must have been seen | [`mark`]: rare situations, told by `world/marking` |
//! | a run | [`options`]: all knobs; [`rng`]; [`trace`]: its hash; [`log`]; [`run`], [`sweep`] |
//! | what happens to it | [`fates`], [`fault`]: by chance, or by a [`plan`], which [`shrink`]s |
//! | small cases, whole | [`exhaust`]: all orders of a little, instead of one of much |
//! | a run as a picture | [`scene`]: what is seen, told by `world/seen`; [`picture`], [`words`] |
//!
//! Invariants: one thread a run; every choice comes from the seed, by [`rng::Seed::draw`]; nothing
//! walks a hash map; whether a run is checked or watched does not change what happens in it.
#![forbid(unsafe_code)]

pub mod birth;
pub mod check;
pub mod client;
pub mod clock;
pub mod disk;
pub mod event;
pub mod exhaust;
pub mod fates;
pub mod fault;
pub mod heal;
pub mod ledger;
pub mod log;
pub mod mark;
pub mod model;
pub mod network;
pub mod node;
pub mod options;
pub mod picture;
pub mod plan;
pub mod process;
pub mod queue;
pub mod recover;
pub mod rng;
pub mod run;
pub mod scene;
pub mod shrink;
pub mod snapshot;
pub mod sweep;
pub mod tables;
pub mod trace;
pub mod words;
pub mod workload;
pub mod world;
