//! The monotonic clock that drives core.

use std::time;

use quorate_core::{Duration, Instant};

/// A monotonic clock in core's representation: nanoseconds since the clock was started.
///
/// `std::time::Instant` uses `CLOCK_MONOTONIC`, so wall-clock jumps do not affect it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Clock {
    origin: time::Instant,
}

impl Clock {
    pub(crate) fn start() -> Self {
        Self {
            origin: time::Instant::now(),
        }
    }

    pub(crate) fn now(&self) -> Instant {
        self.instant(time::Instant::now())
    }

    /// Converts a standard `Instant`. One before the clock's start becomes zero.
    pub(crate) fn instant(&self, at: time::Instant) -> Instant {
        Instant::default() + at.saturating_duration_since(self.origin)
    }

    /// Converts `at` to a standard `Instant`, or `None` if that would overflow.
    pub(crate) fn std_instant(&self, at: Instant) -> Option<time::Instant> {
        self.origin.checked_add(Duration::from_nanos(at.0))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn moments_and_instants_agree() {
        let clock = Clock::start();
        let now = clock.now();
        let moment = clock
            .std_instant(now)
            .expect("the current time is representable");
        assert!(moment <= time::Instant::now());
        assert!(clock.now() >= now);
        // The largest instant may or may not be representable, but must not cause a panic.
        let _ = clock.std_instant(Instant(u64::MAX));
    }
}
