//! Read and sync latencies, including stalls.

use std::time::Duration;

use crate::faults::kind::Fault;
use crate::faults::schedule::FaultSite;
use crate::rng::Draw;

/// How long jobs on one node's disk take.
#[derive(Clone, Copy, Debug)]
pub struct LatencyModel {
    base: Duration,
    /// So many times as long.
    times: u32,
}

impl LatencyModel {
    /// The pace of one node for the whole run; D15 makes everything take so many `times` as long.
    #[must_use]
    pub fn new(times: u32, draw: &mut Draw) -> Self {
        Self {
            base: Duration::from_micros(draw.between(50, 2_000)),
            times,
        }
    }

    /// D15 is over.
    pub const fn heal(&mut self) {
        self.times = 1;
    }

    /// How long a job takes that syncs.
    pub fn sync_latency(&self, here: &mut FaultSite<'_>, draw: &mut Draw) -> Duration {
        let mut latency = self.read_latency(here, draw);
        let dials = here.dials();
        let stalls = dials.on(Fault::D2) && draw.below(100_000) < dials.scale(Fault::D2, 200);
        if here.strikes(Fault::D2, stalls) {
            latency += Duration::from_millis(draw.between(1_000, 30_000));
        }
        latency
    }

    /// How long it takes until a slice of history is read: on a disk that hangs now and then, long
    /// enough for history to have moved on.
    pub fn slice_latency(&self, here: &mut FaultSite<'_>, draw: &mut Draw) -> Duration {
        let latency = self.read_latency(here, draw);
        let hangs = draw.percent(here.dials().scale(Fault::D2, 30));
        if here.strikes(Fault::D2, hangs) {
            return latency + Duration::from_millis(draw.skewed(1_000).min(30_000));
        }
        latency
    }

    /// How long a job takes that only reads: nothing stalls it.
    pub fn read_latency(&self, here: &mut FaultSite<'_>, draw: &mut Draw) -> Duration {
        let mut latency = (self.base + Duration::from_micros(draw.skewed(100))) * self.times;
        let is_late = draw.percent(here.dials().scale(Fault::D1, 40));
        if here.strikes(Fault::D1, is_late) {
            latency += Duration::from_millis(draw.skewed(80).min(1_000));
        }
        latency
    }
}
