//! Types and retries that the v2 and v3 lock queues share.

use std::time::Duration;

use bytes::Bytes;
use tokio::time::sleep;

use crate::error::Result;

pub(super) const RETRY_PAUSE: Duration = Duration::from_millis(100);

pub(crate) struct Contender {
    pub(crate) key: Bytes,
    pub(super) value: Bytes,
    /// The index or revision that created the key.
    pub(super) token: u64,
    /// The ID of the key's lease, or 0 in v2.
    pub(super) lease: i64,
}

pub(super) struct Position {
    pub(super) is_queued: bool,
    /// The key directly before it.
    pub(super) ahead: Option<Bytes>,
    /// The index or revision at which this was read.
    pub(super) index: u64,
}

pub(super) async fn retry_transient<T>(mut operation: impl AsyncFnMut() -> Result<T>) -> Result<T> {
    loop {
        match operation().await {
            Err(error) if error.is_transient() => sleep(RETRY_PAUSE).await,
            result => return result,
        }
    }
}
