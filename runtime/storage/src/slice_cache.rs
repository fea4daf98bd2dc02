//! Caches the history slices (files of past events) most recently used by reads of past revisions.
//!
//! Clients tend to read several keys at one revision, and decoding a slice costs far more than
//! searching it.

use std::collections::VecDeque;
use std::sync::{Mutex, MutexGuard, PoisonError};

use quorate_core::store::{SliceEvents, SliceId};

const SLICES_MAX: usize = 2;
/// A slice is closed at 8 MiB of encoded rows, so a larger one holds a huge revision.
const SLICE_BYTES_MAX: usize = 40 << 20;
/// The memory of a decoded row besides its key and values.
const ROW_BYTES: usize = 256;

/// Least recently used first. A slice's ID determines its contents on every member.
#[derive(Debug, Default)]
pub struct SliceCache(Mutex<VecDeque<(SliceId, SliceEvents)>>);

impl SliceCache {
    /// Returns the cached slice, or the result of `load`, which runs without the lock.
    pub fn get<E>(
        &self,
        id: SliceId,
        load: impl FnOnce() -> Result<SliceEvents, E>,
    ) -> Result<SliceEvents, E> {
        let cached = self.lock().iter().find(|it| it.0 == id).cloned();
        let events = match cached {
            Some((_, events)) => events,
            None => {
                let events = load()?;
                let sizes = events.iter().map(|row| ROW_BYTES + row.payload_bytes());
                if sizes.sum::<usize>() > SLICE_BYTES_MAX {
                    return Ok(events);
                }
                events
            }
        };
        let mut slices = self.lock();
        slices.retain(|it| it.0 != id);
        if slices.len() == SLICES_MAX {
            slices.pop_front();
        }
        slices.push_back((id, events.clone()));
        Ok(events)
    }

    pub(crate) fn clear(&self) {
        // Freeing a slice takes long, so it happens without the lock.
        let slices = std::mem::take(&mut *self.lock());
        drop(slices);
    }

    fn lock(&self) -> MutexGuard<'_, VecDeque<(SliceId, SliceEvents)>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use quorate_core::V2Index;

    use super::*;

    #[test]
    fn the_least_recently_used_slice_is_loaded_again() {
        let (cache, mut loaded) = (SliceCache::default(), Vec::new());
        for index in [1, 2, 1, 3, 1, 2] {
            let (revision, sub) = (V2Index(index), 0);
            let load = || {
                loaded.push(index);
                Ok::<_, ()>(SliceEvents::from([]))
            };
            assert!(cache.get(SliceId { revision, sub }, load).is_ok());
        }
        assert_eq!(loaded, [1, 2, 3, 2]);
    }
}
