//! Moves the values of live keys out of memory and back. Nothing replicated changes by that.
//!
//! Eviction approximates "least recently used" by the clock algorithm: a *hand* goes round the
//! cached values, and takes those that have not been used since it last passed them.
//!
//! Applying an entry passes references on wherever it can. The few values whose bytes it needs are
//! its *operands*, and must be resident before it begins.

use alloc::vec::Vec;

use super::key::Key;
use super::keyspace::NODE_OVERHEAD;
use super::record::Record;
use super::stored::{Stored, ValueRef};
use super::tracker::Written;
use super::v3::{KeyRange, Op, Request};
use super::value_source::{CHUNK_BYTES, Unreadable, ValueSource, next_chunk};
use super::{Command, Delete, GuardedWrite, Operation, Path, Put, Store, Value};
use crate::ids::V2Index;
use crate::membership::ClusterFormat;
use crate::protocol::{Entry, Payload};
use crate::work;

pub(super) const OPERANDS_LOADED: &str = "an entry's operands are loaded before it begins";

/// The memory of a key beyond what the quota counts for it.
pub(super) const KEY_EXTRA_BYTES: u64 = 96;

/// The memory of a large value besides its bytes.
pub(super) const REFERENCE_BYTES: u64 = 80;

/// The memory of the keys, with those that are detached but not yet freed.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Footprint {
    pub(super) keys: usize,
    /// What eviction cannot free.
    pub(super) fixed_bytes: u64,
    /// The resident values that could be cold.
    pub(super) cached_bytes: u64,
    pub(super) cold_keys: usize,
}

/// Keys whose values are cold.
#[derive(Clone, Debug, Default)]
pub(crate) struct ColdKeys {
    pub(crate) names: Vec<Value>,
    pub(crate) references: Vec<ValueRef>,
    pub(crate) bytes: u64,
}

/// A position in a round through all keys.
#[derive(Clone, Debug, Default)]
pub(crate) struct Hand {
    next: Value,
    /// The number of rounds that have ended.
    pub(crate) rounds: u32,
}

impl Footprint {
    fn of(name: &[u8], key: &Key) -> Self {
        let (bytes, is_cold) = (key.value.len() as u64, key.value.cold().is_some());
        let (fixed, cached) = match key.value.is_evictable() {
            true => (REFERENCE_BYTES, if is_cold { 0 } else { bytes }),
            false => (bytes, 0),
        };
        Self {
            keys: 1,
            fixed_bytes: name.len() as u64 + NODE_OVERHEAD + KEY_EXTRA_BYTES + fixed,
            cached_bytes: cached,
            cold_keys: is_cold.into(),
        }
    }

    pub(super) fn add(&mut self, name: &[u8], key: &Key) {
        let own = Self::of(name, key);
        self.keys += own.keys;
        self.fixed_bytes += own.fixed_bytes;
        self.cached_bytes += own.cached_bytes;
        self.cold_keys += own.cold_keys;
    }

    pub(super) fn subtract(&mut self, name: &[u8], key: &Key) {
        let own = Self::of(name, key);
        self.keys -= own.keys;
        self.fixed_bytes -= own.fixed_bytes;
        self.cached_bytes -= own.cached_bytes;
        self.cold_keys -= own.cold_keys;
    }
}

impl Hand {
    /// Visits at most `count_max` of `keys`, the rest of its round, while `visit` returns true.
    /// Returns their number.
    fn advance<'a>(
        &mut self,
        mut keys: impl Iterator<Item = &'a (Value, Key)>,
        count_max: usize,
        mut visit: impl FnMut(&Value, &Key) -> bool,
    ) -> u64 {
        let mut visited = 0;
        let step = keys.by_ref().take(count_max);
        let _ = (step.inspect(|_| visited += 1)).all(|(name, key)| visit(name, key));
        let next = keys.next().map(|(name, _)| name.clone());
        self.rounds = self.rounds.saturating_add(next.is_none().into());
        self.next = next.unwrap_or_default();
        visited
    }
}

impl ColdKeys {
    pub(crate) const fn len(&self) -> usize {
        self.names.len()
    }

    pub(crate) const fn is_empty(&self) -> bool {
        self.names.is_empty()
    }

    pub(crate) fn push(&mut self, name: &Value, reference: ValueRef) {
        self.names.push(name.clone());
        self.references.push(reference);
        self.bytes += u64::from(reference.length);
    }

    /// Whether these are enough for one read of at most `count_max` values.
    pub(crate) const fn is_full(&self, count_max: usize) -> bool {
        self.len() >= count_max || self.bytes >= CHUNK_BYTES as u64
    }
}

impl Store {
    /// The handle through which cold values are read.
    #[must_use]
    pub const fn source(&self) -> &ValueSource {
        &self.keyspace.all().source
    }

    /// Sets where cold values are read from. Views that were taken earlier keep their source.
    pub fn set_source(&mut self, source: ValueSource) {
        if self.has_cold_values() {
            source.note_cold();
        }
        self.keyspace.all_mut().source = source;
    }

    /// The number of keys whose values are only on disk.
    #[must_use]
    pub const fn cold_key_count(&self) -> usize {
        self.keyspace.footprint.cold_keys
    }

    /// The size of the resident values that eviction could free.
    #[must_use]
    pub fn cached_bytes(&self) -> u64 {
        u64::from(self.allows_cold_values()) * self.keyspace.footprint.cached_bytes
    }

    /// Before cluster format 6, the state hash needs the bytes of every value that is overwritten.
    pub(crate) fn allows_cold_values(&self) -> bool {
        self.cluster_format() >= ClusterFormat::V6
    }

    /// Whether a key or an event of the open slice has a value that is only on disk.
    #[must_use]
    pub fn has_cold_values(&self) -> bool {
        self.cold_key_count() > 0 || self.has_cold_open_records()
    }

    pub(crate) const fn has_cold_open_records(&self) -> bool {
        self.history.has_cold_open_records()
    }

    /// Wraps the value of the write in progress.
    pub(super) fn new_value(&self, value: Value) -> Stored {
        let large_bytes = self.thresholds.large_value_bytes;
        Stored::new(value, self.v2_index.next(), large_bytes, self.pins_values())
    }

    /// Wraps an existing value for the write in progress, which keeps it.
    pub(super) fn kept_value(&self, value: &Stored) -> Stored {
        value.rewritten(self.v2_index.next(), self.pins_values())
    }

    /// Before cluster format 5, a checkpoint may store values inside their rows.
    fn pins_values(&self) -> bool {
        self.cluster_format() < ClusterFormat::V5
    }

    /// Advances `hand` by one step, and evicts unused values until at most `bytes_max` are cached.
    /// A durable checkpoint has the writes through `saved`, and no other value can be read back.
    pub(crate) fn evict(&mut self, hand: &mut Hand, saved: V2Index, bytes_max: u64) {
        let mut excess = self.cached_bytes().saturating_sub(bytes_max);
        let (mut used, mut unused) = (Vec::new(), Vec::new());
        let keys = self.keyspace.all().cached_from(&hand.next);
        let visited = hand.advance(keys, self.thresholds.value_batch_max, |name, key| {
            let is_saved = key.changed().modified().revision <= saved;
            if key.is_used {
                used.push(name.clone());
            } else if is_saved {
                excess = excess.saturating_sub(key.value.len() as u64);
                unused.push(name.clone());
            }
            excess > 0
        });
        self.work.add(visited * work::VISIT);
        for name in used {
            self.change_key_locally(&name, |key| key.is_used = false);
        }
        for name in unused {
            self.evict_key(&name);
        }
    }

    /// Advances `hand` by one step, and adds the cold keys that it passes to `cold`, until that is
    /// enough for one read or has `bytes_max`.
    pub(crate) fn find_cold_keys(&mut self, hand: &mut Hand, cold: &mut ColdKeys, bytes_max: u64) {
        let count_max = self.thresholds.value_batch_max;
        let keys = self.keyspace.all().range(&KeyRange::new(&hand.next, &[0]));
        let visited = hand.advance(keys, count_max, |name, key| {
            if let Some(reference) = key.value.cold() {
                cold.push(name, reference);
            }
            !cold.is_full(count_max) && cold.bytes < bytes_max
        });
        self.work.add(visited * work::VISIT);
    }

    /// Keeps the value of the key `name` from the next pass of eviction, if a read has returned
    /// `value` for it.
    pub(crate) fn mark_used(&mut self, name: &Value, value: &[u8]) {
        let is_large = value.len() >= self.thresholds.large_value_bytes;
        if is_large
            && self
                .keyspace
                .all()
                .get(name)
                .is_some_and(|key| !key.is_used)
        {
            self.change_key_locally(name, |key| key.is_used = true);
        }
    }

    /// Those of `keys` that are still cold and current. The others may be gone from the disk.
    pub(crate) fn still_cold(&self, keys: &ColdKeys) -> ColdKeys {
        let mut current = ColdKeys::default();
        for (name, &reference) in keys.names.iter().zip(&keys.references) {
            let key = self.keyspace.all().get(name);
            if key.is_some_and(|key| key.value.cold() == Some(reference)) {
                current.push(name, reference);
            }
        }
        current
    }

    /// Makes the values of `keys` resident, where they were read and are still current.
    pub(crate) fn fill(&mut self, keys: &ColdKeys, values: Vec<Result<Value, Unreadable>>) {
        for ((name, &reference), value) in keys.names.iter().zip(&keys.references).zip(values) {
            let key = self.keyspace.all().get(name);
            if value.is_ok() && key.is_some_and(|key| key.value.cold() == Some(reference)) {
                self.replace_value(name, Stored::filed(reference, value.ok()));
            }
        }
    }

    /// Adds the cold operands of `command` to `cold`, as of the current state.
    pub(crate) fn find_operands(&self, command: &Command, cold: &mut ColdKeys) {
        if self.cold_key_count() == 0 {
            return;
        }
        let keys = self.keyspace.all();
        match &command.operation {
            // The response has the previous value, and is part of the state if it is stored.
            Operation::Put(Put { path, .. })
            | Operation::Delete(Delete { path, .. })
            | Operation::Guarded {
                write:
                    GuardedWrite::Put(Put { path, .. }) | GuardedWrite::Delete(Delete { path, .. }),
                ..
            } => {
                if let Some(reference) = keys.paths.get(&**path).and_then(|it| it.value.cold()) {
                    cold.push(path.as_key(), reference);
                }
            }
            Operation::V3(call) => {
                let Request::Kv(op) = &call.request else {
                    return;
                };
                op.visit(&mut |op| {
                    if let Op::Txn(txn) = op {
                        txn.compare
                            .iter()
                            .for_each(|it| it.find_operands(keys, cold));
                    }
                });
            }
            Operation::Append(_)
            | Operation::Configure(_)
            | Operation::Publish(_)
            | Operation::Capacity(_)
            | Operation::Authorize(_) => {}
        }
    }

    /// Reads the cold operands of `entry`, which is to be applied next. Blocks, so it is only for a
    /// store that belongs to no running replica.
    ///
    /// # Errors
    /// One of them cannot be read.
    pub fn load_operands(&mut self, entry: &Entry) -> Result<(), Unreadable> {
        let mut cold = ColdKeys::default();
        if let (Payload::Command(command), false) = (&entry.payload, self.is_mid_entry()) {
            self.find_operands(command, &mut cold);
        }
        let values = self.source().read(&cold.references);
        let failure = values.iter().find_map(|it| it.as_ref().err()).cloned();
        self.fill(&cold, values);
        failure.map_or(Ok(()), Err)
    }

    /// Reads each cold value of the keys and of the open slice, and keeps none. Blocks.
    ///
    /// # Errors
    /// One of them cannot be read.
    pub fn verify_values(&self) -> Result<(), Unreadable> {
        let (all, events) = (KeyRange::all(), self.history.open_rows().iter());
        let keys = self.keyspace.all().range(&all).map(|it| it.1.value.cold());
        let mut cold = keys
            .chain(events.flat_map(Record::cold_values))
            .flatten()
            .peekable();
        while cold.peek().is_some() {
            let chunk = next_chunk(&mut cold, usize::MAX, |it| it.length as usize);
            (self.source().read(&chunk).into_iter()).try_for_each(|it| it.map(drop))?;
        }
        Ok(())
    }

    /// Frees the memory of the writes since the last call, in a store that has no tables: passes
    /// each new large value to `save`, evicts it, and drops the closed slices from memory. The
    /// store's source must then find those values.
    ///
    /// # Errors
    /// The first error of `save`.
    pub fn spill<E>(
        &mut self,
        mut save: impl FnMut(ValueRef, &[u8]) -> Result<(), E>,
    ) -> Result<(), E> {
        let changes = self.take_changes();
        self.checkpointed(changes.applied, 0);
        for (_, row) in changes.rows.iter() {
            if let Some(Written::Key(record)) = row
                && let Some(value) = &record.event().node.value
                && let Some((reference, bytes)) = value.reference().zip(value.bytes())
                && value.is_evictable()
                && self.allows_cold_values()
            {
                save(reference, bytes)?;
                self.evict_key(&record.key());
            }
        }
        Ok(())
    }

    fn evict_key(&mut self, name: &Value) {
        let key = self.keyspace.all().get(name);
        if let Some(reference) = key.and_then(|key| key.value.reference()) {
            self.source().note_cold();
            self.replace_value(name, Stored::filed(reference, None));
            // Older views keep the bytes alive.
            let tree = self.keyspace.all_mut().tree(Path::can_name_key(name));
            tree.displace(reference.length.into());
        }
    }

    /// Replaces the value of an existing key by another form of the same one.
    fn replace_value(&mut self, name: &Value, value: Stored) {
        self.change_key_locally(name, |key| (key.value, key.is_used) = (value, true));
    }

    /// Changes an existing key in a way that is not replicated.
    fn change_key_locally(&mut self, name: &Value, change: impl FnOnce(&mut Key)) {
        let mut key = self.keyspace.all().get(name).expect("it was found").clone();
        self.keyspace.footprint.subtract(name, &key);
        change(&mut key);
        self.keyspace.footprint.add(name, &key);
        let tree = self.keyspace.all_mut().tree(Path::can_name_key(name));
        tree.swap(name.clone(), key);
        self.work.add(work::LOOKUP);
    }
}
