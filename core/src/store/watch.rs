//! Watch filters and notifications.

use alloc::sync::Arc;
use alloc::vec::Vec;

use serde::{Deserialize, Serialize};

use super::event::{Audience, Event};
use super::history::{Change, SliceId};
use super::record::Record;
use crate::ids::{V2Index, WatchId};
use crate::protocol::{EndReason, Path, below, hidden};

/// Selects the events of a v2 watch.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "arbitrary", derive(arbitrary::Arbitrary))]
pub struct Filter {
    /// The watched path, which need not exist.
    pub path: Path,
    /// Whether to include descendants, except hidden ones.
    pub recursive: bool,
}

impl Filter {
    /// Whether the watch receives this change. Live delivery and replay use the same test.
    #[must_use]
    pub(crate) fn matches(&self, change: &Change<'_>) -> bool {
        let (event, path) = (change.event, change.event.path());
        if event.audience().v2() != Audience::Everyone {
            return false;
        }
        if *path == *self.path {
            return true;
        }
        if self.recursive && below(path, &self.path).is_some_and(|names| !hidden(names)) {
            return true;
        }
        // A watch on a removed descendant, hidden or not, receives the directory's removal.
        let own_record = change.gone.binary_search_by_key(&&*self.path, Record::path);
        event.removes() && own_record.is_ok()
    }
}

/// An output of [`Watches`](super::Watches): the part of [`Output`](crate::replica::Output) that
/// concerns watches.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WatchOutput {
    /// A watch was opened.
    Watching {
        /// The watch's ID.
        watch: WatchId,
    },
    /// An event for these watches, each of which had credit for it.
    Notify {
        /// The receiving watches. Never empty.
        watches: Vec<WatchId>,
        /// The event.
        event: Arc<Event>,
    },
    /// A watch has received all matching events below `next`.
    Progress {
        /// The watch's ID.
        watch: WatchId,
        /// The v2 index from which it can resume without missing events.
        next: V2Index,
    },
    /// A watch has ended and gets no further output.
    End {
        /// The watch's ID.
        watch: WatchId,
        /// Why it ended.
        reason: EndReason,
        /// The v2 index from which it can resume without missing events, if that is still retained.
        resume: V2Index,
    },
    /// Load this history slice from disk, then call
    /// [`Watches::history_read`](super::Watches::history_read).
    ReadHistory {
        /// The slice's ID.
        slice: SliceId,
    },
}
