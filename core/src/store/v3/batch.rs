//! The updates that a v3 watch delivers, and their batches of events.

use alloc::sync::Arc;
use alloc::vec::Vec;
use core::ops::Range;

use super::{KeyValue, Watch};
use crate::ids::{V3Revision, WatchId};
use crate::protocol::EndReason;
use crate::store::tag::Effect;
use crate::store::value_source::next_chunk;
use crate::store::{Event, Record, SliceEvents, Stored, Unreadable, Value, ValueRef, ValueSource};

/// The most records whose values a slow reader loads at a time.
const CHUNK_RECORDS_MAX: usize = 256;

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
    pub(in crate::store) needs_previous: bool,
    /// Where its cold values are, if it may have any that its watch needs.
    pub(in crate::store) source: Option<ValueSource>,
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
    /// The event of a record with v3 fields. `values` are its value and its previous value.
    pub(super) fn of(event: &Event<Stored>, [value, previous]: [Option<Value>; 2]) -> Option<Self> {
        let (tag, key) = (event.tag()?, event.path.as_key());
        Some(Self {
            is_delete: tag.effect == Effect::Delete,
            kv: tag.after().to_kv(key.clone(), value.unwrap_or_default()),
            prev_kv: previous.map(|value| tag.before.to_kv(key.clone(), value)),
        })
    }

    /// The event of a record that has no cold value, unless that is an unneeded previous one.
    fn of_resident(record: &Record, needs_previous: bool) -> Option<Self> {
        let event = record.event();
        let [value, previous] = event.values().map(|value| value.map(Stored::resident));
        let previous = previous.map(|it| {
            if needs_previous {
                it
            } else {
                Ok(it.unwrap_or_default())
            }
        });
        let values = [value, previous].map(|it| it.transpose().expect("the batch is loaded"));
        Self::of(&event, values)
    }
}

impl Record {
    /// The cold values that a watch needs for this record.
    pub(in crate::store) fn needed(
        &self,
        needs_previous: bool,
    ) -> impl Iterator<Item = ValueRef> + use<> {
        let [value, previous] = self.cold_values();
        value.into_iter().chain(previous.filter(|_| needs_previous))
    }
}

/// Makes the needed values of `records` resident. Blocks.
pub(in crate::store) fn load_records<'a>(
    records: impl Iterator<Item = (&'a mut Record, bool)>,
    source: &ValueSource,
) -> Result<(), Unreadable> {
    let cold =
        Vec::from_iter(records.filter(|(it, previous)| it.needed(*previous).next().is_some()));
    // Read each value once, though one event's value is also the previous value of another.
    let mut references =
        Vec::from_iter(cold.iter().flat_map(|(it, previous)| it.needed(*previous)));
    references.sort_unstable();
    references.dedup();
    let values: Vec<_> = source
        .read(&references)
        .into_iter()
        .collect::<Result<_, _>>()?;
    for (record, _) in cold {
        *record = record.filled(|it| Some(values[references.binary_search(&it).ok()?].clone()));
    }
    Ok(())
}

impl Batch {
    /// The records that reading it visits, whether or not they match its watch.
    #[must_use]
    pub fn record_count(&self) -> usize {
        self.span.len() + self.later.iter().map(|it| it.1.len()).sum::<usize>()
    }

    /// The events in order.
    ///
    /// # Panics
    /// If one has a cold value. A driver [loads](Self::load) each batch that
    /// [may read the disk](Self::may_read_disk) before it passes the batch on.
    pub fn events(&self) -> impl Iterator<Item = WatchEvent> {
        self.rows()
            .filter(|row| self.filter.matches(row))
            .filter_map(|row| WatchEvent::of_resident(row, self.needs_previous))
    }

    /// Like [`Self::events`], for a reader that takes its time. Cold values are read as it
    /// advances, which blocks, so a revision need not fit in memory.
    pub fn into_events(self) -> impl Iterator<Item = Result<WatchEvent, Unreadable>> + Send + Sync {
        let (needs_previous, source) = (self.needs_previous, self.source.clone());
        let mut records = self.into_records();
        let chunks = core::iter::from_fn(move || {
            let mut chunk = next_chunk(&mut records, CHUNK_RECORDS_MAX, Record::payload_bytes);
            let wanted = chunk.iter_mut().map(|record| (record, needs_previous));
            let loaded = source
                .as_ref()
                .map_or(Ok(()), |it| load_records(wanted, it));
            (!chunk.is_empty()).then(|| match loaded {
                Ok(()) => Vec::from_iter(chunk.into_iter().map(Ok)),
                Err(error) => alloc::vec![Err(error)],
            })
        });
        let event = move |record: Record| WatchEvent::of_resident(&record, needs_previous);
        chunks
            .flatten()
            .filter_map(move |it| it.map(event).transpose())
    }

    /// Whether an event may have a cold value.
    #[must_use]
    pub const fn may_read_disk(&self) -> bool {
        self.source.is_some()
    }

    /// Reads the cold values, unless they exceed `bytes_max`, so that the batch no longer
    /// [may read the disk](Self::may_read_disk). Blocks.
    ///
    /// # Errors
    /// The reason with which the watch must end, because a value cannot be read.
    pub fn load(&mut self, bytes_max: u64) -> Result<(), EndReason> {
        let matching = || self.rows().filter(|row| self.filter.matches(row));
        let cold = matching().flat_map(|it| it.needed(self.needs_previous));
        let bytes: u64 = cold.map(|it| u64::from(it.length)).sum();
        if let Some(source) = self
            .source
            .as_ref()
            .filter(|_| (1..=bytes_max).contains(&bytes))
        {
            // The last record gives the batch its revision, even if the filter drops it.
            let last = self
                .rows()
                .next_back()
                .filter(|it| !self.filter.matches(it));
            let mut records = Vec::from_iter(matching().cloned());
            let wanted = records.iter_mut().map(|it| (it, self.needs_previous));
            load_records(wanted, source).map_err(|_| source.end_reason())?;
            records.extend(last.cloned());
            (self.span, self.shared, self.later) = (0..records.len(), records.into(), Vec::new());
        }
        self.source.take_if(|_| bytes <= bytes_max);
        Ok(())
    }

    fn into_records(self) -> impl Iterator<Item = Record> + Send + Sync {
        let parts = core::iter::once((self.shared, self.span)).chain(self.later);
        parts.flat_map(move |(rows, span)| {
            let filter = Arc::clone(&self.filter);
            span.filter_map(move |at| Some(&rows[at]).filter(|it| filter.matches(it)).cloned())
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
        self.needs_previous &= next.needs_previous;
        // The older source keeps the values of both on disk.
        self.source = self.source.take().or(next.source);
        self.later.push((next.shared, next.span));
        self.later.extend(next.later);
    }

    fn rows(&self) -> impl DoubleEndedIterator<Item = &Record> + Clone {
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
            needs_previous: true,
            source: None,
        };
        for (first, next) in [(Some(2), None), (None, Some(3)), (Some(2), Some(3))] {
            let mut combined = batch(first);
            combined.append(batch(next));
            assert_eq!(combined.caught_up_at(), next);
        }
    }
}
