//! Schedules automatic compaction of v3 history, which the leader proposes.

use alloc::collections::VecDeque;
use alloc::sync::Arc;

use serde::{Deserialize, Serialize};

use super::Replica;
use super::v3::command;
use crate::ids::V3Revision;
use crate::raft::Payload;
use crate::store::v3::Request;
use crate::time::{Duration, Instant};

const INTERVAL_MIN: Duration = Duration::from_millis(100);

/// How much v3 history automatic compaction keeps.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum AutoCompaction {
    /// The revisions of this period. Checked ten times per period, and at least every five minutes.
    Periodic(Duration),
    /// This many revisions before the current one. Checked every five minutes.
    Revisions(i64),
}

#[derive(Clone, Debug, Default)]
pub(super) struct Compactor {
    next_check: Instant,
    /// The revision at recent checks. Followers keep them too, so an election causes no delay.
    samples: VecDeque<(Instant, i64)>,
}

impl Compactor {
    /// Schedules the next check, and returns the oldest revision to keep. In periodic mode, that is
    /// the revision of the newest sample that is at least one period old, or 0 if there is none
    /// yet.
    fn check(
        &mut self,
        now: Instant,
        mode: AutoCompaction,
        interval_max: Duration,
        revision: V3Revision,
    ) -> i64 {
        match mode {
            AutoCompaction::Revisions(count) => {
                self.next_check = now + interval_max.max(INTERVAL_MIN);
                revision - count.max(0)
            }
            AutoCompaction::Periodic(period) => {
                self.next_check = now + (period / 10).min(interval_max).max(INTERVAL_MIN);
                self.samples.push_back((now, revision));
                let outdated = self
                    .samples
                    .partition_point(|&(at, _)| now.since(at) >= period);
                self.samples
                    .drain(..outdated)
                    .next_back()
                    .map_or(0, |(_, revision)| revision)
            }
        }
    }
}

impl Replica {
    pub(super) fn compaction_deadline(&self) -> Option<Instant> {
        (self.policy.auto_compaction.is_some() && !self.stopping)
            .then_some(self.v3.compactor.next_check)
    }

    pub(super) fn maybe_compact(&mut self, now: Instant) {
        if let Some(mode) = self.policy.auto_compaction
            && self.compaction_deadline().is_some_and(|due| due <= now)
        {
            let (interval, current) = (
                self.policy.thresholds.compaction_interval_max,
                self.store.v3_revision(),
            );
            let revision = self.v3.compactor.check(now, mode, interval, current);
            // A copy of etcd keeps the history that etcd keeps.
            let may_compact = self.raft.is_leader() && self.store.auth().move_allows(None);
            if may_compact && revision > self.store.v3_compacted().max(1) {
                let command = command(Request::Compact(revision).into(), None);
                // If the proposal is refused, the next check proposes again.
                let _ = self.raft.propose(now, Payload::Command(Arc::new(command)));
            }
        }
    }
}
