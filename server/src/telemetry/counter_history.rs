//! The values of the counters in the last ten minutes, from which the health checks compute their
//! increase.

use std::collections::VecDeque;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use quorate_config::logging::WINDOW;

use crate::sync::lock;

/// Samples of the counters in the format of `/metrics`, oldest first.
#[derive(Debug, Default)]
pub(crate) struct CounterHistory(Mutex<VecDeque<(Instant, String)>>);

impl CounterHistory {
    pub(crate) fn push(&self, now: Instant, counters: String) {
        let mut samples = lock(&self.0);
        samples.push_back((now, counters));
        while samples.get(1).is_some_and(|(at, _)| now - *at >= WINDOW) {
            samples.pop_front();
        }
    }

    /// The newest sample that is at least `age` old. Without one, all counters were zero.
    pub(crate) fn before(&self, now: Instant, age: Duration) -> String {
        let samples = lock(&self.0);
        let found = samples.iter().rfind(|(at, _)| now - *at >= age);
        found.map(|(_, text)| text.clone()).unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_history_reaches_back_ten_minutes_and_no_further() {
        let (history, start) = (CounterHistory::default(), Instant::now());
        let at = |minute: u64| start + Duration::from_secs(60 * minute);
        for minute in 0..30_u64 {
            history.push(at(minute), minute.to_string());
            let expected = minute.checked_sub(10).map(|it| it.to_string());
            let found = history.before(at(minute), WINDOW);
            assert_eq!(found, expected.unwrap_or_default());
        }
        assert_eq!(lock(&history.0).len(), 11);
    }
}
