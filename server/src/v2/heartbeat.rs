//! Keepalive timer for idle watches.

use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::time::{Instant, Sleep};

/// A timer that fires when nothing has been sent for an interval.
///
/// A send only reads the clock. The timer is reset when it fires, not on every send.
#[derive(Debug)]
pub(crate) struct Heartbeat {
    every: Duration,
    sent: Instant,
    timer: Pin<Box<Sleep>>,
}

impl Heartbeat {
    /// Starts a timer with the idle interval `every`. Panics outside a tokio runtime.
    #[must_use]
    pub(crate) fn new(every: Duration) -> Self {
        Self {
            every,
            sent: Instant::now(),
            timer: Box::pin(tokio::time::sleep(every)),
        }
    }

    /// Records a send, which postpones the next heartbeat.
    pub(crate) fn sent(&mut self) {
        self.sent = Instant::now();
    }

    /// Ready when a heartbeat is due, which then counts as sent.
    pub(crate) fn poll(&mut self, context: &mut Context<'_>) -> Poll<()> {
        loop {
            ready!(self.timer.as_mut().poll(context));
            let is_due = self.sent.elapsed() >= self.every;
            if is_due {
                self.sent();
            }
            self.timer.as_mut().reset(self.sent + self.every);
            if is_due {
                return Poll::Ready(());
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;

    use super::*;

    const EVERY: Duration = Duration::from_secs(15);

    async fn beat(heartbeat: &mut Heartbeat) -> Duration {
        let began = Instant::now();
        poll_fn(|context| heartbeat.poll(context)).await;
        began.elapsed()
    }

    #[tokio::test(start_paused = true)]
    async fn a_heartbeat_follows_each_idle_interval() {
        let mut heartbeat = Heartbeat::new(EVERY);
        for _ in 0..3 {
            assert_eq!(beat(&mut heartbeat).await, EVERY);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn sending_data_postpones_the_heartbeat() {
        let mut heartbeat = Heartbeat::new(EVERY);
        for _ in 0..5 {
            tokio::time::advance(Duration::from_secs(10)).await;
            heartbeat.sent();
        }
        assert_eq!(beat(&mut heartbeat).await, EVERY);
    }

    #[tokio::test(start_paused = true)]
    async fn missed_heartbeats_are_merged_into_one() {
        let mut heartbeat = Heartbeat::new(EVERY);
        tokio::time::advance(10 * EVERY).await;
        assert_eq!(beat(&mut heartbeat).await, Duration::ZERO);
        assert_eq!(beat(&mut heartbeat).await, EVERY);
    }
}
