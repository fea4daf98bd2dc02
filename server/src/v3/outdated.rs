//! Accounts for the memory that a slowly read response keeps alive.
//!
//! A large response shares its values with the store, so at first they cost nothing. Once the store
//! overwrites or deletes one, it is *outdated*, and only the response holds it. Every second, a
//! sample of the unsent keys is compared with the store, and the estimated outdated bytes are
//! charged to the client memory budget.
//!
//! For example, a response of 64 MiB has one sample per MiB. If 10 of its unsent samples have
//! changed in the store, its *charge* (the bytes that it reserves in the budget) grows by 10 MiB,
//! or by all that the store has overwritten or deleted meanwhile if that is less.

use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use quorate_core::store::Value;
use quorate_core::store::v3::KeyValue;
use quorate_runtime::Node;
use tokio::time::sleep;

use crate::admission::Charge;

const SAMPLES: usize = 64;

/// A smaller response is not sampled: it can keep alive only about as much as it is already charged
/// for.
const WATCHED_BYTES_MIN: usize = 256 << 10;

const UPDATE_INTERVAL: Duration = Duration::from_secs(1);

/// The key and its `mod_revision` at every `step` bytes of a response.
#[derive(Debug, Default)]
pub(super) struct Sample {
    step: usize,
    keys: Vec<(Value, i64)>,
}

/// The charge of a response that is being sent.
#[derive(Debug)]
pub(super) struct Unsent {
    charge: Mutex<Charge>,
    sent_bytes: AtomicUsize,
}

impl Sample {
    /// Samples the keys of a response, in time proportional to their number. Empty for a small one.
    pub(super) fn of<'a>(kvs: impl Iterator<Item = &'a KeyValue> + Clone) -> Self {
        let size = |kv: &KeyValue| kv.key.len() + kv.value.len();
        let total: usize = kvs.clone().map(size).sum();
        if total < WATCHED_BYTES_MIN {
            return Self::default();
        }
        let (step, mut keys, mut end) = (total / SAMPLES, Vec::new(), 0);
        for kv in kvs {
            end += size(kv);
            // Adds this key once for each multiple of `step` that it covers.
            keys.resize(end / step, (kv.key.clone(), kv.mod_revision));
        }
        Self { step, keys }
    }
}

impl Unsent {
    /// Keeps `charge`, and adds the outdated values to it, until the result is dropped.
    pub(super) fn watch(charge: Charge, sample: Sample, node: &Node) -> Arc<Self> {
        let (own_bytes, start) = (charge.bytes(), node.displaced_bytes());
        let unsent = Arc::new(Self {
            charge: Mutex::new(charge),
            sent_bytes: AtomicUsize::new(0),
        });
        if sample.keys.is_empty() {
            return unsent;
        }
        let (weak, node) = (Arc::downgrade(&unsent), node.clone());
        tokio::spawn(async move {
            while weak.strong_count() > 0 {
                sleep(UPDATE_INTERVAL).await;
                // The bytes that the store has overwritten or deleted since the response began. No
                // more than that can be outdated, so at 0 there is nothing to compare.
                let displaced = node.displaced_bytes().saturating_sub(start);
                if let Ok(displaced @ 1..) = usize::try_from(displaced)
                    && weak.strong_count() > 0
                    && let Ok(store) = node.snapshot().await
                    && let Some(unsent) = weak.upgrade()
                {
                    let sent_samples = unsent.sent_bytes.load(Relaxed) / sample.step;
                    let outdated =
                        sample
                            .keys
                            .iter()
                            .skip(sent_samples)
                            .filter(|(key, revision)| {
                                (store.key_value(key)).is_none_or(|it| it.mod_revision != *revision)
                            });
                    let bytes = own_bytes + displaced.min(outdated.count() * sample.step);
                    let charge = unsent.charge.lock();
                    charge.unwrap_or_else(PoisonError::into_inner).resize(bytes);
                }
            }
        });
        unsent
    }

    pub(super) fn on_sent(&self, bytes: usize) {
        self.sent_bytes.fetch_add(bytes, Relaxed);
    }
}
