//! Rate limiter for repeated log messages.

use std::collections::BTreeMap;
use std::mem;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

/// Keys tracked at once. Messages with further keys are suppressed until a window ends.
const KEYS_MAX: usize = 1024;

/// Allows a burst of messages per key and time window and counts the rest, so that clients and
/// peers cannot flood the log. The default allows one message per key and minute.
#[derive(Debug)]
pub struct LogThrottle<K = ()> {
    burst: u32,
    window: Duration,
    windows: Mutex<BTreeMap<K, Window>>,
}

#[derive(Debug)]
struct Window {
    start: Instant,
    admitted: u32,
    suppressed: u64,
}

impl<K> LogThrottle<K> {
    /// Allows `burst` messages per key in each `window`.
    #[must_use]
    pub const fn new(burst: u32, window: Duration) -> Self {
        Self {
            burst,
            window,
            windows: Mutex::new(BTreeMap::new()),
        }
    }
}

impl<K: Ord> LogThrottle<K> {
    /// Whether to log a message about `key` now.
    pub fn allow(&self, key: K) -> bool {
        self.admit_key(key, Instant::now()).is_some()
    }

    /// Returns `None` if the message must be suppressed, and otherwise the number of messages
    /// about `key` that were suppressed since the last one logged.
    pub fn admit_key(&self, key: K, now: Instant) -> Option<u64> {
        let is_over = |window: &Window| now.saturating_duration_since(window.start) >= self.window;
        let mut windows = self.windows.lock().unwrap_or_else(PoisonError::into_inner);
        if windows.len() >= KEYS_MAX && !windows.contains_key(&key) {
            windows.retain(|_, window| !is_over(window));
            if windows.len() >= KEYS_MAX {
                return None;
            }
        }
        let window = windows.entry(key).or_insert(Window {
            start: now,
            admitted: 0,
            suppressed: 0,
        });
        if is_over(window) {
            window.start = now;
            window.admitted = 0;
        }
        if window.admitted == self.burst {
            window.suppressed += 1;
            return None;
        }
        window.admitted += 1;
        Some(mem::take(&mut window.suppressed))
    }
}

impl LogThrottle {
    /// [`LogThrottle::admit_key`] for a throttle without keys.
    pub fn admit(&self, now: Instant) -> Option<u64> {
        self.admit_key((), now)
    }
}

impl<K> Default for LogThrottle<K> {
    fn default() -> Self {
        Self::new(1, Duration::from_secs(60))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn suppressed_messages_are_counted() {
        let throttle = LogThrottle::new(2, Duration::from_secs(10));
        let start = Instant::now();
        let at = |seconds| throttle.admit(start + Duration::from_secs(seconds));
        assert_eq!([0, 1, 2, 9].map(at), [Some(0), Some(0), None, None]);
        assert_eq!([10, 11, 12, 30].map(at), [Some(2), Some(0), None, Some(1)]);
    }

    #[test]
    fn keys_are_independent_and_bounded() {
        let throttle = LogThrottle::default();
        let now = Instant::now();
        for key in 0..KEYS_MAX {
            assert_eq!(throttle.admit_key(key, now), Some(0));
            assert_eq!(throttle.admit_key(key, now), None);
        }
        assert_eq!(throttle.admit_key(KEYS_MAX, now), None);
        let later = now + Duration::from_secs(60);
        assert_eq!(throttle.admit_key(KEYS_MAX, later), Some(0));
    }
}
