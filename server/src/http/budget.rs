//! Limits the memory that all connections together hold in unsent or partly received messages.
//!
//! Large responses wait while the budget is exhausted. If it stays exhausted, the connections that
//! hold the most are closed, which is the only way to free what HTTP/2 has already queued.

use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use tokio::sync::Notify;
use tokio::time::{sleep, timeout};
use tracing::warn;

use super::handle::{Connection, State};

const CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// Connections are closed after this many consecutive checks without free capacity.
const EXHAUSTED_CHECKS_MAX: u32 = 30;

/// A limit on buffered bytes.
#[derive(Debug, Default)]
pub(crate) struct BufferBudget {
    bytes_max: usize,
    bytes: AtomicUsize,
    exhausted: Notify,
    freed: Notify,
    connections: Mutex<Vec<Weak<State>>>,
}

/// Bytes that count against the budget until this is dropped.
#[derive(Debug)]
pub(crate) struct Charge {
    budget: Arc<BufferBudget>,
    connection: Connection,
    bytes: usize,
}

impl BufferBudget {
    pub(crate) fn new(bytes_max: usize) -> Arc<Self> {
        Arc::new(Self {
            bytes_max,
            ..Self::default()
        })
    }

    /// Counts a buffer of `connection`. One buffer counts as at most a quarter of the budget, so
    /// that a single huge response neither blocks the others nor gets its client disconnected.
    pub(crate) fn charge(self: &Arc<Self>, connection: &Connection, bytes: usize) -> Charge {
        if !connection.0.is_tracked.swap(true, Relaxed) {
            let mut connections = self.connections();
            if connections.len() == connections.capacity() {
                connections.retain(|connection| connection.strong_count() > 0);
                let open = connections.len();
                connections.reserve(open);
            }
            connections.push(Arc::downgrade(&connection.0));
        }
        let mut charge = Charge {
            budget: Arc::clone(self),
            connection: connection.clone(),
            bytes: 0,
        };
        charge.add(bytes.min(self.bytes_max / 4));
        charge
    }

    /// Waits until the budget is not exhausted.
    pub(crate) async fn available(&self) {
        let freed = self.freed.notified();
        if self.bytes.load(SeqCst) >= self.bytes_max {
            freed.await;
        }
    }

    /// Closes connections whenever the budget stays exhausted or doubles. Never returns.
    pub(crate) async fn enforce(&self) {
        loop {
            self.exhausted.notified().await;
            let mut checks = 0;
            while timeout(CHECK_INTERVAL, self.available()).await.is_err() {
                checks += 1;
                if checks >= EXHAUSTED_CHECKS_MAX || self.bytes.load(SeqCst) > 2 * self.bytes_max {
                    self.close_largest();
                    checks = 0;
                    sleep(CHECK_INTERVAL).await;
                }
            }
        }
    }

    /// Frees half of the budget.
    fn close_largest(&self) {
        let mut open: Vec<_> = self
            .connections()
            .iter()
            .filter_map(Weak::upgrade)
            .map(|state| (state.buffered_bytes.load(Relaxed), state))
            .collect();
        open.sort_by_key(|(bytes, _)| *bytes);
        let mut remaining: usize = open.iter().map(|(bytes, _)| bytes).sum();
        let mut closed = 0;
        while remaining > self.bytes_max / 2
            && let Some((bytes, state)) = open.pop()
        {
            state.close.notify_one();
            remaining -= bytes;
            closed += 1;
        }
        warn!(
            closed,
            "message buffers are full; closed the connections of the slowest clients"
        );
    }

    fn connections(&self) -> MutexGuard<'_, Vec<Weak<State>>> {
        self.connections
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }
}

impl Charge {
    pub(crate) fn add(&mut self, bytes: usize) {
        self.bytes += bytes;
        self.connection.0.buffered_bytes.fetch_add(bytes, Relaxed);
        if self.budget.bytes.fetch_add(bytes, SeqCst) + bytes >= self.budget.bytes_max {
            self.budget.exhausted.notify_one();
        }
    }

    /// Returns up to `bytes` to the budget.
    pub(crate) fn release(&mut self, bytes: usize) {
        let bytes = bytes.min(self.bytes);
        self.bytes -= bytes;
        self.connection.0.buffered_bytes.fetch_sub(bytes, Relaxed);
        let before = self.budget.bytes.fetch_sub(bytes, SeqCst);
        if before >= self.budget.bytes_max && before - bytes < self.budget.bytes_max {
            self.budget.freed.notify_waiters();
        }
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        self.release(self.bytes);
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_lasting_exhaustion_closes_the_largest_connection() {
        let budget = BufferBudget::new(100);
        let enforcer = Arc::clone(&budget);
        tokio::spawn(async move { enforcer.enforce().await });
        let (stalled, healthy) = (Connection::default(), Connection::default());
        let backlog = [(); 3].map(|()| budget.charge(&stalled, 25));
        for _ in 0..10 {
            let _response = budget.charge(&healthy, 1000);
            sleep(Duration::from_millis(1050)).await;
        }
        assert!(stalled.closed().now_or_never().is_none());

        let _response = budget.charge(&healthy, 1000);
        assert!(
            timeout(Duration::from_secs(4), budget.available())
                .await
                .is_err()
        );
        assert!(stalled.closed().now_or_never().is_some());
        assert!(healthy.closed().now_or_never().is_none());
        drop(backlog);
        assert!(budget.available().now_or_never().is_some());
    }
}
