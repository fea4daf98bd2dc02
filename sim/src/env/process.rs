//! Random durations of crashes and pauses, and the intervals between faults.

use std::time::Duration;

use crate::env::clock::nanos;
use crate::faults::kind::Kind;
use crate::rng::Draw;

/// How long a crashed node stays down: mostly less than an election, sometimes much longer.
pub(crate) fn downtime(timeout_max: Duration, draw: &mut Draw) -> Duration {
    let mean = match draw.below(4) {
        0 => nanos(timeout_max) / 20,
        1 | 2 => nanos(timeout_max),
        _ => 5 * nanos(timeout_max),
    };
    Duration::from_nanos(draw.skewed(mean))
}

/// How long a pause lasts: from 1 ms to 60 s, and rarely more than a few election timeouts.
pub(crate) fn pause(timeout_max: Duration, draw: &mut Draw) -> Duration {
    let mean = *draw.pick(&[10_000_000, nanos(timeout_max) / 2, 2 * nanos(timeout_max)]);
    Duration::from_nanos(draw.skewed(mean).clamp(1_000_000, 60_000_000_000))
}

/// The time until the next fault of `kind`, at `intensity` percent.
pub(crate) fn gap(kind: &Kind, intensity: u64, timeout_max: Duration, draw: &mut Draw) -> Duration {
    assert!(
        intensity > 0 && kind.gap > 0,
        "{} is not a scheduled fault",
        kind.fault
    );
    let mean = u128::from(nanos(timeout_max)) * u128::from(kind.gap) * 100 / u128::from(intensity);
    // Uniform up to twice the mean, which gives both bursts and quiet periods.
    let interval_max = u64::try_from(2 * mean).unwrap_or(u64::MAX);
    Duration::from_nanos(draw.below(interval_max.max(1)))
}
