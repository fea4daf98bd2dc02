//! Repairs the last checkpoint from memory, with a rewrite.
//!
//! The value files stay, and a value is written again only if it has no intact copy. A rewrite thus
//! costs as much as a merge, however long history is. A cold value without an intact copy is lost,
//! and only a snapshot can repair that.

use std::collections::HashSet;
use std::io;
use std::mem;
use std::thread;

use quorate_core::replica::Input;
use quorate_core::store::{Store, Stored};
use quorate_core::{Index, Instant, LogId};
use tracing::error;

use super::Checkpointer;
use super::progress::Progress;
use super::values::{ABORT_POLLS_MAX, POLL_INTERVAL, REPAIR};
use crate::rows::TablesError;
use crate::shared::{Part, Rewrite};
use crate::snapshot::Summary;
use crate::tables::Tables;
use crate::values::{ValueId, Writer};

/// Further keys with a lost value are logged once these are overwritten or deleted.
const LOGGED_KEYS_MAX: usize = 100;

impl Checkpointer {
    /// Asks the driver for a rewrite, if one is needed and can succeed. Ordinary checkpoints
    /// continue between the attempts, so that one that fails does not make the WAL grow.
    pub(super) fn request_rewrite(&mut self, now: Instant) {
        if !self.needs_rewrite() || self.awaits_rewrite() || now < self.next_rewrite {
            return;
        }
        if let Err(what) = self.check_space_for_merge() {
            error!(what, "cannot repair the tables; will retry");
            self.next_rewrite = now + self.shared.layout.disk().limits().retry_interval;
        } else if self.pins.is_empty() {
            *self.shared.rewrite() = Rewrite::Requested;
            self.shared.notify(Input::CheckpointCorrupt);
        } else if let Some(tables) = &self.tables {
            // Outgoing snapshots keep the old store open.
            tables.close_views();
        }
    }

    pub(super) fn needs_rewrite(&self) -> bool {
        self.lacks_values || self.shared.is_corrupt(Part::Tables)
    }

    /// Notes the corruption that a failed compaction has found, or has the scrub look for some.
    pub(super) fn on_tables_error(&mut self, error: &TablesError) {
        if error.is_corrupt {
            let what = format!("{}: {}", self.directory.display(), error.what);
            self.shared.note_corruption(Part::Tables, &what);
        }
        self.scrubber.suspect_tables();
    }

    /// The scrub cannot find an older copy of the tables, since all its checksums match.
    pub(super) fn check_for_rollback(&self) {
        if self.tables.as_ref().is_some_and(Tables::is_rolled_back) {
            let what = format!("{}: replaced by an older copy", self.directory.display());
            self.shared.note_corruption(Part::Tables, &what);
        }
    }

    /// Repairs from `store` what would keep a stopping member from starting again, and returns the
    /// last entry of the checkpoint. History is left to that start.
    pub(in crate::workers) fn finish(&mut self, store: &Store) -> Result<Index, String> {
        self.maintenance.cancel();
        self.finish_merge();
        let values = self.shared.history.values.load_full();
        if values.needs_repair() || self.tables.as_ref().is_none_or(Tables::is_poisoned) {
            self.scrubber.suspect_tables();
        }
        self.check_for_rollback();
        self.scrubber.finish(&self.shared, &self.directory)?;
        if (self.needs_rewrite() || values.report_corruption().0 > 0)
            && let Err(what) = self.rewrite_now(store)
        {
            // The corrupt value files may have only history. A repair finds out.
            if !self.needs_rewrite() {
                self.start_collection(REPAIR)?;
                while self.take_collected()?.is_none() {
                    self.step_collection();
                    thread::sleep(POLL_INTERVAL);
                }
            }
            if self.needs_rewrite() {
                return Err(format!(
                    "cannot rewrite {}: {what}",
                    self.directory.display()
                ));
            }
        }
        if self.lacks_values {
            return Err(format!("{}: a value is lost", self.directory.display()));
        }
        Ok(self.summary.last().index)
    }

    fn rewrite_now(&mut self, store: &Store) -> Result<(), String> {
        self.check_space_for_merge()?;
        if store.lost_slice().is_some() || store.has_backlog() {
            return Err("the newest history is incomplete".to_owned());
        }
        if !self.pins.is_empty() {
            self.tables.iter().for_each(Tables::close_views);
            let polls = (0..ABORT_POLLS_MAX).take_while(|_| !self.pins.is_empty());
            if polls.map(|_| thread::sleep(POLL_INTERVAL)).count() == ABORT_POLLS_MAX {
                return Err("a snapshot is still being sent".to_owned());
            }
        }
        let mut store = Box::new(store.clone());
        let changes = store.take_changes();
        *self.shared.rewrite() = Rewrite::Ready(store);
        self.flush_backup_log(true);
        self.write(&changes).map_err(|failure| failure.what)?;
        self.summary = Summary::from(&changes);
        Ok(())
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
        mut writer: Option<Writer>,
        mut progress: Progress<'_>,
    ) -> Result<u64, TablesError> {
        let rows = store.split().map(|(key, row)| (key, Some(row)));
        let rows = rows.inspect(|_| progress.on_step());
        let values = self.shared.history.values.load_full();
        // So far, only history has been written.
        let is_lost_now = writer.as_mut().is_some_and(Writer::take_has_lost_value);
        if !values.take_lost_values().is_empty() || is_lost_now {
            values.suspect_history();
        }
        let bytes = Tables::rewrite(&self.directory, &values, writer, rows)?;
        // Later rewrites notice if the lost values were overwritten or deleted meanwhile.
        let lost = values.take_lost_values();
        (self.lacks_values, self.has_merged_files) = (!lost.is_empty(), false);
        self.log_lost_keys(store, lost);
        self.shared.note_repair(Part::Tables);
        if self.lacks_values {
            if let Err(error) = values.mark_corrupt_files() {
                error!(%error, "cannot mark the corrupt value files; will retry");
            }
            self.incoming.on_values_lost();
            let what = format!("{}: a value is lost", self.directory.display());
            self.shared.note_corruption(Part::Value, &what);
        } else {
            self.shared.note_repair(Part::Value);
        }
        self.shared.notify(Input::ValuesLost(self.lacks_values));
        Ok(bytes)
    }

    /// Only the log names the keys, because anyone may read the health of a member.
    fn log_lost_keys(&mut self, store: &Store, lost: HashSet<ValueId>) {
        if !lost.is_empty() && lost != self.logged_lost_values {
            let snapshot = store.snapshot();
            let is_lost = |value: &Stored| value.cold().is_some_and(|it| lost.contains(&it.id));
            let keys = snapshot.stored_keys().filter(|(_, value)| is_lost(value));
            for (kv, _) in keys.take(LOGGED_KEYS_MAX) {
                let (key, lost_values) = (kv.key.escape_ascii(), lost.len());
                error!(%key, lost_values, "the value of this key is lost");
            }
        }
        self.logged_lost_values = lost;
    }
}
