//! Exponential backoff: the pause between attempts doubles, up to a limit.

use std::time::Duration;

use crate::random;

/// The pauses of one series of attempts.
#[derive(Clone, Copy, Debug)]
pub struct Backoff {
    first: Duration,
    max: Duration,
    failures: u32,
}

impl Default for Backoff {
    /// The pauses of a client that waits for its cluster.
    fn default() -> Self {
        Self::new(Duration::from_millis(150), Duration::from_secs(5))
    }
}

impl Backoff {
    /// Creates pauses that grow from `first` to `max`.
    #[must_use]
    pub const fn new(first: Duration, max: Duration) -> Self {
        Self {
            first,
            max,
            failures: 0,
        }
    }

    /// Skips the pauses of earlier failures, for a caller that counts them itself.
    #[must_use]
    pub const fn after(self, failures: u32) -> Self {
        Self { failures, ..self }
    }

    /// Starts again with the first pause.
    pub const fn reset(&mut self) {
        self.failures = 0;
    }

    /// Returns the next pause, and doubles the following one.
    pub fn next_pause(&mut self) -> Duration {
        let factor = 2_u32.saturating_pow(self.failures);
        self.failures = self.failures.saturating_add(1);
        self.first.saturating_mul(factor).min(self.max)
    }

    /// Like [`Self::next_pause`], but shortened at random by up to half. Callers that have failed
    /// together then do not retry together.
    pub fn next_jittered(&mut self) -> Duration {
        let pause = self.next_pause();
        let nanos = u64::try_from(pause.as_nanos()).unwrap_or(u64::MAX);
        pause - Duration::from_nanos(random::below(nanos / 2 + 1))
    }

    /// Sleeps for [`Self::next_jittered`].
    pub async fn wait(&mut self) {
        tokio::time::sleep(self.next_jittered()).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pauses_double_up_to_the_limit_until_a_reset() {
        let mut backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(5));
        for (failures, seconds) in [(0, 1), (2, 4), (3, 5), (40, 5), (u32::MAX, 5)] {
            let pause = backoff.after(failures).next_pause();
            assert_eq!(pause.as_secs(), seconds, "{failures}");
        }
        let pauses = [(); 5].map(|()| backoff.next_pause().as_secs());
        assert_eq!(pauses, [1, 2, 4, 5, 5]);
        backoff.reset();
        assert_eq!(backoff.next_pause().as_secs(), 1);
    }

    #[test]
    fn jitter_keeps_a_pause_between_half_and_all_of_its_length() {
        for pause in [0, 1, 50, 1000, u64::MAX].map(Duration::from_millis) {
            let mut backoff = Backoff::new(pause, pause);
            for _ in 0..100 {
                assert!((pause / 2..=pause).contains(&backoff.next_jittered()));
            }
        }
    }
}
