//! Evaluates v3 ranges on a [`View`]. For a past revision, it first undoes later events, which come
//! from history in [`Segment`]s. A read fetches only the values that it returns or sorts by.

use alloc::boxed::Box;
use alloc::collections::BTreeSet;
use alloc::vec::Vec;
use core::cmp::Ordering;
use core::ops;

use super::cache::Rewind;
use super::{Error, KeyRange, KeyValue, OpResult, Range, SortBy, View};
use crate::ids::V3Revision;
use crate::protocol::v3::ensure;
use crate::store::history::{Segment, SegmentRows};
use crate::store::key::{Key, Keys};
use crate::store::keyspace::NODE_OVERHEAD;
use crate::store::tag::Effect;
use crate::store::{Outline, SliceReader, Value};

/// The most versions of a key that a read goes back through before it searches forward instead.
const VERSIONS_FOLLOWED_MAX: usize = 2;

#[derive(Clone, Debug)]
pub(super) struct Source {
    pub(super) start: View,
    pub(super) floor: V3Revision,
    pub(super) cheap_keys: usize,
    pub(super) absent_bytes_max: u64,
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
            let outline = segment.load(reader)?;
            for position in positions(&outline, revision, self.start.revision) {
                let row = &outline.rows[position];
                let is_change = row.effect() != Effect::None && range.contains(row.path());
                if !is_change || !is_unresolved(view, &absent, row.path()) {
                    continue;
                }
                // The version is newer if this is a later change of a key that `absent` omits.
                let key = outline.key_before(position).filter(is_old);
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
            key = change.and_then(|(outline, position)| outline.key_before(position));
            if key
                .as_ref()
                .is_some_and(|it| it.meta().mod_revision <= revision)
            {
                return Ok(key);
            }
        }
        // Otherwise the key's first change after `revision` holds the version that it replaced.
        let change = self.first_change(range, revision, reader)?;
        Ok(change.map_or(newest, |(outline, position)| outline.key_before(position)))
    }

    /// The first event in `range` after `revision`, as its segment's outline and a position in
    /// that.
    fn first_change(
        &self,
        range: &KeyRange,
        revision: V3Revision,
        reader: &mut dyn SliceReader,
    ) -> Result<Option<(Outline, usize)>, Error> {
        for segment in &self.history[self.history.partition_point(|it| it.last <= revision)..] {
            if !segment.may_change(range, reader) {
                continue;
            }
            let outline = segment.load(reader)?;
            let found = positions(&outline, revision, self.start.revision).find(|&position| {
                let row = &outline.rows[position];
                row.effect() != Effect::None && range.contains(row.path())
            });
            if let Some(position) = found {
                return Ok(Some((outline, position)));
            }
        }
        Ok(None)
    }

    pub(super) fn reads_disk(&self) -> bool {
        self.start.has_locators || self.history.iter().any(Segment::is_cold)
    }
}

fn positions(outline: &Outline, after: V3Revision, through: V3Revision) -> ops::Range<usize> {
    let end_of = |revision| (outline.rows).partition_point(|row| row.v3_revision() <= revision);
    end_of(after)..end_of(through)
}

impl View {
    /// Reads `range`, and of the values on disk only those that it returns or sorts by.
    pub(super) fn read(
        &self,
        range: &Range,
        current: V3Revision,
        reader: &mut dyn SliceReader,
    ) -> Result<OpResult, Error> {
        if self.has_locators && range.sort_by == SortBy::Value && !range.count_only {
            return Ok(range.evaluate(&self.with_values(&range.keys, reader)?, current));
        }
        let mut result = range.evaluate(&self.keys, current);
        if let OpResult::Range { kvs, .. } = &mut result
            && self.has_locators
            && !range.keys_only
        {
            let is_on_disk = |name: &Value| self.keys.get(name).is_some_and(|it| it.has_locator);
            let on_disk = kvs.iter_mut().filter(|kv| is_on_disk(&kv.key));
            let mut locators = Vec::from_iter(on_disk.map(|kv| &mut kv.value));
            reader.resolve(&mut locators).or(Err(Error::Compacted))?;
        }
        Ok(result)
    }

    pub(super) fn with_values(
        &self,
        range: &KeyRange,
        reader: &mut dyn SliceReader,
    ) -> Result<Keys, Error> {
        let mut keys = self.keys.clone();
        if self.has_locators {
            let on_disk = self.keys.range(range).filter(|(_, key)| key.has_locator);
            let mut on_disk = Vec::from_iter(on_disk.cloned());
            let mut locators = Vec::from_iter(on_disk.iter_mut().map(|(_, key)| &mut key.value));
            reader.resolve(&mut locators).or(Err(Error::Compacted))?;
            for (name, mut key) in on_disk {
                key.has_locator = false;
                keys.set(&name, Some(key));
            }
        }
        Ok(keys)
    }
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

    pub(super) fn load(&self, reader: &mut dyn SliceReader) -> Result<Outline, Error> {
        match &self.rows {
            SegmentRows::Hot(rows) => Ok(Outline::new(rows.clone(), Vec::new())),
            // Retention may have deleted the file since the read began.
            SegmentRows::Cold(info) => {
                let outline = reader.outline(info.id).ok();
                let outline = outline.filter(|it| info.has_expected_bounds(&it.rows));
                outline.ok_or(Error::Compacted)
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

impl Range {
    /// Reads the range from `keys`. In key order and without filters, it costs O(log n + limit).
    pub(super) fn evaluate(&self, keys: &Keys, revision: V3Revision) -> OpResult {
        if self.keys.end.is_empty() {
            let key = keys.get(&self.keys.key);
            let found = key.filter(|key| !self.count_only && self.admits(key));
            return self.result(
                revision,
                key.is_some().into(),
                found.map(|key| (&self.keys.key, key)).as_slice(),
            );
        }
        // One key beyond the limit shows whether there are `more`.
        let wanted = self.max_keys().saturating_add(1);
        let count = keys.count(&self.keys);
        // Only the last `tail` keys of the range can be returned: none for a count, the last
        // `wanted` for a descending read that can stop at its limit, and otherwise all of them.
        let tail = if self.count_only {
            0
        } else if self.descending && self.stops_early() {
            wanted
        } else {
            count
        };
        let admitted = keys
            .tail(&self.keys, tail)
            .map(|(name, key)| (name, key))
            .filter(|it| self.admits(it.1));
        let is_sorted = self.sort_by == SortBy::Key && !self.descending;
        let mut found: Vec<_> = admitted
            .take(if is_sorted { wanted } else { count })
            .collect();
        if !is_sorted {
            found.sort_by(|&a, &b| self.order(a, b));
        }
        self.result(revision, count, &found)
    }

    pub(super) fn cost(&self, keys: &Keys) -> usize {
        if self.count_only || self.keys.end.is_empty() {
            1
        } else if self.stops_early() {
            keys.count(&self.keys).min(self.max_keys())
        } else {
            keys.count(&self.keys)
        }
    }

    /// The memory that [`evaluate`](Self::evaluate) frees before it returns, roughly.
    pub(super) fn temporary_bytes(&self, keys: &Keys) -> usize {
        self.cost(keys) * size_of::<(&Value, &Key)>()
    }

    pub(super) fn result_bytes(&self, keys: &Keys) -> usize {
        self.cost(keys).min(self.max_keys()) * size_of::<KeyValue>()
    }

    pub(super) fn is_page(&self, keys: &Keys) -> bool {
        self.limit > 0
            && !self.keys.end.is_empty()
            && self.sort_by == SortBy::Key
            && !self.count_only
            && keys.count(&self.keys) > self.max_keys()
    }

    fn result(&self, revision: V3Revision, count: usize, found: &[(&Value, &Key)]) -> OpResult {
        let blank = self.keys_only.then(Value::default);
        let kvs = found.iter().take(self.max_keys()).map(|&(name, key)| {
            key.meta()
                .to_kv(name.clone(), blank.as_ref().unwrap_or(&key.value).clone())
        });
        OpResult::Range {
            revision,
            kvs: kvs.collect(),
            more: found.len() > self.max_keys(),
            count: count as i64,
        }
    }

    fn max_keys(&self) -> usize {
        usize::try_from(self.limit)
            .ok()
            .filter(|&limit| limit > 0)
            .unwrap_or(usize::MAX)
    }

    /// Whether the read can stop at its limit: it is in key order, and has no revision filter.
    fn stops_early(&self) -> bool {
        self.sort_by == SortBy::Key
            && (self.min_mod_revision, self.max_mod_revision) == (0, 0)
            && (self.min_create_revision, self.max_create_revision) == (0, 0)
    }

    /// Whether a key passes the revision filters, in which a maximum of 0 means none.
    fn admits(&self, key: &Key) -> bool {
        let is_within = |revision, min, max| revision >= min && (max == 0 || revision <= max);
        let meta = key.meta();
        is_within(
            meta.mod_revision,
            self.min_mod_revision,
            self.max_mod_revision,
        ) && is_within(
            meta.create_revision,
            self.min_create_revision,
            self.max_create_revision,
        )
    }

    fn order(&self, a: (&Value, &Key), b: (&Value, &Key)) -> Ordering {
        let (a, b) = if self.descending { (b, a) } else { (a, b) };
        match self.sort_by {
            SortBy::Key => a.0.cmp(b.0),
            SortBy::Version => a.1.meta().version.cmp(&b.1.meta().version),
            SortBy::Create => a.1.meta().create_revision.cmp(&b.1.meta().create_revision),
            SortBy::Mod => a.1.meta().mod_revision.cmp(&b.1.meta().mod_revision),
            SortBy::Value => a.1.value.cmp(&b.1.value),
        }
    }
}
