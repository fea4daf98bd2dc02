//! The state of a member's rates and quotas, which its client handles share.

use std::sync::Mutex;

use quorate_core::session::{Quotas, Rates};
use quorate_core::store::Rule;
use tokio::sync::{Notify, oneshot};
use tokio::time::Instant;

/// How a wait for a rate ends: the request may start, or this rule refuses it.
pub(crate) type Verdict = Result<(), Rule>;

#[derive(Debug)]
pub(crate) struct Rules {
    started: Instant,
    pub(crate) quotas: Mutex<Quotas>,
    pub(crate) pacing: Mutex<Pacing>,
    /// Wakes the timer task when a request joins the queue.
    pub(crate) queued: Notify,
}

#[derive(Debug, Default)]
pub(crate) struct Pacing {
    pub(crate) rates: Rates<oneshot::Sender<Verdict>>,
    /// Whether a task polls the rates.
    pub(crate) has_timer: bool,
}

impl Rules {
    pub(crate) fn new() -> Self {
        Self {
            started: Instant::now(),
            quotas: Mutex::default(),
            pacing: Mutex::default(),
            queued: Notify::new(),
        }
    }

    /// A time on the clock of the rates.
    pub(crate) fn time(&self, at: Instant) -> quorate_core::Instant {
        quorate_core::Instant::default() + (at - self.started)
    }
}
