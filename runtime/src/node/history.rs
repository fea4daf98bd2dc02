//! Reads the retained changes with their wall-clock times, outside the driver.

use std::sync::Arc;
use std::time::Duration;

use quorate_core::store::v3::{HistoryGone, HistoryPage, HistoryQuery, HistoryView};
use quorate_core::store::{HistoryLost, SliceEvents, SliceId};
use quorate_core::{ClusterTime, RequestError};
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};
use tracing::warn;

use super::Node;
use super::v3::V3Error;
use crate::mailbox::Shared;
use crate::storage::history;
use crate::util::timeline::{Dates, before};

/// The pause between checks whether a large removal has been recorded.
const BACKLOG_PAUSE: Duration = Duration::from_millis(10);

/// A member's history at one moment. Its methods may block on the disk.
#[derive(Debug)]
pub struct History {
    view: HistoryView,
    dates: Dates,
    now: ClusterTime,
    shared: Arc<Shared>,
}

/// Why the revision at a time is not known. Times are Unix times in milliseconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum UnknownRevision {
    /// The time precedes the history, or the times that this member knows.
    TooOld {
        /// The oldest time whose revision is known, if there is any.
        oldest_ms: Option<i64>,
    },
    /// The time falls among changes whose times this member does not know.
    Undated {
        /// The last revision that is known to be earlier.
        after: i64,
    },
    /// A slice of history cannot be read.
    Gone(HistoryGone),
}

impl Node {
    /// Calls `read` on a blocking thread, with the history of every write that was acknowledged
    /// before.
    ///
    /// # Errors
    /// As [`Node::v3`] for a read.
    pub async fn read_history<T: Send + 'static>(
        &self,
        read: impl FnOnce(&History) -> T + Send + 'static,
    ) -> Result<T, V3Error> {
        self.v3_ready().await?;
        self.catch_up().await?;
        let (limits, revision) = (&self.shared.v3, self.v3_header().revision);
        let _place = limits
            .queued_scans
            .try_acquire()
            .or(Err(RequestError::Busy))?;
        // In a task, so that a caller that is no longer polled cannot keep a slot.
        let (node, mut task) = (self.clone(), tokio::task::JoinSet::new());
        task.spawn(async move {
            let history = node.history_through(revision).await?;
            let slot = Arc::clone(&node.shared.v3.disk_scans).acquire_owned().await;
            let reading = spawn_blocking(move || {
                let _slot = slot;
                read(&history)
            });
            reading.await.or(Err(RequestError::Stopping))
        });
        match timeout(self.shared.request_timeout, task.join_next()).await {
            Ok(Some(Ok(result))) => Ok(result?),
            Ok(_) | Err(_) => Err(RequestError::Dropped.into()),
        }
    }

    async fn history_through(&self, revision: i64) -> Result<History, RequestError> {
        loop {
            let shared = Arc::clone(&self.shared);
            let capture = self.inspect(move |replica, now| {
                let store = replica.store();
                let mut timeline = shared.times.lock();
                timeline.confirm(store.applied().term.0, store.clock());
                let dates = timeline.dates();
                drop(timeline);
                History {
                    view: store.history_view(),
                    dates,
                    now: replica.raft().cluster_time(now).max(store.clock()),
                    shared,
                }
            });
            let history = capture.await?;
            if history.view.revision >= revision {
                return Ok(history);
            }
            sleep(BACKLOG_PAUSE).await;
        }
    }
}

impl History {
    /// The revisions that it covers.
    #[must_use]
    pub const fn view(&self) -> &HistoryView {
        &self.view
    }

    /// See [`HistoryView::page`].
    ///
    /// # Errors
    /// The page would need a revision that is not available.
    pub fn page(&self, query: &HistoryQuery) -> Result<HistoryPage, HistoryGone> {
        self.view.page(query, &mut |slice| self.load(slice))
    }

    /// The approximate Unix time of a change in milliseconds, if this member knows it.
    #[must_use]
    pub fn time_ms(&self, stamp: ClusterTime) -> Option<i64> {
        self.dates.time_of(stamp)
    }

    /// The time that remains of a TTL.
    #[must_use]
    pub const fn remaining(&self, deadline: ClusterTime) -> Duration {
        deadline.since(self.now)
    }

    /// The last revision at a Unix time in milliseconds. All later changes are in the history.
    ///
    /// # Errors
    /// See [`UnknownRevision`].
    pub fn revision_at(&self, unix_ms: i64) -> Result<i64, UnknownRevision> {
        let load = &mut |slice| self.load(slice);
        let Some(position) = self.dates.find(unix_ms) else {
            return Err(self.too_old());
        };
        let (span, end) = self.dates.0[position];
        let stamp = span.stamp_at(unix_ms);
        let found = self.view.revision_at(stamp.min(end), load);
        let found = found.map_err(UnknownRevision::Gone)?;
        // A new cluster starts at revision 1 without a change.
        let revision = found.unwrap_or(0).max(span.revision).max(1);
        if revision < self.view.oldest - 1 {
            return Err(self.too_old());
        }
        if stamp > end {
            let next = self.dates.0.get(position + 1);
            let gap_end = next.and_then(|(next, _)| before(next.start));
            let last = self.view.revision_at(gap_end.unwrap_or(self.now), load);
            if last.map_err(UnknownRevision::Gone)? > Some(revision) {
                return Err(UnknownRevision::Undated { after: revision });
            }
        }
        Ok(revision.min(self.view.revision))
    }

    fn too_old(&self) -> UnknownRevision {
        let first = match self.view.oldest_stamp(&mut |slice| self.load(slice)) {
            Ok(first) => first,
            Err(gone) => return UnknownRevision::Gone(gone),
        };
        let oldest_ms = self.dates.0.iter().find_map(|&(span, end)| {
            if span.revision.max(1) >= self.view.oldest - 1 {
                return Some(span.time_of(span.start));
            }
            (end >= first).then(|| span.time_of(first.max(span.start)))
        });
        UnknownRevision::TooOld { oldest_ms }
    }

    fn load(&self, slice: SliceId) -> Result<SliceEvents, HistoryLost> {
        let read = || history::read(&self.shared.v3.history, slice);
        self.shared.v3.slices.get(slice, read).map_err(|what| {
            warn!(%slice, what, "cannot read a history slice; reporting its changes as gone");
            HistoryLost
        })
    }
}
