//! The writer's status for metrics, and its rate-limited warnings about failures.

use std::fmt::Display;
use std::time::Duration;

use tracing::{info, warn};

use super::Moment;
use crate::archive::{Mark, Timeline};

const WARNING_INTERVAL: Duration = Duration::from_secs(10);

/// The writer's state, for its metrics.
#[derive(Clone, Copy, Debug, Default)]
pub struct Status {
    /// The timeline that is being written.
    pub timeline: Option<Timeline>,
    /// Every write that was acknowledged before this moment can be restored, according to a later
    /// listing of the store. `None` while the latest state cannot be restored.
    pub restorable: Option<Moment>,
    /// Like `restorable`, but includes the objects that the store has accepted since that listing.
    pub stored: Option<Moment>,
    /// The end of the archive at that listing. Its time comes from a member's clock.
    pub latest: Option<Mark>,
    /// The full backup from which `latest` is restored.
    pub last_full: Option<Mark>,
    /// The last revision in the stored log.
    pub revision: i64,
    /// The size of the objects written.
    pub written_bytes: u64,
    /// Failed attempts to store changes, and checks that did not pass.
    pub failures: u64,
    /// Failed full backups and deletions.
    pub full_failures: u64,
    /// When the writer last had to leave a gap, or found one.
    pub last_gap: Option<Moment>,
    /// When it last moved to another cluster, or found that the cluster's log went back.
    pub last_cluster_change: Option<Moment>,
    /// How many of the configured endpoints serve another cluster.
    pub foreign_endpoints: usize,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Task {
    Changes,
    Check,
    Full,
    Prune,
}

#[derive(Clone, Debug)]
pub(super) struct FailureStreak {
    pub(super) count: u32,
    pub(super) first: Duration,
    pub(super) last: Duration,
    pub(super) error: String,
}

#[derive(Debug, Default)]
pub(super) struct Report {
    pub(super) status: Status,
    /// Both arrays are indexed by `Task`. The second has the earliest time for its next warning.
    streaks: [Option<FailureStreak>; 4],
    next_warnings: [Duration; 4],
}

impl Report {
    /// Returns the number of consecutive failures.
    pub(super) fn fail(&mut self, now: Moment, task: Task, error: impl Display) -> u32 {
        let (counter, message) = match task {
            Task::Changes => (&mut self.status.failures, "cannot store changes"),
            Task::Check => (&mut self.status.failures, "the backup failed its check"),
            Task::Full => (&mut self.status.full_failures, "cannot take a full backup"),
            Task::Prune => (&mut self.status.full_failures, "cannot delete old objects"),
        };
        *counter += 1;
        let earlier = self.streaks[task as usize].take();
        let streak = self.streaks[task as usize].insert(FailureStreak {
            count: earlier.as_ref().map_or(1, |it| it.count.saturating_add(1)),
            first: earlier.map_or(now.elapsed, |it| it.first),
            last: now.elapsed,
            error: format!("{message}: {error}"),
        });
        if now.elapsed >= self.next_warnings[task as usize] {
            self.next_warnings[task as usize] = now.elapsed + WARNING_INTERVAL;
            warn!(%error, failures = streak.count, "{message}; will retry");
        }
        streak.count
    }

    pub(super) fn succeed(&mut self, task: Task) {
        let had_failed = self.streaks[task as usize].take().is_some();
        match task {
            Task::Changes if had_failed => info!("storing changes again"),
            Task::Check if had_failed => info!("the backup has passed its check again"),
            Task::Changes | Task::Check | Task::Full | Task::Prune => {}
        }
    }

    pub(super) const fn is_failing(&self, task: Task) -> bool {
        self.streaks[task as usize].is_some()
    }

    pub(super) fn streaks(&self) -> impl Iterator<Item = &FailureStreak> {
        self.streaks.iter().flatten()
    }

    pub(super) const fn clear_restorable(&mut self) {
        let status = &mut self.status;
        (status.restorable, status.stored, status.latest) = (None, None, None);
    }
}
