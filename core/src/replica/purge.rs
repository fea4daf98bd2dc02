//! Erases this member's remaining copies of old values, once it has applied a purge.
//!
//! The log holds every value that was written, and the tables keep overwritten rows until they are
//! merged. Each member removes both by itself, in the order of [`PurgeStage`]. The work follows
//! from the replicated record of the purge, so it also starts after a restart or a snapshot, and
//! every stage can be repeated.
//!
//! The first stage also repairs a corrupt WAL: it continues the log in new files, and deletes the
//! old ones once a checkpoint from memory covers them.

use super::{Output, Replica};
use crate::ids::Index;
use crate::time::Instant;
use crate::wal::LogPurge;

/// For this many election timeouts, peers can still fetch the purged entries from memory. After
/// that they need a snapshot.
const GRACE_TIMEOUTS: u32 = 2;

/// The index of the purge that repairs the WAL. No entry has it.
const REPAIR: Index = Index::ZERO;

/// A member's next stage of the latest purge that it has applied.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PurgeStage {
    /// The member writes a checkpoint, and deletes the older WAL segments.
    Log,
    /// As `Log`, but the disk has no space for a new segment.
    DiskFull,
    /// The member drops the purged entries from the log in memory.
    Memory,
    /// The member rewrites its tables, and deletes leftover files.
    Tables,
    /// Nothing remains.
    Done,
}

#[derive(Clone, Debug, Default)]
pub(super) struct Purger {
    finished: Index,
    /// The log index of the purge in progress, and its current stage.
    task: Option<(Index, Stage)>,
    is_disk_full: bool,
    pub(super) is_log_corrupt: bool,
}

#[derive(Clone, Copy, Debug)]
enum Stage {
    /// Waits to emit `PurgeLog`, which asks the I/O layer to delete the old WAL segments. If an
    /// earlier attempt found entries in them that no checkpoint covers, `awaits` is the last of
    /// those, and the next attempt follows its checkpoint. A new leader may truncate that entry, so
    /// an attempt is also made at `retry_at`.
    Log {
        awaits: Option<Index>,
        retry_at: Instant,
    },
    LogRequested,
    /// Trims the log in memory. At the time `grace`, the entries are dropped even if peers need
    /// them.
    Memory {
        grace: Option<Instant>,
    },
    TablesRequested,
}

impl Replica {
    /// This member's progress with the [latest purge](crate::store::Store::last_purge).
    #[must_use]
    pub fn purge_stage(&self) -> PurgeStage {
        let Some(index) = self.unfinished_purge() else {
            return PurgeStage::Done;
        };
        match self.purger.task.filter(|&(begun, _)| begun == index) {
            Some((_, Stage::Memory { .. })) => PurgeStage::Memory,
            Some((_, Stage::TablesRequested)) => PurgeStage::Tables,
            Some(_) if self.purger.is_disk_full => PurgeStage::DiskFull,
            Some(_) | None => PurgeStage::Log,
        }
    }

    fn unfinished_purge(&self) -> Option<Index> {
        let index = self.store.last_purge()?.index;
        (index != self.purger.finished).then_some(index)
    }

    pub(super) fn advance_purge(&mut self, now: Instant) {
        if !self.may_purge() {
            return;
        }
        // A repair goes first, because a purge can wait indefinitely for disk space.
        let repair = self.purger.is_log_corrupt.then_some(REPAIR);
        let Some(index) = repair.or_else(|| self.unfinished_purge()) else {
            return;
        };
        let stage = match self.purger.task {
            Some((begun, stage)) if begun == index => stage,
            Some(_) | None => Stage::Log {
                awaits: None,
                retry_at: now,
            },
        };
        let stage = match stage {
            Stage::Log { awaits, retry_at } => {
                self.expedite_checkpoint(awaits.unwrap_or(index));
                let saved = self.checkpointed.index.min(self.raft.persisted_index());
                let is_due = retry_at <= now || awaits.is_some_and(|last| last <= saved);
                if is_due && self.is_logged(index) {
                    let below = saved.next();
                    self.outbox.push_back(Output::PurgeLog { index, below });
                    Stage::LogRequested
                } else {
                    stage
                }
            }
            Stage::Memory { grace } => self.purge_memory(now, index, grace),
            Stage::LogRequested | Stage::TablesRequested => stage,
        };
        self.purger.task = Some((index, stage));
    }

    /// Trims the log in memory through `index`, and requests the rewrite of the tables once that is
    /// done. `grace` is when peers stop being waited for, or `None` if that time has passed.
    fn purge_memory(&mut self, now: Instant, index: Index, grace: Option<Instant>) -> Stage {
        let grace = grace.filter(|&end| now < end);
        if !self.raft.is_trimming() {
            match grace {
                Some(_) => self.raft.trim(self.checkpointed.index.next()),
                None => self.raft.discard_through(index),
            }
        }
        if self.raft.log_start().index < index {
            return Stage::Memory { grace };
        }
        self.outbox.push_back(Output::PurgeTables { index });
        Stage::TablesRequested
    }

    fn expedite_checkpoint(&mut self, through: Index) {
        let is_useful = self.checkpointed.index < through && through <= self.store.applied().index;
        if is_useful && !self.schedule.in_flight() {
            self.schedule.expedite();
        }
    }

    pub(super) fn on_log_purged(&mut self, now: Instant, index: Index, result: LogPurge) {
        let Some((begun, stage @ Stage::LogRequested)) = &mut self.purger.task else {
            return;
        };
        if *begun != index {
            return;
        }
        let timeout = self.config.election_timeout;
        let again = |awaits| Stage::Log {
            awaits,
            retry_at: now + timeout,
        };
        self.purger.is_disk_full = result == LogPurge::Full;
        *stage = match result {
            LogPurge::Awaits(last) => again(Some(last)),
            LogPurge::Full => again(None),
            LogPurge::Done if index == REPAIR => {
                (self.purger.is_log_corrupt, self.purger.task) = (false, None);
                return;
            }
            LogPurge::Done => {
                // After a restart, Raft does not know yet what the checkpoint covers.
                self.raft.trim(self.checkpointed.index.next());
                Stage::Memory {
                    grace: Some(now + timeout * GRACE_TIMEOUTS),
                }
            }
        };
    }

    pub(super) fn on_purged(&mut self, index: Index) {
        self.purger.finished = index;
        if self.purger.task.is_some_and(|(begun, _)| begun == index) {
            self.purger.task = None;
        }
    }

    pub(super) fn purge_deadline(&self) -> Option<Instant> {
        let (index, stage) = self.purger.task.filter(|_| self.may_purge())?;
        match stage {
            Stage::Log { retry_at, .. } => self.is_logged(index).then_some(retry_at),
            // The log is trimmed, so the next stage is due at once.
            Stage::Memory { .. } if self.raft.log_start().index >= index => {
                Some(Instant::default())
            }
            Stage::Memory { grace } => grace,
            Stage::LogRequested | Stage::TablesRequested => None,
        }
    }

    fn may_purge(&self) -> bool {
        !self.stopping && !self.has_withdrawn() && self.may_create_files()
    }

    /// Whether the WAL will receive no further entries through `index`.
    fn is_logged(&self, index: Index) -> bool {
        self.raft.persisted_index() >= index && !self.raft.is_installing()
    }
}
