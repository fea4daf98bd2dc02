//! A result whose cold values have yet to be read.

use alloc::vec::Vec;

use super::{Error, KeyValue, OpResult};
use crate::ids::V3Revision;
use crate::store::key::Key;
use crate::store::value_source::next_chunk;
use crate::store::{ColdKeys, Value, ValueRef, ValueSource};

/// The most values that a request reads between two checks of whether it is still wanted.
const CHUNK_VALUES_MAX: usize = 4096;

/// How a request reads its cold values.
#[derive(Clone, Copy)]
pub(super) struct Loading<'a> {
    pub(super) source: &'a ValueSource,
    pub(super) is_wanted: &'a dyn Fn() -> bool,
}

/// The keys of a result, of which those in `cold` have an empty value for now.
#[derive(Debug, Default)]
pub(super) struct Collected {
    kvs: Vec<KeyValue>,
    cold: Vec<Cold>,
}

#[derive(Clone, Debug)]
pub(super) struct Partial {
    result: OpResult,
    cold: Vec<Cold>,
}

#[derive(Clone, Copy, Debug)]
struct Cold {
    position: usize,
    reference: ValueRef,
    is_from_history: bool,
}

impl Loading<'_> {
    /// Reads values, each with whether it is from history. Retention or corruption can take such a
    /// value at any time, and its revision then counts as compacted. A live value must never seem
    /// so, because its client would conclude that newer revisions are readable.
    pub(super) fn read(
        self,
        values: impl Iterator<Item = (ValueRef, bool)>,
        mut store: impl FnMut(Value),
    ) -> Result<(), Error> {
        let mut values = values.peekable();
        while values.peek().is_some() {
            if !(self.is_wanted)() {
                return Err(Error::ResultLost);
            }
            let chunk = next_chunk(&mut values, CHUNK_VALUES_MAX, |it| it.0.length as usize);
            let references = Vec::from_iter(chunk.iter().map(|it| it.0));
            for (value, (_, is_from_history)) in
                self.source.read(&references).into_iter().zip(chunk)
            {
                match value {
                    Ok(value) => store(value),
                    Err(_) if is_from_history && !self.source.is_replaced() => {
                        return Err(Error::Compacted);
                    }
                    Err(_) => return Err(Error::Unreadable),
                }
            }
        }
        Ok(())
    }

    /// The values of `keys`, in order.
    pub(super) fn values<'a>(
        self,
        keys: impl Iterator<Item = &'a Key> + Clone,
    ) -> Result<Vec<Value>, Error> {
        let (cold, mut read) = (keys.clone(), Vec::new());
        let cold = cold.filter_map(|key| Some((key.value.cold()?, key.is_from_history)));
        self.read(cold, |value| read.push(value))?;
        let mut read = read.into_iter();
        let values = keys.filter_map(|key| key.value.resident().ok().or_else(|| read.next()));
        Ok(values.collect())
    }
}

impl Collected {
    pub(super) fn with_capacity(keys: usize) -> Self {
        Self {
            kvs: Vec::with_capacity(keys),
            cold: Vec::new(),
        }
    }

    pub(super) fn push(&mut self, name: &Value, key: &Key) {
        let value = key.value.resident().unwrap_or_else(|reference| {
            self.cold.push(Cold {
                position: self.kvs.len(),
                reference,
                is_from_history: key.is_from_history,
            });
            Value::default()
        });
        self.push_with(name, key, value);
    }

    pub(super) fn push_with(&mut self, name: &Value, key: &Key, value: Value) {
        self.kvs.push(key.meta().to_kv(name.clone(), value));
    }

    pub(super) fn into_range(self, revision: V3Revision, count: usize, more: bool) -> Partial {
        self.into_partial(|kvs| OpResult::Range {
            revision,
            kvs,
            more,
            count: count as i64,
        })
    }

    pub(super) fn into_put(self, revision: V3Revision) -> Partial {
        self.into_partial(|mut kvs| OpResult::Put {
            revision,
            prev_kv: kvs.pop(),
        })
    }

    pub(super) fn into_delete(self, revision: V3Revision, deleted: i64) -> Partial {
        self.into_partial(|prev_kvs| OpResult::Delete {
            revision,
            deleted,
            prev_kvs,
        })
    }

    fn into_partial(self, result: impl FnOnce(Vec<KeyValue>) -> OpResult) -> Partial {
        Partial {
            result: result(self.kvs),
            cold: self.cold,
        }
    }
}

impl Partial {
    /// The result, if no value is cold.
    pub(super) fn complete(self) -> Result<OpResult, alloc::boxed::Box<Self>> {
        match self.cold.is_empty() {
            true => Ok(self.result),
            false => Err(self.into()),
        }
    }

    pub(super) fn cold_bytes(&self) -> u64 {
        let lengths = self.cold.iter().map(|it| u64::from(it.reference.length));
        lengths.sum()
    }

    /// The size of the values of a range, once they are loaded.
    pub(super) fn value_bytes(&self) -> u64 {
        let OpResult::Range { kvs, .. } = &self.result else {
            return self.cold_bytes();
        };
        self.cold_bytes() + kvs.iter().map(|it| it.value.len() as u64).sum::<u64>()
    }

    /// The result so far, in which the cold values are empty.
    pub(super) const fn result(&self) -> &OpResult {
        &self.result
    }

    /// Adds the cold keys of a range to `keys`.
    pub(super) fn find_cold_keys(&self, keys: &mut ColdKeys) {
        if let OpResult::Range { kvs, .. } = &self.result {
            for cold in &self.cold {
                keys.push(&kvs[cold.position].key, cold.reference);
            }
        }
    }

    pub(super) fn finish(mut self, loading: Loading<'_>) -> Result<OpResult, Error> {
        let kvs = match &mut self.result {
            OpResult::Range { kvs, .. } | OpResult::Delete { prev_kvs: kvs, .. } => kvs,
            OpResult::Put { prev_kv, .. } => prev_kv.as_mut_slice(),
            OpResult::Txn { .. } => &mut [],
        };
        let mut positions = self.cold.iter().map(|it| it.position);
        let values = self
            .cold
            .iter()
            .map(|it| (it.reference, it.is_from_history));
        loading.read(values, |value| {
            kvs[positions.next().expect("each value has a position")].value = value;
        })?;
        Ok(self.result)
    }
}
