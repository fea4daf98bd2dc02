//! Repairs the last checkpoint from memory, with a *rewrite*: a checkpoint that writes all rows of
//! the store into a new table store.
//!
//! The value files stay, and a value is written again only if it has no intact copy. A rewrite thus
//! costs as much as a merge, however long history is.

use std::io;
use std::mem;

use quorate_core::replica::Input;
use quorate_core::store::Store;
use quorate_core::{Instant, LogId};
use tracing::warn;

use super::Checkpointer;
use crate::rows::TablesError;
use crate::shared::{Part, Rewrite};
use crate::tables::Tables;
use crate::values::Writer;

impl Checkpointer {
    /// Asks the driver for a rewrite, if one is needed and can succeed. Ordinary checkpoints
    /// continue between the attempts, so that one that fails does not make the WAL grow.
    pub(super) fn request_rewrite(&mut self, now: Instant) {
        let is_needed = self.lacks_values || self.shared.is_corrupt(Part::Tables);
        if !is_needed || self.awaits_rewrite() || now < self.next_rewrite {
            return;
        }
        if let Err(what) = self.check_space_for_merge() {
            warn!(what, "cannot repair the tables; will retry");
            self.next_rewrite = now + self.shared.layout.disk().limits().retry_interval;
        } else if self.pins.is_empty() {
            *self.shared.rewrite() = Rewrite::Requested;
            self.shared.notify(Input::CheckpointCorrupt);
        } else if let Some(tables) = &self.tables {
            // Outgoing snapshots keep the old store open.
            tables.close_views();
        }
    }

    /// Whether a rewrite was requested, so that no snapshot may begin.
    pub(super) fn awaits_rewrite(&self) -> bool {
        !matches!(*self.shared.rewrite(), Rewrite::Idle)
    }

    /// If the checkpoint through `applied` is a rewrite, closes the tables and returns the store.
    pub(super) fn begin_rewrite(&mut self, applied: LogId) -> io::Result<Option<Box<Store>>> {
        let mut rewrite = self.shared.rewrite();
        let store = match mem::take(&mut *rewrite) {
            Rewrite::Ready(store) if store.applied() == applied => store,
            other @ (Rewrite::Idle | Rewrite::Requested | Rewrite::Ready(_)) => {
                *rewrite = other;
                return Ok(None);
            }
        };
        drop(rewrite);
        let (layout, values) = (&self.shared.layout, self.shared.history.values.load());
        self.next_rewrite = self.reclaimer.now + layout.disk().limits().retry_interval;
        self.maintenance.cancel();
        self.reclaimer.collections.on_change();
        self.scrubber.forget_tables();
        self.tables = None;
        layout.disk().make_directory(&self.directory)?;
        layout.disk().sync_directory(layout.path())?;
        // The new rows must not refer to a value file that was deleted.
        values.check_presence()?;
        Ok(Some(store))
    }

    /// Writes the rows of `store` as the new tables, and returns their size.
    pub(super) fn rewrite(
        &mut self,
        store: &Store,
        writer: Option<Writer>,
    ) -> Result<u64, TablesError> {
        let rows = store.encode().map(|(key, row)| (key, Some(row)));
        let values = self.shared.history.values.load_full();
        let bytes = Tables::rewrite(&self.directory, &values, writer, rows)?;
        (self.lacks_values, self.has_merged_files) = (false, false);
        self.shared.note_repair(Part::Tables);
        Ok(bytes)
    }
}
