//! Defragments this member's files, and previews a purge. The purge itself is a v3 request, and
//! diagnostics report its progress.

use std::sync::Arc;
use std::time::Duration;

use quorate_core::RequestError;
use quorate_core::replica::Input;
use tokio::time::sleep;

use super::Node;
use crate::mailbox::Mail;

const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Why a defragmentation has failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum DefragmentError {
    /// The member is overloaded or stopping.
    #[error(transparent)]
    Request(#[from] RequestError),
    /// The files cannot be rewritten.
    #[error("cannot defragment: {0}")]
    Disk(String),
}

impl Node {
    /// Frees the disk space of data that neither the store nor its history needs. Requests continue
    /// meanwhile. Once it has begun, it continues even if this future is dropped.
    ///
    /// # Errors
    /// See [`DefragmentError`].
    pub async fn defragment(&self) -> Result<(), DefragmentError> {
        let storage = Arc::clone(&self.shared.storage);
        let request = self.inspect(move |replica, _| storage.defragment(replica.store()));
        let number = request.await?;
        self.offer(Mail::Input(Input::CheckpointNow))?;
        while !self.shared.inbox.is_closed() {
            let (ended, result) = (**self.shared.storage.defragmented.load()).clone();
            if ended >= number {
                return result.map_err(DefragmentError::Disk);
            }
            sleep(POLL_INTERVAL).await;
        }
        Err(RequestError::Stopping.into())
    }

    /// The revision through which a purge of `revision` would remove history on this member now.
    ///
    /// # Errors
    /// The member is overloaded or stopping.
    pub async fn purge_extent(&self, revision: i64) -> Result<i64, RequestError> {
        self.inspect(move |replica, _| replica.store().purge_extent(revision))
            .await
    }
}
