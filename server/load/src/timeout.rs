//! Limits the time of an operation.

use std::io;
use std::time::Duration;

use tokio::time::timeout;

pub(super) async fn within<T, E: From<io::Error>>(
    limit: Duration,
    work: impl Future<Output = Result<T, E>>,
) -> Result<T, E> {
    let late = |_| io::Error::other(format!("timed out after {limit:?}"));
    timeout(limit, work).await.map_err(late)?
}
