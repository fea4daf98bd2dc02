//! The drills. They use the same checkers as the main simulation, and cover what that rarely or
//! never reaches: greedy clients, lasting overload, corrupt members, a full member's memory, and
//! the timing of requests on a network without jitter.

mod cluster;
mod demotion;
mod greedy;
mod hashes;
mod latency;
mod memory;
mod overload;
mod requests;

use crate::check::Verdict;
use crate::rng::{Draw, Purpose, Seed};

const STREAM: u64 = 1 << 52;

type Drill = fn(Draw) -> Verdict;

/// `(drill, its random stream, n)`. The drill runs in one of `n` seeds.
const DRILLS: [(Drill, u64, u64); 6] = [
    // The greedy drill takes about as long as the rest of a seed.
    (greedy::run, 3, 4),
    (overload::run, 10, 3),
    (hashes::run, 12, 8),
    (latency::run, 4, 8),
    (demotion::run, 14, 8),
    (memory::run, 15, 8),
];

pub(super) fn run(seed: Seed) -> Verdict {
    for (drill, stream, seeds_per_run) in DRILLS {
        let mut draw = seed.draw(Purpose::Options, STREAM, stream);
        if draw.one_in(seeds_per_run) {
            drill(draw)?;
        }
    }
    Ok(())
}
