//! Tombstones: the change that removed each key, kept as long as history holds that change.
//!
//! Nothing reads them, but they are part of the state hash. Cluster format 3 creates no new ones.

use alloc::collections::BTreeMap;
use alloc::vec::Vec;

use super::keyspace::sorted;
use super::record::Record;
use super::row::{Row, RowKey};
use super::tracker::ChangeTracker;
use crate::ids::ChangeId;
use crate::protocol::{Settings, Value};

/// Invariant: the two maps hold the same pairs.
#[derive(Clone, Debug, Default)]
pub(super) struct Tombstones {
    by_key: BTreeMap<Value, ChangeId>,
    by_change: BTreeMap<ChangeId, Value>,
}

impl Tombstones {
    /// Rebuilds the table from saved rows. Fails with a key that occurs twice, or shares its
    /// change.
    pub(super) fn restore(rows: Vec<(Value, ChangeId)>) -> Result<Self, Value> {
        let mut by_change: Vec<_> = rows.iter().map(|(key, id)| (*id, key.clone())).collect();
        by_change.sort_unstable();
        if let Some(pair) = by_change.windows(2).find(|pair| pair[0].0 == pair[1].0) {
            return Err(pair[1].1.clone());
        }
        Ok(Self {
            by_key: sorted(rows)?.into_iter().collect(),
            by_change: by_change.into_iter().collect(),
        })
    }

    /// Adds the tombstone of a key that `record` removes, or drops that of a key that it creates.
    pub(super) fn update(&mut self, tracker: &mut ChangeTracker, record: &Record) {
        if record.tag().is_some() && self.by_key.is_empty() {
            return;
        }
        let event = record.event();
        let key = event.path.as_key();
        let was_key = event.previous.as_ref().is_some_and(|it| !it.is_directory());
        let is_key = !event.action.removes() && !event.node.is_directory();
        if was_key && !is_key && event.tag().is_none() {
            let old = self.by_key.insert(key.clone(), event.id);
            assert_eq!(old, None, "{key} already has a tombstone");
            self.by_change.insert(event.id, key.clone());
            let row = Row::Tombstone(event.id);
            tracker.change(RowKey::Tombstone(key.clone()), None, Some(row));
        } else if is_key && !was_key {
            self.remove(tracker, key);
        }
    }

    /// Drops a bounded number of tombstones older than `floor`, and returns how many.
    pub(super) fn retire(&mut self, tracker: &mut ChangeTracker, floor: ChangeId) -> usize {
        let mut retired = 0;
        while retired < Settings::TOMBSTONES_RETIRED_MAX
            && let Some((_, key)) = self.by_change.first_key_value().filter(|it| *it.0 < floor)
        {
            self.remove(tracker, &key.clone());
            retired += 1;
        }
        retired
    }

    pub(super) fn keys(&self) -> impl Iterator<Item = &Value> {
        self.by_key.keys()
    }

    pub(super) fn rows(&self) -> impl Iterator<Item = (RowKey, Row)> {
        let rows = self.by_key.iter();
        rows.map(|(key, id)| (RowKey::Tombstone(key.clone()), Row::Tombstone(*id)))
    }

    fn remove(&mut self, tracker: &mut ChangeTracker, key: &Value) {
        if let Some(id) = self.by_key.remove(key) {
            self.by_change.remove(&id);
            let row = Row::Tombstone(id);
            tracker.change(RowKey::Tombstone(key.clone()), Some(row), None);
        }
    }
}
