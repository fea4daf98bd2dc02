//! The updates that a v3 watch delivers, and their batches of events.

use alloc::sync::Arc;
use alloc::vec::Vec;
use core::ops::Range;

use super::{KeyValue, Watch};
use crate::ids::{V3Revision, WatchId};
use crate::protocol::EndReason;
use crate::store::tag::Effect;
use crate::store::{Record, SliceEvents};

/// An update for one watch stream. All updates of a stream must be delivered in order.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Notification {
    /// The stream.
    pub stream: u64,
    /// The watch; `None` for the progress of the whole stream.
    pub watch: Option<WatchId>,
    /// What happened.
    pub update: WatchUpdate,
}

/// One message of a watch.
#[derive(Clone, Debug)]
pub enum WatchUpdate {
    /// The watch is open.
    Created {
        /// The store's revision at that moment.
        revision: V3Revision,
    },
    /// The next events.
    Events(Batch),
    /// The watch has caught up.
    Progress {
        /// All events through this revision have been delivered.
        revision: V3Revision,
    },
    /// The watch has ended because its next revision is no longer available.
    Compacted {
        /// The oldest available revision.
        compact_revision: V3Revision,
    },
    /// The watch has ended for another reason, or could not be opened.
    Ended(EndReason),
}

/// The events of one or more whole revisions. It shares history records with other watches, and
/// applies its watch's filter only when it is read.
#[derive(Clone, Debug)]
pub struct Batch {
    pub(in crate::store) shared: SliceEvents,
    pub(in crate::store) span: Range<usize>,
    pub(in crate::store) later: Vec<(SliceEvents, Range<usize>)>,
    pub(in crate::store) filter: Arc<Watch>,
    pub(in crate::store) credit: u32,
    pub(crate) exhausts_credit: bool,
    pub(in crate::store) caught_up_at: Option<V3Revision>,
}

/// A change to one key.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct WatchEvent {
    /// Whether the key was deleted.
    pub is_delete: bool,
    /// The new state. After a delete, only `key` and `mod_revision` are set.
    pub kv: KeyValue,
    /// The state before, if the key existed.
    pub prev_kv: Option<KeyValue>,
}

impl WatchEvent {
    pub(super) fn of(record: &Record) -> Option<Self> {
        let row = record.event();
        let (tag, key) = (row.tag()?, row.path.as_key());
        let previous = row.previous.as_ref().and_then(|node| node.value.clone());
        let value = row.node.value.clone().unwrap_or_default();
        Some(Self {
            is_delete: tag.effect == Effect::Delete,
            kv: tag.after().to_kv(key.clone(), value),
            prev_kv: previous.map(|value| tag.before.to_kv(key.clone(), value)),
        })
    }
}

impl Batch {
    /// The events in order.
    pub fn events(&self) -> impl Iterator<Item = WatchEvent> {
        self.rows()
            .filter(|row| self.filter.matches(row))
            .filter_map(WatchEvent::of)
    }

    /// Like [`Self::events`], for a reader that takes its time.
    pub fn into_events(self) -> impl Iterator<Item = WatchEvent> + Send + Sync {
        let parts = core::iter::once((self.shared, self.span)).chain(self.later);
        parts.flat_map(move |(rows, span)| {
            let filter = Arc::clone(&self.filter);
            span.filter_map(move |at| {
                filter
                    .matches(&rows[at])
                    .then(|| WatchEvent::of(&rows[at]))?
            })
        })
    }

    /// Whether the filter leaves no event, which can happen with a large revision.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        !self.rows().any(|row| self.filter.matches(row))
    }

    /// The last revision in it.
    #[must_use]
    pub fn revision(&self) -> V3Revision {
        self.rows().next_back().map_or(0, Record::v3_revision)
    }

    /// The revision through which the watch has had every event, if it is up to date after this
    /// batch. `None` if it is behind or out of credit, so that older events may still follow.
    #[must_use]
    pub const fn caught_up_at(&self) -> Option<V3Revision> {
        self.caught_up_at
    }

    /// The credit to return once it is consumed: about its size in bytes.
    #[must_use]
    pub const fn credit(&self) -> u32 {
        self.credit
    }

    /// The first and the last record, if this batch has used up its watch's credit. Revisions are
    /// never split, so such a batch may be far larger than the credit. A watch has at most one
    /// unread.
    #[must_use]
    pub fn overdraft(&self) -> Option<[&Record; 2]> {
        if !self.exhausts_credit {
            return None;
        }
        Some([self.rows().next()?, self.rows().next_back()?])
    }

    pub(crate) fn append(&mut self, next: Self) {
        self.credit = self.credit.saturating_add(next.credit);
        self.caught_up_at = next.caught_up_at;
        self.later.push((next.shared, next.span));
        self.later.extend(next.later);
    }

    fn rows(&self) -> impl DoubleEndedIterator<Item = &Record> {
        let later = self.later.iter();
        let later = later.flat_map(|(shared, span)| &shared[span.clone()]);
        self.shared[self.span.clone()].iter().chain(later)
    }
}

impl Watch {
    pub(in crate::store) fn matches(&self, row: &Record) -> bool {
        let is_wanted = match row.effect() {
            Effect::None => false,
            Effect::Put => !self.no_put,
            Effect::Delete => !self.no_delete,
        };
        is_wanted && self.keys.contains(row.path())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_appended_batch_decides_whether_the_watch_has_caught_up() {
        let batch = |caught_up_at| Batch {
            shared: Vec::new().into(),
            span: 0..0,
            later: Vec::new(),
            filter: Arc::default(),
            credit: 1,
            exhausts_credit: false,
            caught_up_at,
        };
        for (first, next) in [(Some(2), None), (None, Some(3)), (Some(2), Some(3))] {
            let mut combined = batch(first);
            combined.append(batch(next));
            assert_eq!(combined.caught_up_at(), next);
        }
    }
}
