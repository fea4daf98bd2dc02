//! Calls whose time grows with the store.

use std::time::Duration;

use quorate_client::v3::{CallError, Client, ErrorKind, Rpc};
use quorate_proto as pb;
use tokio::time::{sleep, timeout};

use crate::options::Options;

/// A member that has applied no committed entry for this long is in the middle of a large one.
const APPLY_PAUSE: Duration = Duration::from_millis(300);
const STATUS_TIMEOUT: Duration = Duration::from_secs(2);

/// A slow member hashes this much in a second.
const HASHED_BYTES_PER_SECOND: u64 = 32 << 20;

/// Sends a write that may delete many keys. If it times out, the error says whether it goes on.
pub(super) async fn delete<R: Rpc>(client: &Client, request: R) -> Result<R::Response, CallError> {
    let mut result = client.call(request).await;
    if let Err(error) = &mut result
        && matches!(error.kind, ErrorKind::TimedOut | ErrorKind::Unavailable)
        && let Ok(Some(index)) = timeout(STATUS_TIMEOUT, entry_in_progress(client)).await
    {
        error.message += &format!(
            ". A large change, probably this one, is committed and still being applied. It has \
             ended once `endpoint status` shows an applied index of {index} or more"
        );
    }
    result
}

async fn entry_in_progress(client: &Client) -> Option<u64> {
    let client = client.clone().without_retries();
    let before = client.call(pb::StatusRequest {}).await.ok()?;
    if before.raft_applied_index >= before.raft_index {
        return None;
    }
    sleep(APPLY_PAUSE).await;
    let applied = client
        .call(pb::StatusRequest {})
        .await
        .ok()?
        .raft_applied_index;
    (applied == before.raft_applied_index).then_some(applied + 1)
}

/// HashKV reports no progress, so the default timeout grows with the member's data.
pub(super) async fn allow_time_to_hash(client: &mut Client, options: &Options) {
    let probe = client.clone().without_retries();
    if options.total_timeout == Options::TOTAL_TIMEOUT
        && let Ok(Ok(status)) = timeout(STATUS_TIMEOUT, probe.call(pb::StatusRequest {})).await
    {
        let more = Duration::from_secs(status.db_size.unsigned_abs() / HASHED_BYTES_PER_SECOND);
        *client = client
            .clone()
            .with_total_timeout(options.total_timeout + more);
    }
}
