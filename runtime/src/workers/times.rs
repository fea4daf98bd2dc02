//! The thread that saves the timeline. No request waits for it, and a failure is logged and
//! retried.

use std::time::{Duration, Instant};

use quorate_storage::layout::Layout;
use tracing::error;

use crate::mailbox::times::SharedTimes;
use crate::storage::times;

const RETRY_INTERVAL: Duration = Duration::from_secs(60);

pub(crate) fn run(layout: &Layout, shared: &SharedTimes) {
    let mut retry = None;
    while shared.unsaved.receive(&mut Vec::new(), retry) {
        let timeline = shared.lock().clone();
        let saved = times::store(layout, &timeline);
        if let (Err(error), None) = (&saved, retry) {
            error!(%error, "cannot save the times of history; retrying every minute");
        }
        retry = saved.is_err().then(|| Instant::now() + RETRY_INTERVAL);
    }
}
