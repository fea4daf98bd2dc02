//! Previews a purge, which erases history from the disks. The purge itself is a v3 request, and
//! diagnostics report its progress.

use quorate_core::RequestError;

use super::Node;

impl Node {
    /// The revision through which a purge of `revision` would remove history on this member now.
    ///
    /// # Errors
    /// The member is overloaded or stopping.
    pub async fn purge_extent(&self, revision: i64) -> Result<i64, RequestError> {
        self.inspect(move |replica, _| replica.store().purge_extent(revision))
            .await
    }
}
