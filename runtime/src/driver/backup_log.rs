//! Queues applied entries for the log that a continuous backup reads.

use quorate_core::Instant;
use quorate_storage::log_batch::unix_millis;

use super::Driver;

impl Driver {
    /// Queues the entries applied since the last call: see [`super::Cursor::advance`].
    pub(super) fn retain_applied(&mut self, now: Instant) {
        let (cursor, log) = (&mut self.backup_cursor, &self.shared.storage.backup_log);
        let Some(mut batch) = cursor.advance(log, &self.replica, now) else {
            return;
        };
        for (time, entry) in &mut batch.entries {
            // Cluster time does not count the downtime, so entries from before the restart would
            // get the time of the restart.
            if entry.id.term <= self.recovered.term && entry.id.index <= self.recovered.index {
                *time = unix_millis(self.shared.last_write_before_start).min(*time);
            }
        }
        self.shared.times.lock().date_entries(&mut batch);
        log.push(batch);
    }
}
