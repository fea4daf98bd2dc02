//! Converts cluster time to wall-clock dates. They are only displayed; expiry never uses them.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use quorate_core::ClusterTime;
use quorate_util::dates::write_rfc3339;

/// How many nanoseconds the clocks may drift apart before their offset is updated. Cluster time
/// runs up to 0.1% slow, so a key's expiration date would otherwise differ between two reads.
const DRIFT_MAX: u64 = 100_000_000;

/// Maps cluster time to wall-clock time.
#[derive(Debug, Default)]
pub(crate) struct Calendar {
    /// Nanoseconds from the Unix epoch to cluster time zero; zero before the first observation.
    origin: AtomicU64,
}

impl Calendar {
    /// Records that the current cluster time is `now`.
    pub(crate) fn observe(&self, now: ClusterTime) {
        self.observe_at(now, unix_nanos(SystemTime::now()));
    }

    /// Records that cluster time `now` corresponds to `unix` nanoseconds since the Unix epoch.
    pub(crate) fn observe_at(&self, now: ClusterTime, unix: u64) {
        let origin = unix.saturating_sub(now.0);
        // A race between two callers is harmless, because either value is valid.
        if self.origin.load(Ordering::Relaxed).abs_diff(origin) > DRIFT_MAX {
            self.origin.store(origin, Ordering::Relaxed);
        }
    }

    /// A copy that later observations do not change.
    pub(crate) fn frozen(&self) -> Self {
        Self {
            origin: self.origin.load(Ordering::Relaxed).into(),
        }
    }

    /// Writes the wall-clock time of `moment` in RFC 3339 format.
    pub(crate) fn write(&self, out: &mut Vec<u8>, moment: ClusterTime) {
        let origin = Duration::from_nanos(self.origin.load(Ordering::Relaxed));
        write_rfc3339(out, origin + Duration::from_nanos(moment.0));
    }
}

/// Nanoseconds since the Unix epoch; zero before it.
#[must_use]
pub(crate) fn unix_nanos(time: SystemTime) -> u64 {
    let since = time.duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_nanos()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dates_follow_the_wall_clock_but_do_not_flicker() {
        const SECOND: u64 = 1_000_000_000;
        let calendar = Calendar::default();
        let shown = || {
            let mut out = Vec::new();
            calendar.write(&mut out, ClusterTime(30 * SECOND));
            String::from_utf8(out).unwrap()
        };
        calendar.observe_at(ClusterTime(10 * SECOND), 1000 * SECOND);
        assert_eq!(shown(), "1970-01-01T00:17:00Z");
        calendar.observe_at(ClusterTime(11 * SECOND), 1001 * SECOND + SECOND / 20);
        assert_eq!(shown(), "1970-01-01T00:17:00Z", "50 ms of drift");
        calendar.observe_at(ClusterTime(12 * SECOND), 5002 * SECOND);
        assert_eq!(shown(), "1970-01-01T01:23:40Z", "the wall clock jumped");
    }
}
