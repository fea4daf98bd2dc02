//! Runs the driver's rounds, on a dedicated thread or as a tokio task.
//!
//! A dedicated thread works in parallel with the peer thread, which serves the connections to other
//! members. With few cores, waking it costs more than that gains, and a task on the peer thread is
//! faster.

use std::future::{Future as _, poll_fn};
use std::pin::pin;
use std::task::Poll;
use std::time::Duration;

use quorate_core::Replica;
use tokio::task::yield_now;
use tokio::time::{Instant, sleep};

use super::Driver;
use crate::error::StopError;
use crate::transport::Transport;

/// The longest sleep of the task. It stands in for a missing or very distant deadline.
const SLEEP_MAX: Duration = Duration::from_secs(3600);

/// After a wait shorter than this, the task yields once more to collect a larger batch.
const BATCHING_WAIT_MAX: Duration = Duration::from_millis(5);

/// The replica, and the transport, which may still hold the last messages and must be closed.
pub(crate) type Stopped = (Replica, Option<Transport>);

impl Driver {
    /// Blocks until the replica has shut down. A fatal error drops it with its remaining outputs.
    pub(crate) fn run_blocking(mut self) -> Result<Stopped, StopError> {
        let mut batch = Vec::new();
        while !self.round(&mut batch)? {
            let until = self.deadline().and_then(|at| self.clock.std_instant(at));
            self.shared.inbox.receive(&mut batch, until);
        }
        Ok((self.replica, self.peers.into_transport()))
    }

    /// Like [`Driver::run_blocking`], but lets other tasks run between rounds.
    pub(crate) async fn run(mut self) -> Result<Stopped, StopError> {
        let mut batch = Vec::new();
        let mut timer = pin!(sleep(Duration::ZERO));
        while !self.round(&mut batch)? {
            let now = self.clock.now();
            let wait = self.deadline().map_or(SLEEP_MAX, |at| at.since(now));
            let inbox = &self.shared.inbox;
            if wait.is_zero() || inbox.len() > 0 {
                yield_now().await;
                // Other tasks can delay heartbeats just as a long round does.
                self.shared
                    .metrics
                    .record_pause(self.clock.now().since(now));
            } else {
                // Moving the timer later is unnecessary: an early round is harmless.
                let at = Instant::now() + wait.min(SLEEP_MAX);
                if timer.is_elapsed() || at < timer.deadline() {
                    timer.as_mut().reset(at);
                }
                poll_fn(|context| match inbox.poll_ready(context) {
                    Poll::Ready(()) => Poll::Ready(()),
                    Poll::Pending => timer.as_mut().poll(context),
                })
                .await;
                // Sockets that became readable meanwhile add to the batch. After a long wait, the
                // member is idle or the scheduler's queue is long, and yielding only adds delay.
                if self.clock.now().since(now) < BATCHING_WAIT_MAX {
                    yield_now().await;
                }
            }
            inbox.take(&mut batch);
        }
        Ok((self.replica, self.peers.into_transport()))
    }
}
