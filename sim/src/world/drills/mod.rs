//! Drills: short runs of core's small state machines on their own, at the start of every seed.
//!
//! They use the same checkers as the cluster, and reach what an honest cluster rarely or never
//! does: misconfigured peers, invalid frames, greedy clients, lasting overload, corrupt members,
//! and distant members on a network without jitter.
//!
//! One seed in four runs the greedy client (B8, B9), and one in three the overload (B10). The
//! drills for latency (V12), priorities (V14), state hashes (E7) and rules (B13, B14) each run in
//! one seed in eight.

mod admission;
mod cluster;
mod greedy;
mod hashes;
mod latency;
mod memory;
mod overload;
mod priority;
mod rules;
mod transfer;

use crate::check::Verdict;
use crate::rng::{Purpose, Seed};

/// Separates these draws from those of the options.
const STREAM: u64 = 1 << 52;

pub(super) fn run(seed: Seed) -> Verdict {
    let draw = |drill| seed.draw(Purpose::Options, STREAM, drill);
    admission::run(&mut draw(0))?;
    transfer::run(&mut draw(1))?;
    greedy::run(&mut draw(3))?;
    overload::run(&mut draw(10))?;
    memory::run(&mut draw(11))?;
    hashes::run(draw(12))?;
    priority::run(&mut draw(13))?;
    rules::run(draw(14))?;
    latency::run(&mut draw(4))
}
