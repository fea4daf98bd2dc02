//! Reads the retained changes with their wall-clock times, outside the member's event loop.

use std::sync::Arc;
use std::time::Duration;

use quorate_core::store::v3::{HistoryGone, HistoryPage, HistoryQuery, HistoryView};
use quorate_core::store::{HistoryLost, SliceEvents, SliceId, SliceReader};
use quorate_core::{ClusterTime, RequestError};
use quorate_storage::history::KeyScan;
use tokio::time::sleep;

use super::Node;
use crate::mailbox::Shared;
use crate::times::time_map::Located;
use crate::times::timeline::Dates;

/// How often to check whether history has caught up. It lags while a large removal is recorded.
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
    /// The leader's clock was set back, so the time may mean either of two revisions.
    Ambiguous {
        /// The earlier one, unless it precedes the history.
        first: Option<i64>,
        /// The later one.
        second: i64,
    },
}

impl Node {
    pub(super) async fn history_through(&self, revision: i64) -> Result<History, RequestError> {
        loop {
            let shared = Arc::clone(&self.shared);
            let capture = self.inspect(move |replica, now| {
                let store = replica.store();
                let now = replica.raft().cluster_time(now).max(store.clock());
                let mut timeline = shared.times.lock().clone();
                // Extend the current span over the last applied entry, and then to now, so that
                // recent idle times resolve too. Do that only in this copy: the next entry may be
                // of another term, whose span then covers some of that time.
                timeline.confirm(store.applied().term.0, store.clock());
                timeline.confirm(store.applied().term.0, now);
                History {
                    view: store.history_view(),
                    dates: timeline.dates(),
                    now,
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
        self.view.page_from(query, &mut self.reader())
    }

    /// See [`KeyScan::new`].
    #[must_use]
    pub fn key_scan(&self, after: i64, prefix: &[u8]) -> KeyScan {
        KeyScan::new(&self.shared.storage.history, &self.view, after, prefix)
    }

    /// See [`KeyScan::advance`]. The scan may come from an earlier history of this member.
    pub fn advance(&self, scan: &mut KeyScan, report: &mut dyn FnMut(&[u8], u64, u64)) {
        scan.advance(&self.shared.storage.history, report);
    }

    /// The approximate Unix time of a change in milliseconds, if this member knows it.
    #[must_use]
    pub fn time_ms(&self, stamp: ClusterTime) -> Option<i64> {
        self.dates.map.time_of(stamp)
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
        let located = self.dates.map.locate(unix_ms, |it| self.revision_after(it));
        // `oldest` is the first change in history, so the revision just before it is usable too.
        let is_retained = |revision: &i64| *revision >= self.view.oldest - 1;
        let revision = match located.map_err(UnknownRevision::Gone)? {
            Located::Before => return Err(self.too_old()),
            Located::Ambiguous(_, second) if !is_retained(&second) => return Err(self.too_old()),
            Located::Ambiguous(first, second) => {
                let first = first.filter(is_retained);
                return Err(UnknownRevision::Ambiguous { first, second });
            }
            Located::At(revision, _) | Located::After(revision) | Located::Undated(revision)
                if !is_retained(&revision) =>
            {
                return Err(self.too_old());
            }
            Located::At(revision, _) => revision,
            // A time after the last known one is the current revision, unless changes with unknown
            // times follow.
            Located::After(revision) if revision >= self.view.revision => revision,
            Located::After(after) | Located::Undated(after) => {
                return Err(UnknownRevision::Undated { after });
            }
        };
        Ok(revision.min(self.view.revision))
    }

    /// The revision after the entries that are stamped up to `stamp`. If history no longer has the
    /// last of those changes, the result is only a lower bound.
    fn revision_after(&self, stamp: ClusterTime) -> Result<i64, HistoryGone> {
        let found = self.view.revision_at(stamp, &mut |it| self.load(it))?;
        let spans = &self.dates.spans;
        let begun = spans.partition_point(|(span, _)| span.start <= stamp);
        // History may no longer have the change, but its span has the revision at its start.
        let at_span_start = spans[..begun].last().map(|(span, _)| span.revision);
        // A new cluster starts at revision 1 without a change.
        Ok(found.max(at_span_start).unwrap_or(0).max(1))
    }

    fn too_old(&self) -> UnknownRevision {
        let first = match self.view.oldest_stamp(&mut |slice| self.load(slice)) {
            Ok(first) => first,
            Err(gone) => return UnknownRevision::Gone(gone),
        };
        // The first span that starts at a retained revision gives its start. An earlier one that
        // reaches the oldest retained change (stamped `first`) gives that change's time.
        let oldest_ms = self.dates.spans.iter().find_map(|&(span, end)| {
            if span.revision.max(1) >= self.view.oldest - 1 {
                return Some(span.time_of(span.start));
            }
            (end >= first).then(|| span.time_of(first.max(span.start)))
        });
        UnknownRevision::TooOld { oldest_ms }
    }

    fn load(&self, slice: SliceId) -> Result<SliceEvents, HistoryLost> {
        self.reader().events(slice)
    }

    fn reader(&self) -> impl SliceReader {
        self.shared.storage.history.reader(&|| true)
    }
}
