//! Removes old values from the replicated state: from history, and from stored responses.
//!
//! This is the part of a purge that is applied from the log. Each member then erases its other
//! copies, such as those in its log, by itself.

use alloc::boxed::Box;

use serde::{Deserialize, Serialize};

use super::Error;
use crate::ids::{ChangeId, Index, V3Revision};
use crate::membership::ClusterFormat;
use crate::protocol::v3::ensure;
use crate::store::history::Cut;
use crate::store::request::Redaction;
use crate::store::{Row, RowKey, Store, SystemTable, reserved};
use crate::work;

/// The record of the latest purge.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Purge {
    /// History has no events through this revision.
    pub revision: V3Revision,
    /// The log entry of the purge.
    pub index: Index,
}

impl Purge {
    pub(in crate::store) fn row(&self) -> (RowKey, Row) {
        (SystemTable::Purge.key(&[]), reserved::row(self))
    }
}

/// A purge that is partly applied. Watches see no change until its last step.
#[derive(Clone, Debug)]
pub(super) struct Purging {
    cut: Cut,
    responses: Redaction,
}

impl Store {
    /// The latest purge, if there was one.
    #[must_use]
    pub const fn last_purge(&self) -> Option<Purge> {
        self.v3.purge
    }

    /// The revision through which a purge of `revision` would remove history now. It can be
    /// higher, because a closed history slice is removed as a whole.
    #[must_use]
    pub fn purge_extent(&self, revision: V3Revision) -> V3Revision {
        self.plan_cut(revision).through
    }

    pub(super) fn purged_revision(&self) -> V3Revision {
        self.v3.purge.map_or(0, |it| it.revision)
    }

    fn plan_cut(&self, revision: V3Revision) -> Cut {
        match self.purged_revision() {
            // Repeating a purge must not remove another slice.
            purged if revision <= purged => Cut::nothing(purged),
            _ => self.history.plan_cut(revision),
        }
    }

    /// Runs or continues a purge, and returns whether it finished within `budget`. It fails only
    /// before the first change.
    pub(super) fn run_purge(
        &mut self,
        progress: &mut Option<Box<Purging>>,
        revision: V3Revision,
        mut budget: usize,
    ) -> Result<bool, Error> {
        let purging = match progress {
            Some(purging) => purging,
            None => progress.insert(Box::new(self.begin_purge(revision)?)),
        };
        let Purging { cut, responses } = &mut **purging;
        let before = budget;
        // Three stages run in order. Each continues where it stopped, and returns `false` if the
        // budget ran out. History itself is cut only when all are done.
        let is_ready = self
            .history
            .measure_cut(&mut self.tracker, cut, &mut budget)
            && self
                .requests
                .redact(&mut self.tracker, responses, &mut budget)
            && self.retire_tombstones(&mut budget);
        self.work.add((before - budget) as u64 * work::ROW);
        if is_ready {
            self.history.cut(&mut self.tracker, cut, self.v2_index);
            let new = Purge {
                revision: cut.through,
                index: self.applied.index,
            };
            let old = self.v3.purge.replace(new).map(|old| old.row().1);
            let (key, row) = new.row();
            self.tracker.change(key, old, Some(row));
        }
        Ok(is_ready)
    }

    fn begin_purge(&mut self, revision: V3Revision) -> Result<Purging, Error> {
        let has_format = self.cluster_format() >= ClusterFormat::V4;
        ensure(has_format, Error::NotCapable)?;
        ensure(revision > 0, Error::Compacted)?;
        ensure(revision <= self.v3.revision, Error::FutureRevision)?;
        self.finish_backlog();
        Ok(Purging {
            cut: self.plan_cut(revision),
            responses: Redaction::default(),
        })
    }

    /// Drops all tombstones. They predate the first revision, and hold the names of removed keys.
    fn retire_tombstones(&mut self, budget: &mut usize) -> bool {
        let floor = ChangeId::first_of(self.v2_index.next());
        while *budget > 0 {
            match self.tombstones.retire(&mut self.tracker, floor) {
                0 => return true,
                retired => *budget = budget.saturating_sub(retired),
            }
        }
        false
    }
}
