//! Evaluates ranges on a snapshot of the keys, after undoing later events if necessary.

use alloc::sync::Arc;
use alloc::vec::Vec;
use core::cmp::Ordering;

use super::{Error, KeyRange, KeyValue, OpResult, Range, SortBy};
use crate::ids::V3Revision;
use crate::protocol::v3::ensure;
use crate::store::history::{KeyFilter, Segment, SegmentRows};
use crate::store::key::{Key, Keys};
use crate::store::tag::Effect;
use crate::store::{Event, HistoryLost, SliceEvents, SliceId, Value};

/// Reads a history slice from disk.
pub(super) type Loader<'a> = dyn FnMut(SliceId) -> Result<SliceEvents, HistoryLost> + 'a;

/// The most versions of a key that a read steps back through before it searches forward instead.
const VERSIONS_FOLLOWED_MAX: usize = 2;

/// The keys at one revision, and the history that leads back to the revisions to be read.
#[derive(Clone, Debug)]
pub(super) struct Source {
    pub(super) keys: Keys,
    pub(super) revision: V3Revision,
    pub(super) floor: V3Revision,
    /// The most keys that a cheap evaluation visits.
    pub(super) cheap_keys: usize,
    /// Oldest first.
    pub(super) history: Vec<Segment>,
}

impl Source {
    /// Returns the keys with `range` as it was at `revision`. Keys outside `range` are unspecified.
    pub(super) fn rewind(
        &self,
        range: &KeyRange,
        revision: V3Revision,
        load: &mut Loader<'_>,
    ) -> Result<Keys, Error> {
        check_revision(revision, self.floor, self.revision)?;
        let mut keys = self.keys.clone();
        if revision <= 0 || is_unchanged(&keys, range, revision) {
            return Ok(keys);
        }
        if range.end.is_empty() {
            keys.set(&range.key, self.key_at(&range.key, revision, load)?);
            return Ok(keys);
        }
        for segment in self
            .history
            .iter()
            .rev()
            .take_while(|it| it.last > revision)
        {
            let rows = segment.load(load)?;
            let end = rows.partition_point(|row| row.v3_revision() <= self.revision);
            for row in rows[..end]
                .iter()
                .rev()
                .take_while(|row| row.v3_revision() > revision)
            {
                if row.effect() != Effect::None && range.contains(&row.path) {
                    keys.set(row.path.as_key(), row.key_before());
                }
            }
        }
        Ok(keys)
    }

    /// One key at `revision`, found without reading the slices that do not change it.
    fn key_at(
        &self,
        name: &Value,
        revision: V3Revision,
        load: &mut Loader<'_>,
    ) -> Result<Option<Key>, Error> {
        let newest = self.keys.get(name).cloned();
        // A key's `mod_revision` leads to its event, which holds the previous version. Unlike the
        // Bloom filters, following this chain works right after a restart, but the chain ends at
        // the key's creation.
        let mut key = newest.clone();
        for _ in 0..VERSIONS_FOLLOWED_MAX {
            let meta = key.as_ref().map(Key::meta);
            let Some(meta) = meta.filter(|it| it.create_revision <= revision) else {
                break;
            };
            let row = self.first_change(name, meta.mod_revision - 1, load)?;
            key = row.and_then(|row| row.key_before());
            if key
                .as_ref()
                .is_some_and(|it| it.meta().mod_revision <= revision)
            {
                return Ok(key);
            }
        }
        let row = self.first_change(name, revision, load)?;
        Ok(row.map_or(newest, |row| row.key_before()))
    }

    /// The first event of a key after `revision`.
    fn first_change(
        &self,
        name: &Value,
        revision: V3Revision,
        load: &mut Loader<'_>,
    ) -> Result<Option<Arc<Event>>, Error> {
        let hash = KeyFilter::hash(name);
        let later = &self.history[self.history.partition_point(|it| it.last <= revision)..];
        let may_change = |it: &&Segment| it.keys.as_ref().is_none_or(|it| it.may_contain(hash));
        for segment in later.iter().filter(may_change) {
            let rows = segment.load(load)?;
            let found = rows[rows.partition_point(|row| row.v3_revision() <= revision)..]
                .iter()
                .take_while(|row| row.v3_revision() <= self.revision)
                .find(|row| row.path.as_key() == name && row.effect() != Effect::None);
            if found.is_some() {
                return Ok(found.cloned());
            }
        }
        Ok(None)
    }

    pub(super) fn reads_disk(&self) -> bool {
        let mut segments = self.history.iter();
        segments.any(|it| matches!(it.rows, SegmentRows::Cold(_)))
    }
}

impl Segment {
    pub(super) fn load(&self, load: &mut Loader<'_>) -> Result<SliceEvents, Error> {
        match &self.rows {
            SegmentRows::Hot(rows) => Ok(rows.clone()),
            // Retention may have deleted the file since the read began.
            SegmentRows::Cold(info) => {
                let rows = load(info.id)
                    .ok()
                    .filter(|rows| info.has_expected_bounds(rows));
                let rows = rows.ok_or(Error::Compacted)?;
                if let Some(keys) = &self.keys {
                    keys.fill(rows.iter().map(|row| KeyFilter::hash(&row.path)));
                }
                Ok(rows)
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
        let wanted = self.max_keys().saturating_add(1);
        let tail = match (self.count_only, self.descending && self.stops_early()) {
            (true, _) => 0,
            (false, true) => wanted,
            (false, false) => usize::MAX,
        };
        let admitted = keys
            .tail(&self.keys, tail)
            .map(|(name, key)| (name, key))
            .filter(|it| self.admits(it.1));
        let is_sorted = self.sort_by == SortBy::Key && !self.descending;
        let mut found: Vec<_> = admitted
            .take(if is_sorted { wanted } else { usize::MAX })
            .collect();
        if !is_sorted {
            found.sort_by(|&a, &b| self.order(a, b));
        }
        self.result(revision, keys.count(&self.keys), &found)
    }

    /// The number of keys that [`evaluate`](Self::evaluate) visits, roughly.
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

    /// The memory of the result, roughly.
    pub(super) fn result_bytes(&self, keys: &Keys) -> usize {
        self.cost(keys).min(self.max_keys()) * size_of::<KeyValue>()
    }

    /// Whether the client is likely to request a further page.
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

    fn stops_early(&self) -> bool {
        self.sort_by == SortBy::Key
            && (self.min_mod_revision, self.max_mod_revision) == (0, 0)
            && (self.min_create_revision, self.max_create_revision) == (0, 0)
    }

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
