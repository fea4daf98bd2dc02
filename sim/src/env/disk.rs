//! A simulated disk's sectors, and the latencies of its reads and syncs, including stalls.

use std::time::Duration;

use crate::faults::kind::Fault;
use crate::faults::schedule::FaultSite;
use crate::rng::Draw;

/// The unit of atomic writes, unless writes are torn (D4).
pub(crate) const SECTOR: usize = 512;

/// A sector of a file: the file's inode, and the sector's number in it.
pub(crate) type Sector = (u64, usize);

/// Whether `name` is the file name of a WAL segment.
pub(crate) fn is_segment(name: &str) -> bool {
    let number = name.strip_prefix("wal.");
    number.is_some_and(|number| number.bytes().all(|byte| byte.is_ascii_digit()))
}

/// How long jobs on one node's disk take.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LatencyModel {
    base: Duration,
    /// The factor by which the slow-disk fault (D15) multiplies latencies, or 1 without it.
    slowdown: u32,
}

impl LatencyModel {
    /// Draws one node's base latency for the run. `slowdown` is the factor of a slow disk (D15).
    #[must_use]
    pub(crate) fn new(slowdown: u32, draw: &mut Draw) -> Self {
        Self {
            base: Duration::from_micros(draw.between(50, 2_000)),
            slowdown,
        }
    }

    /// Ends the slow-disk fault (D15).
    pub(crate) const fn heal(&mut self) {
        self.slowdown = 1;
    }

    /// The latency of a job that syncs.
    pub(crate) fn sync_latency(&self, site: &mut FaultSite<'_>, draw: &mut Draw) -> Duration {
        let mut latency = self.read_latency(site, draw);
        let intensities = site.intensities();
        // At full intensity, 0.2% of the syncs stall, for 1 to 30 s.
        let stalls = intensities.is_enabled(Fault::STALLED_SYNC)
            && draw.below(100_000) < intensities.scale(Fault::STALLED_SYNC, 200);
        if site.try_inject(Fault::STALLED_SYNC, stalls) {
            latency += Duration::from_millis(draw.between(1_000, 30_000));
        }
        latency
    }

    /// The latency of reading a slice. A stall can last until the history has changed.
    pub(crate) fn slice_latency(&self, site: &mut FaultSite<'_>, draw: &mut Draw) -> Duration {
        let latency = self.read_latency(site, draw);
        let stalls = draw.percent(site.intensities().scale(Fault::STALLED_SYNC, 30));
        if site.try_inject(Fault::STALLED_SYNC, stalls) {
            return latency + Duration::from_millis(draw.skewed(1_000).min(30_000));
        }
        latency
    }

    /// The latency of a read-only job, which never stalls.
    pub(crate) fn read_latency(&self, site: &mut FaultSite<'_>, draw: &mut Draw) -> Duration {
        let mut latency = (self.base + Duration::from_micros(draw.skewed(100))) * self.slowdown;
        let is_late = draw.percent(site.intensities().scale(Fault::SLOW_SYNC, 40));
        if site.try_inject(Fault::SLOW_SYNC, is_late) {
            latency += Duration::from_millis(draw.skewed(80).min(1_000));
        }
        latency
    }
}
