//! Reads v3 ranges from a [`View`]. For a past revision, it first undoes later events, which come
//! from history in [`Segment`]s. A read fetches only the values that it returns or sorts by.

use alloc::boxed::Box;
use alloc::collections::BTreeSet;
use alloc::vec::Vec;
use core::ops;

use super::cache::Rewind;
use super::partial::Loading;
use super::{Error, KeyRange, OpResult, Range, View};
use crate::ids::V3Revision;
use crate::protocol::v3::ensure;
use crate::store::history::{Segment, SegmentRows};
use crate::store::key::{Key, Keys};
use crate::store::keyspace::NODE_OVERHEAD;
use crate::store::tag::Effect;
use crate::store::{Record, SliceEvents, SliceReader, Value};

/// The most versions of a key that a read goes back through before it searches forward instead.
const VERSIONS_FOLLOWED_MAX: usize = 2;

#[derive(Clone, Debug)]
pub(super) struct Source {
    pub(super) start: View,
    pub(super) floor: V3Revision,
    pub(super) cheap_keys: usize,
    pub(super) absent_bytes_max: u64,
    pub(super) loaded_bytes_max: u64,
    /// Oldest first.
    pub(super) history: Vec<Segment>,
}

impl Source {
    pub(super) fn rewound(
        &self,
        range: &KeyRange,
        revision: V3Revision,
        reader: &mut dyn SliceReader,
    ) -> Result<View, Error> {
        let mut view = self.start.clone();
        self.rewind(&mut view, range, revision, reader)?;
        Ok(view)
    }

    /// Takes `view`, a copy of `start`, back to `revision` within `range`. It reads no large value,
    /// and no segment that is known to change only other keys. After an error, the view has its old
    /// revision, and any progress in [`View::unfinished`].
    pub(super) fn rewind(
        &self,
        view: &mut View,
        range: &KeyRange,
        revision: V3Revision,
        reader: &mut dyn SliceReader,
    ) -> Result<(), Error> {
        let unfinished = view.unfinished.take();
        check_revision(revision, self.floor, self.start.revision)?;
        // As in etcd, a revision of 0 or less selects the current one.
        if revision <= 0 || is_unchanged(&view.keys, range, revision) {
            return Ok(());
        }
        if range.end.is_empty() {
            view.set(&range.key, self.key_at(range, revision, reader)?);
            return Ok(());
        }
        let mut rewind = match unfinished.filter(|it| it.is_for(range, revision)) {
            Some(rewind) => *rewind,
            None => Rewind::new(view, range, revision),
        };
        let result = self.undo_first_changes(&mut rewind, range, reader);
        match result {
            Ok(()) => *view = rewind.view,
            Err(_) if rewind.through > revision => view.unfinished = Some(Box::new(rewind)),
            Err(_) => {}
        }
        result
    }

    /// Goes forward from the wanted revision. A key's first change holds the version that it had
    /// then, which *resolves* the key. A segment that changes only resolved keys is not loaded, so
    /// a busy key costs one slice however long history is.
    fn undo_first_changes(
        &self,
        rewind: &mut Rewind,
        range: &KeyRange,
        reader: &mut dyn SliceReader,
    ) -> Result<(), Error> {
        let Rewind { view, through } = rewind;
        let revision = view.revision;
        let is_old = |key: &Key| key.meta().mod_revision <= revision;
        let mut absent = BTreeSet::<Value>::new();
        let mut absent_bytes = 0;
        let is_unresolved = |view: &View, absent: &BTreeSet<Value>, name: &[u8]| {
            !view.keys.get(name).is_some_and(is_old) && !absent.contains(name)
        };
        for segment in &self.history[self.history.partition_point(|it| it.last <= *through)..] {
            if let SegmentRows::Cold(info) = &segment.rows
                && !reader.may_change_wanted(info.id, range, &|it| is_unresolved(view, &absent, it))
            {
                *through = segment.last;
                continue;
            }
            let events = segment.load(reader)?;
            for position in positions(&events, revision, self.start.revision) {
                let row = &events[position];
                let is_change = row.effect() != Effect::None && range.contains(row.path());
                if !is_change || !is_unresolved(view, &absent, row.path()) {
                    continue;
                }
                // The version is newer if this is a later change of a key that `absent` omits.
                let key = key_before(&events[position]).filter(is_old);
                if key.is_none() && absent_bytes < self.absent_bytes_max {
                    absent_bytes += NODE_OVERHEAD + row.path().len() as u64;
                    absent.insert(row.key());
                }
                view.set(&row.key(), key);
            }
            // Only a cold segment can fail to load. Those before it are closed slices, which never
            // end inside a revision.
            *through = segment.last;
        }
        Ok(())
    }

    /// The single key of `range` at `revision`, found without reading the segments that do not
    /// change it.
    fn key_at(
        &self,
        range: &KeyRange,
        revision: V3Revision,
        reader: &mut dyn SliceReader,
    ) -> Result<Option<Key>, Error> {
        let newest = self.start.keys.get(&range.key).cloned();
        // First go back through the key's versions: its `mod_revision` leads to the event that
        // holds the previous one. That needs no search of the other segments, but it cannot go back
        // beyond the key's creation.
        let mut key = newest.clone();
        for _ in 0..VERSIONS_FOLLOWED_MAX {
            let meta = key.as_ref().map(Key::meta);
            let Some(meta) = meta.filter(|it| it.create_revision <= revision) else {
                break;
            };
            let change = self.first_change(range, meta.mod_revision - 1, reader)?;
            key = change.and_then(|(events, position)| key_before(&events[position]));
            if key
                .as_ref()
                .is_some_and(|it| it.meta().mod_revision <= revision)
            {
                return Ok(key);
            }
        }
        // Otherwise the key's first change after `revision` holds the version that it replaced.
        let change = self.first_change(range, revision, reader)?;
        Ok(change.map_or(newest, |(events, position)| key_before(&events[position])))
    }

    /// The first event in `range` after `revision`, as its segment's events and a position in
    /// that.
    fn first_change(
        &self,
        range: &KeyRange,
        revision: V3Revision,
        reader: &mut dyn SliceReader,
    ) -> Result<Option<(SliceEvents, usize)>, Error> {
        for segment in &self.history[self.history.partition_point(|it| it.last <= revision)..] {
            if !segment.may_change(range, reader) {
                continue;
            }
            let events = segment.load(reader)?;
            let found = positions(&events, revision, self.start.revision).find(|&position| {
                let row = &events[position];
                row.effect() != Effect::None && range.contains(row.path())
            });
            if let Some(position) = found {
                return Ok(Some((events, position)));
            }
        }
        Ok(None)
    }

    pub(super) fn reads_history(&self) -> bool {
        self.history.iter().any(Segment::is_cold)
    }

    /// Reads `range` from `view`, and of the values on disk only those that it returns or sorts by.
    /// `loaded_bytes` is what the request has read from disk so far.
    pub(super) fn read(
        &self,
        (view, range): (&View, &Range),
        current: V3Revision,
        is_wanted: &dyn Fn() -> bool,
        loaded_bytes: &mut u64,
    ) -> Result<OpResult, Error> {
        // A cached view has an older source, which keeps its values on disk just as well.
        let source = &view.keys.source;
        let loading = Loading { source, is_wanted };
        if view.has_cold && range.sorts_by_value() {
            *loaded_bytes += range.cold_bytes(&view.keys);
            ensure(*loaded_bytes <= self.loaded_bytes_max, Error::TooManyValues)?;
            return range.evaluate_by_value(&view.keys, current, loading);
        }
        let partial = range.evaluate(&view.keys, current);
        *loaded_bytes += partial.cold_bytes();
        ensure(*loaded_bytes <= self.loaded_bytes_max, Error::TooManyValues)?;
        partial.finish(loading)
    }
}

fn key_before(record: &Record) -> Option<Key> {
    let mut key = record.event().key_before()?;
    key.is_from_history = true;
    Some(key)
}

fn positions(events: &[Record], after: V3Revision, through: V3Revision) -> ops::Range<usize> {
    let end_of = |revision| events.partition_point(|row| row.v3_revision() <= revision);
    end_of(after)..end_of(through)
}

impl Segment {
    pub(super) const fn is_cold(&self) -> bool {
        matches!(self.rows, SegmentRows::Cold(_))
    }

    pub(super) fn may_change(&self, range: &KeyRange, reader: &mut dyn SliceReader) -> bool {
        match &self.rows {
            SegmentRows::Hot(_) => true,
            SegmentRows::Cold(info) => reader.may_change(info.id, range),
        }
    }

    pub(super) fn load(&self, reader: &mut dyn SliceReader) -> Result<SliceEvents, Error> {
        match &self.rows {
            SegmentRows::Hot(rows) => Ok(rows.clone()),
            // Retention may have deleted the file since the read began.
            SegmentRows::Cold(info) => {
                let events = reader.events(info.id).ok();
                let events = events.filter(|it| info.has_expected_bounds(it));
                events.ok_or(Error::Compacted)
            }
        }
    }
}

/// Whether `range` is a single key that has not been written since `revision`.
pub(super) fn is_unchanged(keys: &Keys, range: &KeyRange, revision: V3Revision) -> bool {
    range.end.is_empty()
        && keys
            .get(&range.key)
            .is_some_and(|key| key.meta().mod_revision <= revision)
}

/// Accepts `floor..=current`, and always the current revision, which 0 or less also selects.
pub(super) fn check_revision(
    revision: V3Revision,
    floor: V3Revision,
    current: V3Revision,
) -> Result<(), Error> {
    ensure(revision <= current, Error::FutureRevision)?;
    ensure(
        revision <= 0 || revision >= floor.min(current),
        Error::Compacted,
    )
}
