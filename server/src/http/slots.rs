//! Limits the number of connections. At the limit, a new connection evicts an existing one.

use std::net::IpAddr;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use quorate_runtime::LogThrottle;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, timeout};
use tracing::warn;

use super::budget::Budget;

/// In a burst of new connections, clients would evict each other before their first request. For
/// `BURST_DURATION` in each `BURST_INTERVAL`, a new connection therefore waits rather than evict
/// one that is younger than `BURST_AGE_MIN`. A flood cannot extend that wait.
const BURST_AGE_MIN: Duration = Duration::from_millis(250);
const BURST_DURATION: Duration = Duration::from_secs(1);
const BURST_INTERVAL: Duration = Duration::from_secs(5);

/// How long a new connection waits for a slot before it looks for a victim again.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// The connection limit that a set of listeners shares.
#[derive(Debug)]
pub(crate) struct Slots {
    pub(super) budget: Arc<Budget>,
    limit: usize,
    free: Arc<Semaphore>,
    burst_duration: Duration,
    burst_began: Mutex<Option<Instant>>,
    throttle: LogThrottle,
}

impl Slots {
    pub(crate) fn new(limit: usize, budget: Arc<Budget>) -> Self {
        let limit = limit.min(Semaphore::MAX_PERMITS);
        Self {
            budget,
            limit,
            free: Arc::new(Semaphore::new(limit)),
            burst_duration: BURST_DURATION,
            burst_began: Mutex::default(),
            throttle: LogThrottle::new(1, Duration::from_secs(10)),
        }
    }

    /// Turns off the wait during bursts, because a probe would time out behind a flood.
    pub(crate) const fn without_burst_wait(mut self) -> Self {
        self.burst_duration = Duration::ZERO;
        self
    }

    pub(super) fn available(&self) -> usize {
        self.free.available_permits()
    }

    pub(super) fn try_acquire(&self) -> Option<OwnedSemaphorePermit> {
        Arc::clone(&self.free).try_acquire_owned().ok()
    }

    /// A slot for a client at `address`, or `None` if no connection may be evicted for it.
    pub(super) async fn acquire(&self, address: Option<IpAddr>) -> Option<OwnedSemaphorePermit> {
        if let Some(slot) = self.try_acquire() {
            return Some(slot);
        }
        if let Some(suppressed) = self.throttle.admit(std::time::Instant::now()) {
            warn!(
                limit = self.limit,
                suppressed,
                "connection limit reached; closing idle connections, or else new ones (raise \
                 --max-connections; --listen-metrics-urls have a separate limit)"
            );
        }
        let burst_end = self.burst_end();
        let mut has_evicted = false;
        loop {
            let is_burst = Instant::now() < burst_end;
            let age_min = if is_burst {
                BURST_AGE_MIN
            } else {
                Duration::ZERO
            };
            let evicts = self.budget.evict_for(address, age_min);
            if !evicts && !is_burst && !has_evicted {
                return self.try_acquire();
            }
            has_evicted = evicts;
            if let Ok(slot) = timeout(RETRY_INTERVAL, Arc::clone(&self.free).acquire_owned()).await
            {
                return slot.ok();
            }
        }
    }

    /// Waits until all connections have ended.
    pub(super) async fn drained(&self) {
        let all = u32::try_from(self.limit).unwrap_or(u32::MAX);
        let _ = self.free.acquire_many(all).await;
    }

    fn burst_end(&self) -> Instant {
        let mut began = (self.burst_began.lock()).unwrap_or_else(PoisonError::into_inner);
        began.take_if(|it| it.elapsed() >= BURST_INTERVAL);
        *began.get_or_insert_with(Instant::now) + self.burst_duration
    }
}
