//! Rebuilds the store's history from watch events, and checks each watch against it (A4, A5, W1).

use std::collections::BTreeMap;

use quorate_core::store::Value;
use quorate_core::store::v3::{KeyRange, KeyValue, Op, OpResult, Range, Watch};

use super::history::{History, Update, V2Event, WatchRecord};
use crate::check::model::{KeyEvent, Mvcc};
use crate::check::{Verdict, Violation, ensure};

pub(super) struct Log {
    all_keys: Watch,
    /// The last revision up to which the history is complete.
    pub(super) last: i64,
    /// The events of each revision that has any. Other revisions changed keys outside the history.
    pub(super) revisions: BTreeMap<i64, Vec<KeyEvent>>,
    /// The first revision that wrote each key and value.
    first_writes: BTreeMap<(Value, Value), i64>,
    model: Mvcc,
}

impl Log {
    /// Merges the unfiltered watches. Fails if they disagree, or if an event's version, creation
    /// revision or previous state does not follow from the earlier events.
    pub(super) fn from_watches(history: &History) -> Result<Self, Violation> {
        let mut log = Self {
            all_keys: Watch {
                keys: history.keys.clone(),
                ..Watch::default()
            },
            last: history.last_watched(),
            revisions: BTreeMap::new(),
            first_writes: BTreeMap::new(),
            model: Mvcc::default(),
        };
        for watch in history.unfiltered_watches() {
            log.merge(watch)?;
        }
        // Replay the events on the model, which derives each key's version and previous state.
        for (&revision, events) in &log.revisions {
            log.model.revision = revision - 1;
            log.model.begin();
            for KeyEvent { is_delete, kv, .. } in events {
                if *is_delete {
                    log.model.delete(&kv.key);
                } else {
                    log.model.put(&kv.key, kv.value.clone(), kv.lease);
                    let written = (kv.key.clone(), kv.value.clone());
                    log.first_writes.entry(written).or_insert(revision);
                }
            }
            let expected = Vec::from_iter(log.model.events(&log.all_keys, revision, revision));
            let is_consistent = events.iter().eq(expected.iter().copied());
            ensure(is_consistent, "A4", &[], || {
                format!("a watch delivered {events:?}; the earlier events imply {expected:?}")
            })?;
        }
        Ok(log)
    }

    /// Adds the events of an unfiltered watch.
    fn merge(&mut self, watch: &WatchRecord) -> Verdict {
        for (_, update) in &watch.updates {
            let Update::Events(events) = update else {
                continue;
            };
            for events in events.chunk_by(|a, b| a.kv.mod_revision == b.kv.mod_revision) {
                let revision = events[0].kv.mod_revision;
                let known = self.revisions.entry(revision);
                let known = known.or_insert_with(|| events.to_vec());
                ensure(known == events, "A4", &[], || {
                    format!("revision {revision} was delivered as {known:?} and as {events:?}")
                })?;
            }
        }
        Ok(())
    }

    pub(super) fn check_watches(&self, history: &History) -> Verdict {
        history
            .watches
            .iter()
            .try_for_each(|it| self.check_watch(it))?;
        let mut v2_watches = history.v2_watches.iter();
        v2_watches.try_for_each(|events| self.check_v2_watch(events))
    }

    fn check_watch(&self, WatchRecord { filter, updates }: &WatchRecord) -> Verdict {
        let mut next = filter.start_revision;
        for (at, update) in updates {
            let (id, found) = match update {
                Update::Events(events) => ("A4", &events[..]),
                Update::Progress(_) => ("A5", &[][..]),
            };
            let expected = Vec::from_iter(self.model.events(filter, next, update.revision()));
            ensure(found.iter().eq(expected.iter().copied()), id, &[], || {
                format!(
                    "{filter:?} needed revision {next} next and received {update:?} at {at}; \
                     the events up to there are {expected:?}"
                )
            })?;
            next = next.max(update.revision() + 1);
        }
        Ok(())
    }

    fn check_v2_watch(&self, events: &[V2Event]) -> Verdict {
        let mut all = self.revisions.values().flatten();
        events.iter().try_for_each(|found| {
            let next = all.next();
            let expected = next.map(|KeyEvent { is_delete, kv, .. }| {
                (kv.key.clone(), (!is_delete).then(|| kv.value.clone()))
            });
            ensure(expected.as_ref() == Some(found), "W1", &[], || {
                format!("a v2 watch received {found:?} where v3 watches received {next:?}")
            })
        })
    }

    pub(super) fn revision_of(&self, key: &Value, value: &Value) -> Option<i64> {
        self.first_writes
            .get(&(key.clone(), value.clone()))
            .copied()
    }

    /// The first revision from `from` on at which `key` has `value`, or is missing for `None`.
    pub(super) fn first_revision_with(
        &self,
        from: i64,
        key: &Value,
        value: Option<&Value>,
    ) -> Option<i64> {
        let keys = KeyRange::new(key, b"");
        let later = self.revisions.range(from..).map(|(&revision, _)| revision);
        [from]
            .into_iter()
            .chain(later)
            .find(|&revision| self.scan(revision, &keys).first().map(|kv| &kv.value) == value)
    }

    pub(super) fn scan(&self, revision: i64, keys: &KeyRange) -> Vec<KeyValue> {
        self.model.scan(revision, keys)
    }

    pub(super) fn attached(&self, revision: i64, lease: i64) -> Vec<Value> {
        self.model.attached(revision, lease)
    }

    pub(super) fn evaluate(&self, revision: i64, op: &Op) -> (OpResult, Vec<KeyEvent>) {
        let mut state = Mvcc::default();
        state.revision = revision;
        for kv in self.model.all(revision) {
            state.insert(kv.clone());
        }
        state.begin();
        let result = self.execute(&mut state, revision, op);
        let events = state.events(&self.all_keys, revision + 1, revision + 1);
        (result, events.cloned().collect())
    }

    /// Runs `op` on `state`. As in etcd, all comparisons see the revision `before` the request.
    fn execute(&self, state: &mut Mvcc, before: i64, op: &Op) -> OpResult {
        match op {
            // `state` has no history, so a read at an explicit revision uses the full model.
            Op::Range(range @ Range { revision: 1.., .. }) => {
                self.model.range(state.revision, range)
            }
            Op::Range(range) => state.range(state.revision, range),
            Op::Put(put) => {
                let old = state
                    .scan(state.revision, &KeyRange::new(&put.key, b""))
                    .pop();
                let value = match &old {
                    Some(old) if put.ignore_value => &old.value,
                    Some(_) | None => &put.value,
                };
                let lease = match &old {
                    Some(old) if put.ignore_lease => old.lease,
                    Some(_) | None => put.lease,
                };
                state.put(&put.key, value.clone(), lease);
                OpResult::Put {
                    revision: state.revision,
                    prev_kv: old.filter(|_| put.prev_kv),
                }
            }
            Op::Delete(delete) => {
                let found = state.scan(state.revision, &delete.keys);
                found.iter().for_each(|kv| state.delete(&kv.key));
                OpResult::Delete {
                    revision: state.revision,
                    deleted: found.len() as i64,
                    prev_kvs: if delete.prev_kv { found } else { Vec::new() },
                }
            }
            Op::Txn(txn) => {
                let (succeeded, ops) = self.model.branch(before, txn);
                let results = ops.iter().map(|op| self.execute(state, before, op));
                OpResult::Txn {
                    succeeded,
                    results: results.collect(),
                }
            }
        }
    }
}
