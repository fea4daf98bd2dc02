//! The state that a member's monitoring endpoints share.

use std::sync::Arc;
use std::time::Instant;

use quorate_health::status::Cause;
use tokio::sync::watch;

use super::collection::Collections;
use super::health_inputs::HealthInputs;
use crate::admission::Record;
use crate::usage::Activity;

#[derive(Debug)]
pub(crate) struct Monitoring {
    pub(crate) health: HealthInputs,
    pub(crate) activity: Arc<Activity>,
    pub(crate) collections: Collections,
    /// Recent samples of the number of calls that rates have delayed.
    pub(crate) delayed_calls: watch::Sender<Vec<(Instant, u64)>>,
}

impl Monitoring {
    pub(crate) fn new(health: HealthInputs) -> Arc<Self> {
        Arc::new(Self {
            health,
            activity: Arc::new(Activity::new()),
            collections: Collections::new(),
            delayed_calls: watch::Sender::default(),
        })
    }

    /// Counts a request whose credentials were missing, wrong or insufficient.
    pub(crate) fn on_denied(&self, record: &Record, reason: &str) {
        record.facts(|facts| facts.counts.denied += 1);
        self.health
            .denied
            .record_request(record, Cause::Denied, reason);
    }
}
