//! The last stage of a purge, which erases history from the disk: rewrites the tables and the value
//! files, and deletes the files that the checkpoint does not list.
//!
//! The rewrite (a *merge*) runs on its own thread, so checkpoints continue. Snapshots for other
//! members wait, because their read views of the tables would keep the old rows.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use quorate_core::replica::Input;
use quorate_core::space::Collection;
use quorate_core::{Index, Instant};
use tracing::{info, warn};

use super::Checkpointer;
use crate::history;
use crate::rows::MergeKind;

/// How often the progress of a purge is checked.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// A purge in progress.
#[derive(Clone, Copy, Debug)]
pub(super) struct Purge {
    index: Index,
    step: Step,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Step {
    /// Waits for outgoing snapshots to abort, and for an earlier merge to end.
    Draining,
    Merging,
    /// Rewrites the value files that have garbage.
    Collecting,
    /// Waits for an incoming snapshot, whose files must not be deleted.
    Cleaning,
    /// Waits to retry. The retry lets outgoing snapshots finish, because otherwise a persistent
    /// failure would abort every one of them.
    Failed {
        retry_at: Instant,
    },
}

impl Checkpointer {
    pub(super) fn begin_purge(&mut self, index: Index) {
        info!(%index, "rewriting the tables for a purge");
        let step = Step::Draining;
        self.purge = Some(Purge { index, step });
    }

    /// The longest time until the next step.
    #[must_use]
    pub fn check_interval(&self) -> Duration {
        let usual = self.shared.layout.disk().limits().check_interval;
        self.purge.map_or(usual, |_| POLL_INTERVAL.min(usual))
    }

    /// Whether the purge needs exclusive use of the tables, so that no view or other merge may
    /// start.
    pub(super) fn purge_needs_tables(&self) -> bool {
        self.purge
            .is_some_and(|it| matches!(it.step, Step::Draining | Step::Merging | Step::Collecting))
    }

    pub(super) fn advance_purge(&mut self, now: Instant) {
        let Some(Purge { index, step }) = self.purge else {
            return;
        };
        let next = self.run_step(now, index, step).unwrap_or_else(|what| {
            warn!(%index, what, "cannot finish the purge; will retry");
            self.shared.purge_error.store(Some(Arc::new(what)));
            if step == Step::Draining || step == Step::Merging {
                // This allows views again, and removes the output of a failed merge.
                self.reopen_uncounted();
            }
            let retry_at = now + self.shared.layout.disk().limits().retry_interval;
            Some(Step::Failed { retry_at })
        });
        self.purge = next.map(|step| Purge { index, step });
        if next.is_none() {
            info!(%index, "finished the purge");
            self.shared.purge_error.store(None);
            self.shared.notify(Input::Purged { index });
        }
    }

    /// Returns the next step, or `None` at the end.
    fn run_step(&mut self, now: Instant, index: Index, step: Step) -> Result<Option<Step>, String> {
        if matches!(step, Step::Failed { retry_at } if now < retry_at) {
            return Ok(Some(step));
        }
        if step == Step::Draining {
            self.maintenance.cancel();
            self.finish_merge();
        }
        let tables = self.tables().map_err(|error| error.what)?;
        let next = match step {
            Step::Draining | Step::Failed { .. } if tables.has_views() || tables.is_merging() => {
                if step == Step::Draining {
                    tables.close_views();
                }
                step
            }
            Step::Draining | Step::Failed { .. } => {
                self.check_space_for_merge()?;
                let started = self
                    .tables()
                    .and_then(|tables| tables.start_merge(MergeKind::Purge));
                started.map_err(|error| error.what)?;
                Step::Merging
            }
            // The tables were reopened or replaced meanwhile.
            Step::Merging if !tables.is_merging() => Step::Draining,
            Step::Merging => match tables.take_merged() {
                None => step,
                Some(merged) => {
                    merged.map_err(|error| format!("cannot rewrite the tables: {}", error.what))?;
                    self.merges += 1;
                    // This deletes the files that the merge has replaced.
                    self.reopen_uncounted();
                    self.publish_table_metrics();
                    self.maintenance.cancel();
                    self.start_collection(Collection::Complete)?;
                    Step::Collecting
                }
            },
            // The tables were reopened or replaced meanwhile.
            Step::Collecting if !self.maintenance.is_collecting() => Step::Draining,
            Step::Collecting => match self.take_collected()? {
                None => step,
                Some(kept_files) if kept_files > 0 => Step::Draining,
                Some(_) => Step::Cleaning,
            },
            Step::Cleaning => return Ok((!self.clean(now, index)?).then_some(step)),
        };
        Ok(Some(next))
    }

    /// A merge that fills the disk would also stop the WAL.
    fn check_space_for_merge(&self) -> Result<(), String> {
        let needed = self.shared.row_bytes.load(Ordering::Relaxed);
        match self.shared.layout.disk().volume(&self.directory) {
            Some(volume) if volume.available < needed => Err(format!(
                "rewriting the tables needs {needed} bytes of disk space, but {} are free",
                volume.available
            )),
            Some(_) | None => Ok(()),
        }
    }

    /// Deletes the remaining files and records the purge. Returns whether that was possible yet.
    fn clean(&mut self, now: Instant, index: Index) -> Result<bool, String> {
        let retained = self.shared.backup_log.purge(index.0, now);
        if !retained.map_err(|error| format!("cannot delete the backup log: {error}"))? {
            return Ok(false);
        }
        let synced = self.tables().map_err(|error| error.what)?.sync_deletions();
        synced.map_err(|error| format!("cannot sync {}: {error}", self.directory.display()))?;
        let cleaned = self.incoming.purge(index, &self.directory, |layout| {
            history::erase_others(&mut self.history, self.summary.slices())
                .map_err(|error| error.to_string())?;
            self.shared.slices.clear();
            let removed = layout.remove_leftovers(&self.directory);
            removed
                .and_then(|()| layout.set_purged(index))
                .map_err(|error| error.to_string())
        });
        Ok(cleaned.transpose()?.is_some())
    }
}
