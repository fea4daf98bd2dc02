//! The v3 keyspace of the model: every version of every key, the events and the leases.

use std::cmp::Ordering;
use std::collections::BTreeMap;

use quorate_core::Index;
use quorate_core::store::Value;
use quorate_core::store::v3::{
    Compare, Error, KeyRange, KeyValue, Op, OpResult, Range, Relation, SortBy, Target, Txn, Watch,
};

use super::Lease;

/// The successive values of one item, each with the revision or log index that set it.
#[derive(Clone, Debug)]
pub(crate) struct Timeline<At, T>(Vec<(At, Option<T>)>);

impl<At, T> Default for Timeline<At, T> {
    fn default() -> Self {
        Self(Vec::new())
    }
}

impl<At: Ord, T> Timeline<At, T> {
    pub(super) fn set(&mut self, at: At, value: Option<T>) {
        self.0.push((at, value));
    }

    /// The latest value that was set at or before `at`. Setting `None` deletes the item.
    pub(super) fn get(&self, at: At) -> Option<&T> {
        let after = self.0.partition_point(|(since, _)| *since <= at);
        self.0[..after].last()?.1.as_ref()
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct KeyEvent {
    pub is_delete: bool,
    pub kv: KeyValue,
    pub prev_kv: Option<KeyValue>,
}

/// The combined effect of all purges so far. Both fields are zero before the first.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Purge {
    pub index: Index,
    /// The revision through which history is gone.
    pub revision: i64,
}

/// The keys as v3 clients see them, without paths or history limits.
#[derive(Clone, Debug, Default)]
pub(crate) struct Mvcc {
    /// The current revision, or 0 before v3 is activated.
    pub revision: i64,
    /// The revision of the atomic change in progress.
    pending_revision: i64,
    keys: BTreeMap<Value, Timeline<i64, KeyValue>>,
    events: Vec<KeyEvent>,
    pub(super) revisions: Timeline<Index, i64>,
    pub(super) by_v2_index: Timeline<u64, i64>,
    pub(super) leases: BTreeMap<i64, Timeline<Index, Lease>>,
    pub(super) compactions: Timeline<Index, i64>,
    pub(super) purges: Timeline<Index, Purge>,
    /// The revisions at which activation and imports started a new history.
    history_starts: Timeline<Index, i64>,
}

impl Mvcc {
    /// Starts an atomic change, which takes a revision if it touches any key.
    pub(crate) const fn begin(&mut self) {
        self.pending_revision = self.revision + 1;
    }

    /// Continues at `revision`, without the history before it.
    pub(super) fn restart(&mut self, at: Index, revision: i64) {
        self.revision = revision;
        self.history_starts.set(at, Some(revision));
    }

    /// Stores a key without an event.
    pub(crate) fn insert(&mut self, kv: KeyValue) {
        self.keys
            .entry(kv.key.clone())
            .or_default()
            .set(self.revision, Some(kv));
    }

    pub(crate) fn put(&mut self, key: &Value, value: Value, lease: i64) {
        self.revision = self.pending_revision;
        let prev_kv = self.get(key).cloned();
        let kv = KeyValue {
            key: key.clone(),
            value,
            create_revision: prev_kv
                .as_ref()
                .map_or(self.pending_revision, |old| old.create_revision),
            mod_revision: self.pending_revision,
            version: prev_kv.as_ref().map_or(1, |old| old.version + 1),
            lease,
        };
        self.insert(kv.clone());
        self.events.push(KeyEvent {
            is_delete: false,
            kv,
            prev_kv,
        });
    }

    pub(crate) fn delete(&mut self, key: &Value) {
        let prev_kv = self.get(key).cloned();
        if prev_kv.is_some() {
            self.revision = self.pending_revision;
            self.keys
                .entry(key.clone())
                .or_default()
                .set(self.pending_revision, None);
            let kv = KeyValue {
                key: key.clone(),
                mod_revision: self.pending_revision,
                ..KeyValue::default()
            };
            self.events.push(KeyEvent {
                is_delete: true,
                kv,
                prev_kv,
            });
        }
    }

    pub(super) fn get(&self, key: &Value) -> Option<&KeyValue> {
        self.keys.get(key)?.get(self.revision)
    }

    pub(crate) fn get_at(&self, at: Index, key: &Value) -> Option<&KeyValue> {
        self.keys.get(key)?.get(self.revision_at(at))
    }

    pub(crate) fn revision_at(&self, at: Index) -> i64 {
        self.revisions.get(at).copied().unwrap_or(0)
    }

    pub(crate) fn revision_at_v2_index(&self, index: u64) -> i64 {
        self.by_v2_index.get(index).copied().unwrap_or(0)
    }

    /// The last explicit compaction, or -1.
    pub(crate) fn compacted(&self, at: Index) -> i64 {
        self.compactions.get(at).copied().unwrap_or(-1)
    }

    /// The oldest revision that a member with unlimited history serves.
    pub(crate) fn floor(&self, at: Index) -> i64 {
        let purged = self.purge(at).revision;
        let start = self.history_starts.get(at).copied().unwrap_or(0);
        self.compacted(at).max(start).max(purged)
    }

    pub(crate) fn purge(&self, at: Index) -> Purge {
        self.purges.get(at).copied().unwrap_or_default()
    }

    pub(crate) fn lease(&self, at: Index, id: i64) -> Option<Lease> {
        self.leases.get(&id)?.get(at).copied()
    }

    pub(crate) fn leases(&self, at: Index) -> impl Iterator<Item = (i64, Lease)> {
        self.leases
            .iter()
            .filter_map(move |(&id, lease)| Some((id, *lease.get(at)?)))
    }

    pub(crate) fn all(&self, revision: i64) -> impl Iterator<Item = &KeyValue> {
        self.keys.values().filter_map(move |key| key.get(revision))
    }

    pub(crate) fn attached(&self, revision: i64, lease: i64) -> Vec<Value> {
        self.all(revision)
            .filter(|kv| lease != 0 && kv.lease == lease)
            .map(|kv| kv.key.clone())
            .collect()
    }

    pub(crate) fn scan(&self, revision: i64, range: &KeyRange) -> Vec<KeyValue> {
        let keys = self
            .keys
            .range(range.key.clone()..)
            .take_while(|(key, _)| contains(range, key));
        keys.filter_map(|(_, key)| key.get(revision).cloned())
            .collect()
    }

    pub(crate) fn events(
        &self,
        watch: &Watch,
        first: i64,
        last: i64,
    ) -> impl Iterator<Item = &KeyEvent> {
        let start = self
            .events
            .partition_point(|event| event.kv.mod_revision < first);
        self.events[start..]
            .iter()
            .take_while(move |event| event.kv.mod_revision <= last)
            .filter(|event| {
                let is_filtered = if event.is_delete {
                    watch.no_delete
                } else {
                    watch.no_put
                };
                !is_filtered && contains(&watch.keys, &event.kv.key)
            })
    }

    pub(crate) fn branch<'a>(&self, revision: i64, txn: &'a Txn) -> (bool, &'a [Op]) {
        let succeeded = txn
            .compare
            .iter()
            .all(|compare| self.compare_holds(revision, compare));
        let ops = if succeeded {
            &txn.success
        } else {
            &txn.failure
        };
        (succeeded, ops)
    }

    /// The ranges, puts and deletes in the branches that run at `revision`.
    pub(super) fn selected_ops<'a>(&self, revision: i64, op: &'a Op) -> Vec<&'a Op> {
        let Op::Txn(txn) = op else {
            return vec![op];
        };
        let (_, ops) = self.branch(revision, txn);
        ops.iter()
            .flat_map(|op| self.selected_ops(revision, op))
            .collect()
    }

    /// Validates `op` against the state after the entry `at`, before anything is changed.
    pub(super) fn check(&self, at: Index, op: &Op) -> Result<(), Error> {
        let selected = self.selected_ops(self.revision_at(at), op);
        for leaf in &selected {
            let Op::Put(put) = leaf else { continue };
            let lacks_key = (put.ignore_value || put.ignore_lease) && self.get(&put.key).is_none();
            let lacks_lease = put.lease != 0 && self.lease(at, put.lease).is_none();
            match (lacks_key, lacks_lease, op) {
                // etcd checks the lease first only outside of a transaction.
                (_, true, Op::Put(_)) | (false, true, _) => return Err(Error::LeaseNotFound),
                (true, _, _) => return Err(Error::KeyNotFound),
                (false, false, _) => {}
            }
        }
        for leaf in selected {
            if let Op::Range(range) = leaf {
                self.check_revision(at, range.revision)?;
            }
        }
        Ok(())
    }

    /// Checks that `revision` can be read after the entry `at`. Zero or less means the current one.
    pub(crate) fn check_revision(&self, at: Index, revision: i64) -> Result<(), Error> {
        if revision > self.revision_at(at) {
            Err(Error::FutureRevision)
        } else if (1..self.floor(at)).contains(&revision) {
            Err(Error::Compacted)
        } else {
            Ok(())
        }
    }

    pub(crate) fn read(&self, at: Index, op: &Op) -> Result<OpResult, Error> {
        self.check(at, op)?;
        match op {
            Op::Range(range) => Ok(self.range(self.revision_at(at), range)),
            Op::Txn(txn) => {
                let (succeeded, ops) = self.branch(self.revision_at(at), txn);
                let results = ops
                    .iter()
                    .map(|op| self.read(at, op))
                    .collect::<Result<_, _>>()?;
                Ok(OpResult::Txn { succeeded, results })
            }
            Op::Put(_) | Op::Delete(_) => unreachable!("{op:?} is a write"),
        }
    }

    /// Counts, filters, sorts and limits, in that order. `revision` is the current one.
    pub(crate) fn range(&self, revision: i64, range: &Range) -> OpResult {
        let read_revision = if range.revision > 0 {
            range.revision
        } else {
            revision
        };
        let mut kvs = self.scan(read_revision, &range.keys);
        let count = kvs.len() as i64;
        // As in etcd, a maximum or a `limit` of 0 means that there is none.
        let is_within = |value, min, max| value >= min && (max == 0 || value <= max);
        kvs.retain(|kv| {
            !range.count_only
                && is_within(
                    kv.mod_revision,
                    range.min_mod_revision,
                    range.max_mod_revision,
                )
                && is_within(
                    kv.create_revision,
                    range.min_create_revision,
                    range.max_create_revision,
                )
        });
        kvs.sort_by(|a, b| {
            let order = match range.sort_by {
                SortBy::Key => a.key.cmp(&b.key),
                SortBy::Version => a.version.cmp(&b.version),
                SortBy::Create => a.create_revision.cmp(&b.create_revision),
                SortBy::Mod => a.mod_revision.cmp(&b.mod_revision),
                SortBy::Value => a.value.cmp(&b.value),
            };
            if range.descending {
                order.reverse()
            } else {
                order
            }
        });
        let more = (1..kvs.len() as i64).contains(&range.limit);
        if more {
            kvs.truncate(usize::try_from(range.limit).expect("below the length"));
        }
        if range.keys_only {
            kvs.iter_mut().for_each(|kv| kv.value = Value::default());
        }
        OpResult::Range {
            revision,
            kvs,
            more,
            count,
        }
    }

    fn compare_holds(&self, revision: i64, compare: &Compare) -> bool {
        let mut kvs = self.scan(revision, &compare.keys);
        // As in etcd, a missing key fails every comparison of its value, and is otherwise all 0.
        if kvs.is_empty() {
            if matches!(compare.target, Target::Value(_)) {
                return false;
            }
            kvs.push(KeyValue::default());
        }
        kvs.iter().all(|kv| {
            let order = match &compare.target {
                Target::Version(operand) => kv.version.cmp(operand),
                Target::Create(operand) => kv.create_revision.cmp(operand),
                Target::Mod(operand) => kv.mod_revision.cmp(operand),
                Target::Value(operand) => kv.value.cmp(operand),
                Target::Lease(operand) => kv.lease.cmp(operand),
            };
            matches!(
                (order, compare.relation),
                (Ordering::Equal, Relation::Equal)
                    | (Ordering::Less, Relation::Less | Relation::NotEqual)
                    | (Ordering::Greater, Relation::Greater | Relation::NotEqual)
            )
        })
    }
}

/// As in etcd, an empty `end` selects one key, and a zero byte all keys from `key` on.
fn contains(range: &KeyRange, key: &Value) -> bool {
    if range.end.is_empty() {
        return *key == range.key;
    }
    *key >= range.key && (*range.end == [0] || *key < range.end)
}
