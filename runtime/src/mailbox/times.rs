//! Shares the [`Timeline`]. The driver updates it, a worker saves it, and history reads copy it.

use std::sync::{Mutex, MutexGuard};

use super::inbox::Inbox;
use crate::times::timeline::Timeline;
use crate::util::lock;

#[derive(Debug)]
pub(crate) struct SharedTimes {
    timeline: Mutex<Timeline>,
    /// Holds an item while the timeline has unsaved changes.
    pub(crate) unsaved: Inbox<()>,
}

impl SharedTimes {
    pub(crate) fn new(timeline: Timeline) -> Self {
        Self {
            timeline: Mutex::new(timeline),
            unsaved: Inbox::new(1),
        }
    }

    pub(crate) fn lock(&self) -> MutexGuard<'_, Timeline> {
        lock(&self.timeline)
    }

    pub(crate) fn save_soon(&self) {
        let _ = self.unsaved.offer((), 0);
    }
}
