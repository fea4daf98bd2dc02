//! Notices the members of the cluster that this one was forced from, which keep dialing it.

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use super::hello::Hello;
use crate::util::lock;

/// A running member dials several times within this period.
const SILENCE: Duration = Duration::from_secs(10);

#[derive(Clone, Debug)]
pub(crate) struct Predecessor {
    cluster_id: u64,
    /// Whether `--replaces-cluster` names it.
    is_replaced: bool,
    dialed_at: Arc<Mutex<Option<Instant>>>,
}

impl Predecessor {
    pub(crate) fn new(cluster_id: u64, replaces: Option<u64>) -> Self {
        Self {
            cluster_id,
            is_replaced: replaces == Some(cluster_id),
            dialed_at: Arc::default(),
        }
    }

    /// Its ID, if its members are to stop.
    pub(crate) fn notice(&self) -> Option<u64> {
        self.is_replaced.then_some(self.cluster_id)
    }

    /// `false` does not show that it has stopped: it may be cut off, or have removed this member.
    pub(crate) fn is_dialing(&self) -> bool {
        lock(&self.dialed_at).is_some_and(|it| it.elapsed() < SILENCE)
    }

    /// Records a hello from another cluster, and returns whether that is this one.
    pub(super) fn on_hello(&self, hello: &Hello, own_name: &str) -> bool {
        let is_sender = match hello.lineage {
            Some(lineage) => lineage.cluster_id == self.cluster_id,
            // Releases up to 0.4.0 send no ID.
            None => hello.to.as_deref() == Some(own_name),
        };
        if is_sender {
            *lock(&self.dialed_at) = Some(Instant::now());
        }
        is_sender
    }
}
