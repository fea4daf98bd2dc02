//! Charges the memory that a slowly read response keeps alive.
//!
//! A large response shares its values with the store, so at first they cost nothing. Once the store
//! overwrites, deletes or evicts one, it is *outdated*, and only the response holds it. Every
//! second, a sample of the response's keys is compared with the store. A value that was read from
//! disk for the response is its own from the start.
//!
//! For example, a response of 64 MiB has one sample per MiB. If 10 of its unsent samples have
//! changed in the store, its charge grows by 10 MiB, or by all that the store has overwritten or
//! deleted meanwhile if that is less.

use std::borrow::Borrow;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use quorate_core::store::v3::KeyValue;
use quorate_core::store::{Snapshot, Value};
use quorate_runtime::Node;
use quorate_runtime::internal::Owner;
use tokio::time::sleep;

use super::{Bulky, Charge, Record, lock};

const SAMPLES: usize = 64;

/// A smaller response is not sampled: it can keep alive only about as much as it is already charged
/// for.
const WATCHED_BYTES_MIN: usize = 256 << 10;

const UPDATE_INTERVAL: Duration = Duration::from_secs(1);

/// The key, and its revision and version, at every `interval` bytes of a response. `None` where the
/// response shares no value with the store.
#[derive(Debug, Default)]
pub(crate) struct Sample {
    interval: usize,
    keys: Vec<Option<(Value, [i64; 2])>>,
    /// The size of all values that it does not share.
    unshared_bytes: usize,
}

/// The charge of a response that is being sent.
#[derive(Debug)]
pub(crate) struct Outdated {
    charge: Mutex<Charge>,
    sent_bytes: AtomicUsize,
}

impl Sample {
    /// Samples the keys of a response, in time proportional to their number.
    pub(crate) fn of<'a, I: Iterator<Item = &'a KeyValue>>(kvs: impl Fn() -> I) -> Self {
        Self::of_sizes(|| kvs().map(|kv| (kv, kv.value.len(), kv.value.is_shared())))
    }

    /// `kvs` returns each key with the length of its value, and whether the store shares that.
    fn of_sizes<K: Borrow<KeyValue>, I: Iterator<Item = (K, usize, bool)>>(
        kvs: impl Fn() -> I,
    ) -> Self {
        let sizes = kvs().map(|(kv, bytes, _)| kv.borrow().key.len() + bytes);
        let total: usize = sizes.sum();
        if total < WATCHED_BYTES_MIN {
            return Self::default();
        }
        let (interval, mut keys, mut end) = (total / SAMPLES, Vec::new(), 0);
        let mut unshared_bytes = 0;
        for (kv, bytes, is_shared) in kvs() {
            let kv = kv.borrow();
            end += kv.key.len() + bytes;
            unshared_bytes += if is_shared { 0 } else { bytes };
            // Adds this key once for each multiple of `interval` that it covers.
            keys.resize(
                end / interval,
                is_shared.then(|| (kv.key.clone(), [kv.mod_revision, kv.version])),
            );
        }
        Self {
            interval,
            keys,
            unshared_bytes,
        }
    }
}

impl Outdated {
    /// Keeps `charge` until the result is dropped. It covers `own_bytes`, the values that were read
    /// from disk, and the outdated values among the unsent keys.
    pub(crate) fn of_keys(
        mut charge: Charge,
        own_bytes: usize,
        sample: Sample,
        node: &Node,
    ) -> Arc<Self> {
        charge.resize(own_bytes + sample.unshared_bytes);
        let (this, start) = (Self::new(charge), node.displaced_bytes());
        if !sample.keys.is_empty() {
            let weak = Arc::downgrade(&this);
            tokio::spawn(follow(weak, node.clone(), start, sample, usize::MAX));
        }
        this
    }

    /// The same for a whole snapshot. Sampling visits all of it, and so waits until the store has
    /// overwritten an eighth of the budget. The charge stays below half of the budget, so that one
    /// backup can always finish.
    pub(crate) fn of_snapshot(
        record: &Record,
        snapshot: Snapshot,
        node: &Node,
        owner: Owner,
    ) -> Arc<Self> {
        let (this, start) = (Self::new(record.charge(0)), node.displaced_bytes());
        let (weak, node, total) = (Arc::downgrade(&this), node.clone(), record.budget().total());
        let snapshot = Bulky::new(snapshot);
        tokio::spawn(async move {
            while displaced_since(&node, start) < total / 8 {
                sleep(UPDATE_INTERVAL).await;
                weak.upgrade()?;
            }
            let take_sample = move || {
                Sample::of_sizes(|| {
                    let keys = snapshot.stored_keys();
                    keys.map(|(kv, value)| (kv, value.len(), value.cold().is_none()))
                })
            };
            let sample = node.offload(owner, take_sample).await?;
            follow(weak, node, start, sample, total / 2).await
        });
        this
    }

    pub(crate) fn on_sent(&self, bytes: usize) {
        self.sent_bytes.fetch_add(bytes, Relaxed);
    }

    fn new(charge: Charge) -> Arc<Self> {
        Arc::new(Self {
            charge: Mutex::new(charge),
            sent_bytes: AtomicUsize::new(0),
        })
    }
}

/// Adds up to `bytes_max` to a response's charge, until it is gone.
async fn follow(
    response: Weak<Outdated>,
    node: Node,
    start: u64,
    sample: Sample,
    bytes_max: usize,
) -> Option<()> {
    let mut added = 0;
    loop {
        sleep(UPDATE_INTERVAL).await;
        let sent_bytes = response.upgrade()?.sent_bytes.load(Relaxed);
        let sent_samples = sent_bytes.checked_div(sample.interval)?;
        // No more than the store has displaced can be outdated.
        if let displaced @ 1.. = displaced_since(&node, start)
            && let Ok(store) = node.snapshot().await
        {
            let unsent = sample.keys.iter().skip(sent_samples).flatten();
            let outdated = unsent.filter(|(key, then)| {
                store.stored_key(key).is_none_or(|(now, value)| {
                    [now.mod_revision, now.version] != *then || value.cold().is_some()
                })
            });
            let bytes = displaced
                .min(outdated.count() * sample.interval)
                .min(bytes_max);
            let response = response.upgrade()?;
            let mut charge = lock(&response.charge);
            let own_bytes = charge.bytes() - std::mem::replace(&mut added, bytes);
            charge.resize(own_bytes + bytes);
        }
    }
}

/// The bytes that the store has overwritten or deleted since its counter was at `start`.
fn displaced_since(node: &Node, start: u64) -> usize {
    usize::try_from(node.displaced_bytes().saturating_sub(start)).unwrap_or(usize::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_values_that_the_store_shares_can_become_outdated() {
        let stored = Value::new(&vec![1; 1 << 20]);
        let kvs = [stored.clone(), Value::new(&vec![2; 3 << 20])].map(|value| KeyValue {
            key: Value::default(),
            value,
            create_revision: 2,
            mod_revision: 2,
            version: 1,
            lease: 0,
        });
        let sample = Sample::of(|| kvs.iter());
        assert_eq!(sample.unshared_bytes, 3 << 20);
        let watched = sample.keys.iter().flatten().count();
        assert_eq!(watched * sample.interval, stored.len());
    }
}
