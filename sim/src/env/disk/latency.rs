//! Read and sync latencies, including stalls.

use std::time::Duration;

use crate::faults::kind::Fault;
use crate::faults::schedule::FaultSite;
use crate::rng::Draw;

/// How long jobs on one node's disk take.
#[derive(Clone, Copy, Debug)]
pub struct LatencyModel {
    base: Duration,
    /// The slowdown factor (D15).
    times: u32,
}

impl LatencyModel {
    /// Draws one node's base latency for the run. `times` is the factor of a slow disk (D15).
    #[must_use]
    pub fn new(times: u32, draw: &mut Draw) -> Self {
        Self {
            base: Duration::from_micros(draw.between(50, 2_000)),
            times,
        }
    }

    /// Ends the slow-disk fault (D15).
    pub const fn heal(&mut self) {
        self.times = 1;
    }

    /// The latency of a job that syncs.
    pub fn sync_latency(&self, here: &mut FaultSite<'_>, draw: &mut Draw) -> Duration {
        let mut latency = self.read_latency(here, draw);
        let intensities = here.dials();
        let stalls =
            intensities.on(Fault::D2) && draw.below(100_000) < intensities.scale(Fault::D2, 200);
        if here.strikes(Fault::D2, stalls) {
            latency += Duration::from_millis(draw.between(1_000, 30_000));
        }
        latency
    }

    /// The latency of reading a history slice. A stall can last long enough for the history to
    /// change meanwhile.
    pub fn slice_latency(&self, here: &mut FaultSite<'_>, draw: &mut Draw) -> Duration {
        let latency = self.read_latency(here, draw);
        let hangs = draw.percent(here.dials().scale(Fault::D2, 30));
        if here.strikes(Fault::D2, hangs) {
            return latency + Duration::from_millis(draw.skewed(1_000).min(30_000));
        }
        latency
    }

    /// The latency of a read-only job, which never stalls.
    pub fn read_latency(&self, here: &mut FaultSite<'_>, draw: &mut Draw) -> Duration {
        let mut latency = (self.base + Duration::from_micros(draw.skewed(100))) * self.times;
        let is_late = draw.percent(here.dials().scale(Fault::D1, 40));
        if here.strikes(Fault::D1, is_late) {
            latency += Duration::from_millis(draw.skewed(80).min(1_000));
        }
        latency
    }
}
