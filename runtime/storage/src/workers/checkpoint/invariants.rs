//! The invariants of the checkpoint worker, and of what it shares with other threads.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use quorate_core::store::SliceInfo;

use super::Checkpointer;

impl Checkpointer {
    /// The slices that the last checkpoint lists.
    #[must_use]
    pub fn slices(&self) -> &[Arc<SliceInfo>] {
        self.summary.slices()
    }

    /// Asserts the invariants of all storage structures that must hold between steps, whatever the
    /// disk and the peers do. That visits each structure in full, and no other thread may use them
    /// meanwhile, so only the simulator calls it.
    pub fn check_invariants(&self) {
        let (history, last) = (&self.shared.history, self.summary.last());
        let values = history.values.load();
        values.check_invariants(self.has_collection_work());
        history.check_invariants();
        self.maintenance.check_invariants();
        self.pins.check_invariants(last);
        self.incoming
            .check_invariants(&self.directory, &self.summary);

        let slices = self.summary.slices();
        assert!(
            slices.is_sorted_by(|a, b| a.last_index.next() == b.id.revision),
            "the checkpoint's history has a gap"
        );
        if let Some(tables) = &self.tables {
            assert!(
                Arc::ptr_eq(tables.values(), &values),
                "history is read from the value files of other tables"
            );
        }
        assert_eq!(
            history.is_low_on_space.load(Ordering::Relaxed),
            self.reclaimer.policy.is_under_pressure(),
            "a change of disk pressure was not published"
        );
        assert!(
            self.pending_pins.is_empty() || self.purge_needs_tables() || self.awaits_rewrite(),
            "a snapshot waits for neither a purge nor a rewrite"
        );
        assert!(
            self.purge.is_some() || self.shared.purge_error.load().is_none(),
            "a failed purge is not retried"
        );
        if let Some(request) = self.defragmentation {
            assert!(
                self.shared.defragmented.load().0 < request.number,
                "a defragmentation has ended before it began"
            );
        }
    }
}
