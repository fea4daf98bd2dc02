//! Each node's drifting monotonic clock, as a function of true [`Time`].

use std::time::Duration;

use quorate_core::Instant;

use crate::faults::kind::{Fault, Intensities};
use crate::faults::schedule::FaultSite;
use crate::rng::Draw;
pub use crate::time::Time;
pub(crate) use crate::time::nanos;

/// The largest clock rate error that core supports, in parts per million.
pub(crate) const RATE_ERROR_PPM: u64 = quorate_core::time::RATE_ERROR_PER_MILLE * 1_000;

/// A fault is identified by its kind, place and sequence number. This bit in the sequence number
/// marks a fault at a clock's creation, so that it cannot collide with one at a later rate change.
pub(crate) const CLOCK_CREATION: u64 = 1 << 37;

/// The largest rate error under C4 (drift beyond the supported bound), in parts per million.
const EXCESSIVE_DRIFT_PPM: u64 = 50_000;

const MILLION: u64 = 1_000_000;

/// The coarsest clock resolution under these fault intensities.
#[must_use]
pub(crate) const fn coarsest_resolution(intensities: &Intensities) -> Duration {
    Duration::from_nanos(if intensities.is_enabled(Fault::COARSE_CLOCK) {
        16 * MILLION
    } else {
        1
    })
}

/// A node's only clock. Each restart gives it a new origin, on which core must not depend.
#[derive(Clone, Debug)]
pub(crate) struct Clock {
    /// The true time at which the current rate takes effect. The clock is frozen until then.
    since: Time,
    reading: u64,
    /// Clock nanoseconds per million true nanoseconds.
    rate: u64,
    /// The reading is a multiple of this.
    resolution: u64,
}

impl Clock {
    /// Creates a clock with a random origin and with the clock faults that apply at `site`.
    #[must_use]
    pub(crate) fn new(now: Time, mut site: FaultSite<'_>, draw: &mut Draw) -> Self {
        let is_coarse = site.chance(Fault::COARSE_CLOCK, draw);
        let resolution = if site.try_inject(Fault::COARSE_CLOCK, is_coarse) {
            *draw.pick(&[1, 10, 16]) * MILLION
        } else {
            1
        };
        let mut clock = Self {
            since: now,
            // An arbitrary uptime of up to about a year.
            reading: draw.skewed(3_000_000 * 1_000_000_000),
            rate: MILLION,
            resolution,
        };
        let drifts = site.intensities().is_enabled(Fault::CLOCK_DRIFT);
        let drifts = site.try_inject(Fault::CLOCK_DRIFT, drifts);
        let drifts_excessively = site.intensities().is_enabled(Fault::EXCESSIVE_DRIFT);
        let drifts_excessively = site.try_inject(Fault::EXCESSIVE_DRIFT, drifts_excessively);
        let intensities = site.intensities();
        let mut bound = 0;
        if drifts {
            bound += intensities.scale(Fault::CLOCK_DRIFT, RATE_ERROR_PPM);
        }
        if drifts_excessively {
            bound += intensities.scale(Fault::EXCESSIVE_DRIFT, EXCESSIVE_DRIFT_PPM);
        }
        clock.change_rate(now, bound, draw);
        clock
    }

    /// What the node reads at true time `now`.
    #[must_use]
    pub(crate) fn read(&self, now: Time) -> Instant {
        let reading = self.exact_reading(now);
        Instant(reading - reading % self.resolution)
    }

    /// The first true time at which the node reads at least `deadline`.
    #[must_use]
    pub(crate) fn true_time_of(&self, deadline: Instant) -> Time {
        // A coarse clock shows the deadline only at its next tick.
        let Some(reading) = deadline.0.checked_next_multiple_of(self.resolution) else {
            return Time(u64::MAX);
        };
        let span = u128::from(reading.saturating_sub(self.reading));
        let true_span = (span * u128::from(MILLION)).div_ceil(u128::from(self.rate));
        let at = u128::from(self.since.0) + true_span;
        Time(u64::try_from(at).unwrap_or(u64::MAX))
    }

    /// Changes the rate (C3), with an error of at most `bound` parts per million.
    pub(crate) fn change_rate(&mut self, now: Time, bound: u64, draw: &mut Draw) {
        self.reading = self.exact_reading(now);
        self.since = self.since.max(now);
        // Favor the extreme rates, which are the most likely to expose a bug.
        self.rate = match draw.below(4) {
            0 => MILLION - bound,
            1 => MILLION + bound,
            _ => draw.between(MILLION - bound, MILLION + bound),
        };
    }

    /// Freezes the clock until `until`, as on a suspended machine (C5).
    pub(crate) fn suspend(&mut self, now: Time, until: Time) {
        self.reading = self.exact_reading(now);
        self.since = self.since.max(until);
    }

    /// Ends a suspension.
    pub(crate) fn wake(&mut self, now: Time) {
        self.since = self.since.min(now);
    }

    /// Whether the clock is frozen.
    #[must_use]
    pub(crate) fn is_suspended(&self, now: Time) -> bool {
        self.since > now
    }

    fn exact_reading(&self, now: Time) -> u64 {
        // `passed * rate / MILLION` without overflow, and without the slower 128-bit division.
        let passed = now.0.saturating_sub(self.since.0);
        self.reading + passed / MILLION * self.rate + passed % MILLION * self.rate / MILLION
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::faults::schedule::{FaultSchedule, Place};
    use crate::rng::{Purpose, Seed};

    fn clocks() -> impl Iterator<Item = (Clock, Draw)> {
        (0..50).map(|seed| {
            let mut draw = Seed::new(seed).draw(Purpose::Clock, 0, 0);
            let intensities = Intensities::off()
                .with(&[(Fault::CLOCK_DRIFT, 100), (Fault::COARSE_CLOCK, seed % 2)]);
            let mut faults = FaultSchedule::random(intensities);
            let site = faults.site(Place::Node(0), 0);
            let mut clock = Clock::new(Time(5), site, &mut draw);
            clock.change_rate(Time(1_000_000_007), RATE_ERROR_PPM, &mut draw);
            (clock, draw)
        })
    }

    #[test]
    fn a_deadline_is_reached_exactly_when_it_is_due() {
        for (clock, mut draw) in clocks() {
            let now = Time(draw.between(1_000_000_007, 9_000_000_000));
            let deadline = clock.read(now) + Duration::from_nanos(draw.below(5_000_000_000));
            let due = clock.true_time_of(deadline);
            assert!(clock.read(due.max(now)) >= deadline);
            if due > now {
                assert!(clock.read(Time(due.0 - 1)) < deadline);
            }
        }
    }

    #[test]
    fn a_suspended_clock_resumes_where_it_stopped() {
        for (mut clock, _) in clocks() {
            let (from, until) = (Time(2_000_000_000), Time(5_000_000_000));
            let reading = clock.exact_reading(from);
            clock.suspend(from, until);
            assert_eq!(clock.exact_reading(Time(4_000_000_000)), reading);
            assert_eq!(clock.exact_reading(until), reading);
            assert!(clock.exact_reading(Time(5_000_001_000)) > reading);
            clock.suspend(Time(6_000_000_000), Time(9_000_000_000));
            clock.wake(Time(7_000_000_000));
            let after = clock.exact_reading(Time(8_000_000_000)) - reading;
            assert!(after.abs_diff(2_000_000_000) <= 2_000_001);
        }
    }

    #[test]
    fn the_rate_stays_within_its_bound() {
        for (clock, _) in clocks() {
            let (from, to) = (Time(2_000_000_000), Time(62_000_000_000));
            let reading = u64::abs_diff(clock.exact_reading(to), clock.exact_reading(from));
            assert!(reading.abs_diff(to.0 - from.0) <= 60_000_000 + 1);
        }
    }
}
