//! Types for local monotonic time and replicated cluster time. Core never reads a clock.

use core::fmt;
use core::ops::{Add, Sub};
pub use core::time::Duration;

use serde::{Deserialize, Serialize};

/// A reading of this member's monotonic clock, in nanoseconds from an arbitrary origin.
///
/// It cannot be compared across members or restarts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[cfg_attr(feature = "arbitrary", derive(arbitrary::Arbitrary))]
pub struct Instant(pub u64);

impl Instant {
    /// Returns the time elapsed since `earlier`, or zero if `earlier` is later.
    #[must_use]
    pub const fn since(self, earlier: Self) -> Duration {
        Duration::from_nanos(self.0.saturating_sub(earlier.0))
    }
}

impl Add<Duration> for Instant {
    type Output = Self;

    fn add(self, by: Duration) -> Self {
        Self(self.0.saturating_add(nanos(by)))
    }
}

impl fmt::Display for Instant {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{}.{:06}s",
            self.0 / 1_000_000_000,
            self.0 / 1_000 % 1_000_000
        )
    }
}

/// Replicated time, in nanoseconds since the cluster was bootstrapped.
///
/// The leader stamps every entry with it, so expiry is a function of the log. It never advances
/// faster than real time. See TTLs in docs/guarantees.md.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
#[cfg_attr(feature = "arbitrary", derive(arbitrary::Arbitrary))]
pub struct ClusterTime(pub u64);

impl ClusterTime {
    /// The time of bootstrap.
    pub const ZERO: Self = Self(0);

    /// Returns the time elapsed since `earlier`, or zero if `earlier` is later.
    #[must_use]
    pub const fn since(self, earlier: Self) -> Duration {
        Duration::from_nanos(self.0.saturating_sub(earlier.0))
    }
}

impl Add<Duration> for ClusterTime {
    type Output = Self;

    fn add(self, by: Duration) -> Self {
        Self(self.0.saturating_add(nanos(by)))
    }
}

impl Sub<Duration> for ClusterTime {
    type Output = Self;

    fn sub(self, by: Duration) -> Self {
        Self(self.0.saturating_sub(nanos(by)))
    }
}

impl fmt::Display for ClusterTime {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{}.{:03}s",
            self.0 / 1_000_000_000,
            self.0 / 1_000_000 % 1_000
        )
    }
}

/// The assumed bound ρ on a monotonic clock's rate error, in parts per thousand.
pub const RATE_ERROR_PER_MILLE: u64 = 1;

/// Returns a lower bound on the real time that passed while a monotonic clock measured `elapsed`:
/// `elapsed / (1 + ρ)`, rounded down. See TTLs in docs/guarantees.md.
#[must_use]
pub fn certain(elapsed: Duration) -> Duration {
    let scaled = elapsed.as_nanos() * 1000 / (1000 + u128::from(RATE_ERROR_PER_MILLE));
    Duration::from_nanos(u64::try_from(scaled).unwrap_or(u64::MAX))
}

/// Returns how far a monotonic clock must advance for [`certain`] to yield at least `span`.
#[must_use]
pub fn until_certain(span: Duration) -> Duration {
    let scaled = span.as_nanos() * (1000 + u128::from(RATE_ERROR_PER_MILLE));
    Duration::from_nanos(u64::try_from(scaled.div_ceil(1000)).unwrap_or(u64::MAX))
}

fn nanos(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn certain_rounds_down_and_until_certain_compensates() {
        for span in [0, 1, 999, 1000, 1001, 1_000_000_007, u64::MAX / 2] {
            let span = Duration::from_nanos(span);
            assert!(certain(span) <= span);
            assert!(certain(until_certain(span)) >= span);
        }
    }
}
