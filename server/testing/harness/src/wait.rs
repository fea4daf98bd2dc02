//! Polls for a condition.

use std::io;
use std::time::{Duration, Instant};

/// How long, and how often, to poll. An attempt in progress is never interrupted.
#[derive(Clone, Copy, Debug)]
pub struct Wait {
    timeout: Duration,
    interval: Duration,
}

/// A condition did not hold in time.
#[derive(Debug, thiserror::Error)]
#[error("timed out after {timeout:?} waiting for: {description}")]
pub struct TimedOut {
    description: String,
    timeout: Duration,
}

impl Wait {
    /// Polls every 10 ms.
    #[must_use]
    pub const fn up_to(timeout: Duration) -> Self {
        Self {
            timeout,
            interval: Duration::from_millis(10),
        }
    }

    /// Sets the pause between attempts.
    #[must_use]
    pub const fn every(self, interval: Duration) -> Self {
        Self { interval, ..self }
    }

    /// Repeats `probe` until it returns a value.
    pub async fn until<T, F: Future<Output = Option<T>>>(
        self,
        description: &str,
        mut probe: impl FnMut() -> F,
    ) -> Result<T, TimedOut> {
        let started = Instant::now();
        loop {
            match probe().await {
                Some(value) => return Ok(value),
                None => tokio::time::sleep(self.pause(started, description)?).await,
            }
        }
    }

    /// Like [`Wait::until`], but blocks the thread.
    pub fn blocking<T>(
        self,
        description: &str,
        mut probe: impl FnMut() -> Option<T>,
    ) -> Result<T, TimedOut> {
        let started = Instant::now();
        loop {
            match probe() {
                Some(value) => return Ok(value),
                None => std::thread::sleep(self.pause(started, description)?),
            }
        }
    }

    fn pause(self, started: Instant, description: &str) -> Result<Duration, TimedOut> {
        if started.elapsed() < self.timeout {
            return Ok(self.interval);
        }
        Err(TimedOut {
            description: description.to_owned(),
            timeout: self.timeout,
        })
    }
}

impl From<TimedOut> for io::Error {
    fn from(error: TimedOut) -> Self {
        Self::new(io::ErrorKind::TimedOut, error)
    }
}
