//! Queues applied entries for the log that a continuous backup reads.

use quorate_core::{Duration, Instant, LogId, Replica};

use super::Driver;
use crate::storage::log_batch::{LogBatch, LogPosition, unix_millis};

/// The least time between two batches that carry a state hash, which does not compress.
const HASH_INTERVAL: Duration = Duration::from_millis(100);

/// How far the applied entries have been queued.
pub(super) struct Cursor {
    position: LogPosition,
    next_hash: Instant,
    /// The end of the log when this process started.
    recovered: LogId,
}

impl Cursor {
    pub(super) fn new(replica: &Replica) -> Self {
        Self {
            position: LogPosition::applied(replica.store()),
            next_hash: Instant::default(),
            recovered: replica.raft().last(),
        }
    }
}

impl Driver {
    /// Queues the entries applied since the last call. Call it after each round, and also before
    /// each checkpoint, because a checkpoint allows the Raft log to be trimmed.
    pub(super) fn retain_applied(&mut self, now: Instant) {
        let (cursor, store) = (&mut self.backup_cursor, self.replica.store());
        let applied = LogPosition::applied(store);
        let after = std::mem::replace(&mut cursor.position, applied);
        if after == applied || !self.shared.backup_log.is_active() {
            return;
        }
        // After a snapshot, an empty batch reports the entries that were skipped.
        let mut batch = LogBatch::applied(&self.replica, now, after).unwrap_or(LogBatch {
            after: applied,
            ..LogBatch::default()
        });
        for (time, entry) in &mut batch.entries {
            // Cluster time does not count the downtime, so entries from before the restart would
            // get the time of the restart.
            if entry.id.term <= cursor.recovered.term && entry.id.index <= cursor.recovered.index {
                *time = unix_millis(self.shared.last_write_before_start).min(*time);
            }
        }
        batch.adopt_times(&self.shared.times.lock());
        if now >= cursor.next_hash && !store.has_backlog() {
            cursor.next_hash = now + HASH_INTERVAL;
            batch.hash = Some(store.redacted_hash());
        }
        self.shared.backup_log.push(batch);
    }
}
