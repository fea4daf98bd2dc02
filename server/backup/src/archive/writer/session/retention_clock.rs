//! The clock that decides when old objects expire. It ignores brief jumps of the wall clock.

use std::time::Duration;

use crate::archive::writer::Moment;

/// Smaller steps are drift, or an ordinary correction.
const STEP_MIN: Duration = Duration::from_secs(1);

/// Follows the wall clock, but accepts a step forward only after it has lasted for a while. The
/// writer and the members may share a wrong clock, and a deletion cannot be undone when that clock
/// is corrected.
#[derive(Debug, Default)]
pub(super) struct RetentionClock {
    /// The last accepted reading.
    trusted: Option<Moment>,
    /// When the wall clock was first seen ahead of the time that `trusted` predicts.
    stepped_at: Option<Duration>,
}

impl RetentionClock {
    /// The Unix time in milliseconds. A step forward counts after `delay`.
    pub(super) fn read(&mut self, now: Moment, delay: Duration) -> u64 {
        let trusted = self.trusted.unwrap_or(now);
        let expected = Duration::from_millis(trusted.unix_ms) + (now.elapsed - trusted.elapsed);
        let is_ahead = Duration::from_millis(now.unix_ms) > expected + STEP_MIN;
        if is_ahead && now.elapsed < *self.stepped_at.get_or_insert(now.elapsed) + delay {
            return u64::try_from(expected.as_millis()).unwrap_or(now.unix_ms);
        }
        (self.trusted, self.stepped_at) = (Some(now), None);
        now.unix_ms
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_lasting_step_forward_counts() {
        let mut clock = RetentionClock::default();
        // Seconds since the start, the wall clock, and the result.
        for (elapsed, wall, expected) in [
            (0, 1000, 1000),
            (10, 9010, 1010),
            (20, 1020, 1020),
            (30, 500, 500),
            (100, 9100, 570),
            (159, 9159, 629),
            (160, 9160, 9160),
        ] {
            let now = Moment {
                elapsed: Duration::from_secs(elapsed),
                unix_ms: wall * 1000,
            };
            assert_eq!(clock.read(now, Duration::from_secs(60)), expected * 1000);
        }
    }
}
