//! Limits the work that clients can cause on other members by asking this one about all of them.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use quorate_runtime::internal::FairSemaphore;
use tokio::sync::Mutex;

const CACHED_FOR: Duration = Duration::from_secs(1);

/// These allow nine queries at a time, and a peer connection takes seven. If all are in use, the
/// last ones show that peer as busy.
#[derive(Debug)]
pub(crate) struct Collections {
    pub(crate) traffic: Cached,
    pub(crate) events: Cached,
    pub(crate) public_health: Cached,
    pub(crate) root_health: Cached,
    pub(crate) statuses: Cached,
    /// A report of `top` depends on its user and period, so callers take turns instead. At most
    /// four have one: two share the permits, one has the spare permit, and root never waits.
    pub(crate) top: FairSemaphore,
}

/// A document that all callers share.
#[derive(Debug, Default)]
pub(crate) struct Cached(Arc<Mutex<Option<(Instant, Bytes)>>>);

impl Collections {
    pub(super) fn new() -> Self {
        Self {
            traffic: Cached::default(),
            events: Cached::default(),
            public_health: Cached::default(),
            root_health: Cached::default(),
            statuses: Cached::default(),
            top: FairSemaphore::new(2, 1),
        }
    }
}

impl Cached {
    /// A recent result of `collect`, or `None` if the member is stopping.
    pub(crate) async fn get(
        &self,
        collect: impl Future<Output = String> + Send + 'static,
    ) -> Option<Bytes> {
        let mut cached = Arc::clone(&self.0).lock_owned().await;
        if let Some((_, document)) = cached.as_ref().filter(|(at, _)| at.elapsed() < CACHED_FOR) {
            return Some(document.clone());
        }
        // The task keeps the lock and fills the cache even if the caller leaves.
        let task = tokio::spawn(async move {
            let document = Bytes::from(collect.await);
            *cached = Some((Instant::now(), document.clone()));
            document
        });
        task.await.ok()
    }
}
