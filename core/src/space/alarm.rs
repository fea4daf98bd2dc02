//! The alarm that tells operators that the quota is refusing writes.

/// Raised while the live data is above the quota, or has not shrunk since a write was refused.
#[derive(Clone, Copy, Debug, Default)]
pub struct QuotaAlarm {
    live_bytes: u64,
    is_above_quota: bool,
    /// The live bytes at the last refusal, or zero. A refusal by an empty store raises no alarm,
    /// because no delete could end it.
    refused_at_bytes: u64,
}

impl QuotaAlarm {
    /// Records the current size of the live data, and the quota.
    pub fn on_size(&mut self, live_bytes: u64, quota: Option<u64>) {
        self.live_bytes = live_bytes;
        self.is_above_quota = quota.is_some_and(|quota| live_bytes > quota);
        if live_bytes < self.refused_at_bytes {
            self.refused_at_bytes = 0;
        }
    }

    /// Records that the quota has refused a write at the size last given.
    pub const fn on_refusal(&mut self) {
        self.refused_at_bytes = self.live_bytes;
    }

    /// Disregards the refusals so far.
    pub const fn disarm(&mut self) {
        self.refused_at_bytes = 0;
    }

    /// Whether the alarm is raised.
    #[must_use]
    pub const fn is_raised(&self) -> bool {
        self.is_above_quota || self.refused_at_bytes > 0
    }
}
