//! Waiting for conditions, and the only errors that a test may retry.

use std::time::Duration;

use quorate_harness::Wait;
use serde_json::Value;
use tonic::{Code, Status};

use crate::support::client::Response;

pub(crate) const TIMEOUT: Duration = Duration::from_secs(30);

pub(crate) async fn eventually(description: &str, condition: impl AsyncFn() -> bool) {
    eventually_within(TIMEOUT, description, condition).await;
}

pub(crate) async fn eventually_within(
    timeout: Duration,
    description: &str,
    condition: impl AsyncFn() -> bool,
) {
    let wait = Wait::up_to(timeout).every(Duration::from_millis(50));
    let probe = || async { condition().await.then_some(()) };
    let result = wait.until(description, probe).await;
    result.unwrap_or_else(|error| panic!("{error}"));
}

/// Returns `None` if a v2 or JSON response reports that the member has no leader, lags behind or is
/// stopping. A busy machine can cause these errors at any time, and the manual tells clients to
/// retry them. The caller must check any other response.
pub(crate) fn unless_unavailable(response: Response) -> Option<Response> {
    const CAUSES: [&str; 6] = [
        "request timed out",
        "no leader",
        "server stopped",
        "shutting down",
        "stepped aside",
        "too busy",
    ];
    let error: Value = serde_json::from_str(&response.body).unwrap_or_default();
    let is_unavailable = matches!(response.status, 500 | 503)
        && (error["code"] == Code::Unavailable as i32
            || CAUSES.iter().any(|cause| response.body.contains(cause)));
    (!is_unavailable).then_some(response)
}

/// Like [`unless_unavailable`], for gRPC. Any other error fails the test.
#[track_caller]
pub(crate) fn ok_unless_unavailable<T>(result: Result<T, Status>) -> Option<T> {
    if let Err(status) = &result {
        assert_eq!(status.code(), Code::Unavailable, "{status:?}");
    }
    result.ok()
}
