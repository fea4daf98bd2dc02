//! The queue of clients that hold or wait for a lock, with one interface for v2 and v3.

use std::fmt;
use std::time::Duration;

use super::contender::{Contender, Position};
use super::{v2, v3};
use crate::error::Result;

pub(crate) enum Queue {
    V2(v2::Queue),
    V3(v3::Queue),
}

impl Queue {
    pub(super) async fn join(&self, value: &[u8], ttl: Duration) -> Result<Contender> {
        match self {
            Self::V2(queue) => queue.join(value, ttl).await,
            Self::V3(queue) => queue.join(value, ttl).await,
        }
    }

    /// Reads the queue linearizably. Waits out outages.
    pub(super) async fn position(&self, contender: &Contender) -> Result<Position> {
        match self {
            Self::V2(queue) => queue.position(contender).await,
            Self::V3(queue) => queue.position(contender).await,
        }
    }

    /// Returns when `key` may have changed after `index`. The caller then reads the queue again,
    /// which also reports any error that ended the watch.
    pub(super) async fn changed(&self, key: &[u8], index: u64) {
        match self {
            Self::V2(queue) => queue.changed(&String::from_utf8_lossy(key), index).await,
            Self::V3(queue) => queue.changed(key, index).await,
        }
    }

    /// Resets the TTL. Returns false if it has already run out.
    pub(super) async fn renew(&self, contender: &Contender, ttl: Duration) -> Result<bool> {
        match self {
            Self::V2(queue) => queue.renew(contender, ttl).await,
            Self::V3(queue) => queue.renew(contender).await,
        }
    }

    pub(super) async fn leave(&self, contender: &Contender, limit: Duration) -> Result<()> {
        match self {
            Self::V2(queue) => queue.leave(contender, limit).await,
            Self::V3(queue) => queue.leave(contender, limit).await,
        }
    }
}

impl fmt::Display for Queue {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::V2(queue) => f.write_str(&queue.directory),
            Self::V3(queue) => queue.prefix.escape_ascii().fmt(f),
        }
    }
}
