//! The last stage of a purge: rewrites the tables and the value files, and deletes the files that
//! the checkpoint does not list.
//!
//! The merge runs on its own thread, so checkpoints continue. Snapshots for other members wait,
//! because their views of the tables would keep the old rows.
//!
//! A purge has the stages `Draining`, `Merging`, `Collecting`, `Verifying` and `Cleaning`. A
//! defragmentation only has to free space, so it tolerates some garbage and ends after
//! `Collecting`. It begins with `Waiting`, which aborts no snapshot.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use quorate_core::replica::Input;
use quorate_core::space::Collection;
use quorate_core::{Index, Instant};
use tracing::{error, info, warn};

use super::Checkpointer;
use crate::rows::MergeKind;
use crate::shared::Defragmentation;

const POLL_INTERVAL: Duration = Duration::from_millis(20);

const CORRUPT: &str = "corrupt files must first be repaired from memory";

#[derive(Clone, Copy, Debug)]
pub(super) struct Purge {
    goal: Goal,
    stage: Stage,
}

#[derive(Clone, Copy, Debug)]
enum Goal {
    /// The purge that the log entry with this index requested.
    Erase(Index),
    /// The defragmentation with this number.
    Shrink(u64),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    /// Waits for outgoing snapshots to abort, and for an earlier merge to end.
    Draining,
    Merging,
    /// Rewrites the value files that have garbage. For a purge, also reads the values of all rows.
    Collecting,
    /// Reads the tables. With the log erased, nothing on disk could rebuild them or their values,
    /// so the purge does not end before corruption in either has been repaired from memory.
    Verifying(Index),
    /// Deletes the remaining files, once no incoming snapshot uses them and a continuous backup has
    /// had time to fetch the log.
    Cleaning(Index),
    /// Like `Draining`, but lets outgoing snapshots finish. A retry starts here, because otherwise
    /// a persistent failure would abort every one of them.
    Waiting {
        until: Instant,
    },
}

impl Checkpointer {
    pub(super) fn begin_purge(&mut self, index: Index) {
        info!(%index, "rewriting the tables for a purge");
        let (goal, stage) = (Goal::Erase(index), Stage::Draining);
        let before = self.purge.replace(Purge { goal, stage });
        // Repeat an interrupted defragmentation after the purge, without another checkpoint. The
        // failure of a later request may have ended it already.
        if let Some(Goal::Shrink(number)) = before.map(|it| it.goal)
            && self.shared.defragmented.load().0 < number
        {
            self.defragmentation.get_or_insert(Defragmentation {
                number,
                applied: Index::ZERO,
            });
        }
    }

    /// Begins the requested defragmentation, once its checkpoint is written and no purge runs.
    pub(super) fn begin_defragmentation(&mut self, now: Instant) {
        let saved = self.summary.last().index;
        let is_due = |it: &mut Defragmentation| it.applied <= saved && self.purge.is_none();
        let Some(request) = self.defragmentation.take_if(is_due) else {
            return;
        };
        info!("defragmenting");
        let (goal, stage) = (Goal::Shrink(request.number), Stage::Waiting { until: now });
        self.purge = Some(Purge { goal, stage });
    }

    pub(super) fn end_defragmentation(&self, number: u64, result: Result<(), String>) {
        match &result {
            Ok(()) => info!("finished defragmenting"),
            Err(what) => warn!(what, "cannot defragment"),
        }
        // Requests are numbered in order. Publish the result, unless a later request has one.
        let last_ended = self.shared.defragmented.load().0;
        if last_ended < number {
            self.shared.defragmented.store(Arc::new((number, result)));
        }
    }

    /// The longest time that the caller may wait before it calls [`step`](Self::step) again.
    #[must_use]
    pub fn check_interval(&self) -> Duration {
        let usual = self.shared.layout.disk().limits().check_interval;
        self.purge.map_or(usual, |_| POLL_INTERVAL.min(usual))
    }

    /// Whether the purge needs exclusive use of the tables, so that no view or other merge may
    /// start.
    pub(super) fn purge_needs_tables(&self) -> bool {
        self.purge
            .is_some_and(|it| !matches!(it.stage, Stage::Waiting { .. } | Stage::Cleaning(_)))
    }

    pub(super) fn advance_purge(&mut self, now: Instant) {
        let Some(Purge { goal, stage }) = self.purge else {
            return;
        };
        let next = self.run_stage(now, goal, stage);
        if next.is_err() && matches!(stage, Stage::Draining | Stage::Merging) {
            self.scrubber.suspect_tables();
            // This allows views again, and removes the output of a failed merge.
            self.reopen_uncounted();
        }
        self.purge = None;
        match (next, goal) {
            (Ok(Some(stage)), _) => self.purge = Some(Purge { goal, stage }),
            (ended, Goal::Shrink(number)) => self.end_defragmentation(number, ended.map(drop)),
            (Ok(None), Goal::Erase(index)) => {
                info!(%index, "finished the purge");
                self.shared.purge_error.store(None);
                self.shared.notify(Input::Purged { index });
            }
            (Err(what), Goal::Erase(index)) => {
                error!(%index, what, "cannot finish the purge; will retry");
                self.shared.purge_error.store(Some(Arc::new(what)));
                let until = now + self.shared.layout.disk().limits().retry_interval;
                let stage = Stage::Waiting { until };
                self.purge = Some(Purge { goal, stage });
            }
        }
    }

    /// Runs one stage. Returns the next, which is the same while it waits, or `None` at the end.
    fn run_stage(
        &mut self,
        now: Instant,
        goal: Goal,
        stage: Stage,
    ) -> Result<Option<Stage>, String> {
        if matches!(stage, Stage::Waiting { until } if now < until) {
            return Ok(Some(stage));
        }
        let (restart, collection) = match goal {
            Goal::Erase(_) => (Stage::Draining, Collection::Complete),
            Goal::Shrink(_) => (Stage::Waiting { until: now }, Collection::Thorough),
        };
        if stage == Stage::Draining {
            self.maintenance.cancel();
            self.finish_merge();
        }
        let tables = self.tables().map_err(|error| error.what)?;
        let next = match stage {
            Stage::Draining | Stage::Waiting { .. }
                if tables.has_views() || tables.is_merging() =>
            {
                if stage == Stage::Draining {
                    tables.close_views();
                }
                stage
            }
            Stage::Draining | Stage::Waiting { .. } => {
                self.check_space_for_merge()?;
                let started = self
                    .tables()
                    .and_then(|tables| tables.start_merge(MergeKind::Purge));
                started.map_err(|error| error.what)?;
                Stage::Merging
            }
            // The tables were reopened or replaced meanwhile.
            Stage::Merging if !tables.is_merging() => restart,
            Stage::Merging => match tables.take_merged() {
                None => stage,
                Some(merged) => {
                    if let Err(error) = merged {
                        self.on_tables_error(&error);
                        return Err(format!("cannot rewrite the tables: {}", error.what));
                    }
                    self.merges += 1;
                    // This deletes the files that the merge has replaced.
                    self.reopen_uncounted();
                    self.publish_table_metrics();
                    self.maintenance.cancel();
                    let values = self.shared.history.values.load_full();
                    values.release_retired(collection == Collection::Complete);
                    let removed = values.remove_unfinished();
                    removed.map_err(|error| format!("cannot remove a value file: {error}"))?;
                    self.start_collection(collection)?;
                    Stage::Collecting
                }
            },
            // The tables were reopened or replaced meanwhile.
            Stage::Collecting if !self.maintenance.is_collecting() => restart,
            Stage::Collecting => match (self.take_collected()?, goal) {
                (None, _) => stage,
                (Some(_), _) if self.lacks_values => return Err(CORRUPT.to_owned()),
                (Some(_), Goal::Shrink(_)) => return Ok(None),
                (Some(0), Goal::Erase(index)) => {
                    self.scrubber.suspect_tables();
                    Stage::Verifying(index)
                }
                // The count is of the files that the collection had to keep, which may still hold
                // purged values.
                (Some(_), Goal::Erase(_)) => restart,
            },
            Stage::Verifying(index) => {
                let are_values_suspect = self.shared.history.values.load().needs_repair();
                if !self.scrubber.verify_suspect(&self.shared, &self.directory) {
                    stage
                } else if are_values_suspect || self.needs_rewrite() {
                    return Err(CORRUPT.to_owned());
                } else {
                    Stage::Cleaning(index)
                }
            }
            Stage::Cleaning(index) => return Ok((!self.clean(now, index)?).then_some(stage)),
        };
        Ok(Some(next))
    }

    /// Fails if the merge may not fit, because filling the disk would also stop the WAL.
    pub(super) fn check_space_for_merge(&self) -> Result<(), String> {
        let row_bytes = self.shared.row_bytes.load(Ordering::Relaxed);
        // The merge's output is about the size of the live rows, and no larger than its input.
        let needed = row_bytes.min(self.reclaimer.table_bytes);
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
        let is_deleted = self.shared.backup_log.purge(index.0, now);
        if !is_deleted.map_err(|error| format!("cannot delete the backup log: {error}"))? {
            return Ok(false);
        }
        let synced = self.tables().map_err(|error| error.what)?.sync_deletions();
        synced.map_err(|error| format!("cannot sync {}: {error}", self.directory.display()))?;
        let cleaned = self.incoming.purge(index, &self.directory, |layout| {
            let erased = self.shared.history.erase_others(self.summary.slices());
            erased.map_err(|error| error.to_string())?;
            let removed = layout.remove_leftovers(&self.directory);
            removed
                .and_then(|()| layout.set_purged(index))
                .map_err(|error| error.to_string())
        });
        Ok(cleaned.transpose()?.is_some())
    }
}
