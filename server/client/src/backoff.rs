//! Exponential backoff with jitter.

use std::time::Duration;

use quorate_util::random;

const FIRST: Duration = Duration::from_millis(100);
const LONGEST: Duration = Duration::from_secs(5);

/// The pause before the next attempt.
#[derive(Debug)]
pub struct Backoff(Duration);

impl Default for Backoff {
    fn default() -> Self {
        Self(FIRST)
    }
}

impl Backoff {
    /// Sleeps, then doubles the pause. Jitter spreads out clients that lost the same member.
    pub async fn wait(&mut self) {
        let percent = 50 + u32::try_from(random::below(100)).expect("below 100");
        tokio::time::sleep(self.0 * percent / 100).await;
        self.0 = LONGEST.min(2 * self.0);
    }
}
