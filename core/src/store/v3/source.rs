//! Evaluates ranges on a snapshot of the keys, after undoing later events if necessary.

use alloc::vec::Vec;
use core::cmp::Ordering;

use super::{Error, KeyRange, OpResult, Range, SortBy};
use crate::ids::V3Revision;
use crate::protocol::v3::ensure;
use crate::store::history::Segment;
use crate::store::key::{Key, Keys};
use crate::store::tag::Effect;
use crate::store::{HistoryLost, SliceEvents, SliceId, Value};

/// Reads a history slice from disk.
pub(super) type Loader<'a> = dyn FnMut(SliceId) -> Result<SliceEvents, HistoryLost> + 'a;

/// The keys at one revision, and the history that leads back to the revisions to be read.
#[derive(Clone, Debug)]
pub(super) struct Source {
    pub(super) keys: Keys,
    pub(super) revision: V3Revision,
    pub(super) floor: V3Revision,
    /// The most keys that a cheap evaluation visits.
    pub(super) cheap_keys: usize,
    /// Oldest first, each with the revision at its end.
    pub(super) history: Vec<(i64, Segment)>,
}

impl Source {
    /// Keys that are correct within `range` at `revision`.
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
        for (_, segment) in self.history.iter().rev().take_while(|it| it.0 > revision) {
            let rows = match segment {
                Segment::Hot(rows) => rows.clone(),
                // Retention may have deleted the file since the read began.
                Segment::Cold(info) => load(info.id)
                    .ok()
                    .filter(|rows| info.frames(rows))
                    .ok_or(Error::Compacted)?,
            };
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

    pub(super) fn reads_disk(&self) -> bool {
        self.history
            .iter()
            .any(|it| matches!(it.1, Segment::Cold(_)))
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

    /// Whether the client is likely to request a further page.
    pub(super) fn is_page(&self, keys: &Keys) -> bool {
        self.limit > 0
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
