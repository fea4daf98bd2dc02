//! Serializes changes to users and roles, and pauses between them so that other writes can commit.

use std::pin::pin;

use quorate_core::{Duration, RequestError};
use tokio::sync::MutexGuard;
use tokio::time::{Instant, sleep_until, timeout};

use super::Node;

/// The pause after a turn, as a multiple of its duration. A change invalidates the authorization of
/// every write in flight at any member. The pause must be long enough for those writes to be
/// refused, resubmitted and committed.
const PAUSE_FACTOR: u32 = 3;
const PAUSE_MAX: Duration = Duration::from_secs(1);

struct Turn<'a> {
    next: MutexGuard<'a, Instant>,
    began: Instant,
}

impl Drop for Turn<'_> {
    fn drop(&mut self) {
        *self.next = Instant::now() + (self.began.elapsed() * PAUSE_FACTOR).min(PAUSE_MAX);
    }
}

impl Node {
    /// Waits for the turn to change users or roles, which lasts until the result is dropped.
    ///
    /// Of the changes that are computed from one version, the store accepts only the first. Without
    /// turns, N concurrent changes would therefore write N²/2 log entries.
    ///
    /// # Errors
    ///
    /// [`RequestError::Busy`] if no change has succeeded for a whole request timeout.
    pub async fn auth_turn(&self) -> Result<impl Send + '_, RequestError> {
        let mut turn = pin!(self.shared.auth_edits.lock());
        let next = loop {
            let version = self.auth_version();
            match timeout(self.shared.request_timeout, &mut turn).await {
                Ok(guard) => break guard,
                Err(_) if version == self.auth_version() => return Err(RequestError::Busy),
                // Other changes are succeeding, so keep this place in the queue.
                Err(_) => {}
            }
        };
        sleep_until(*next).await;
        let began = Instant::now();
        Ok(Turn { next, began })
    }
}
