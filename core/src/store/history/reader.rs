//! The interface through which a read loads slices from disk. It first gets the events without
//! their large values, and then fetches only the values that it returns.

use alloc::sync::Arc;
use alloc::vec::Vec;

use super::{HistoryLost, SliceEvents, SliceId};
use crate::store::Value;
use crate::store::key::Key;
use crate::store::v3::KeyRange;

/// The events of a slice, in which locators may stand in for large values. Only the [`SliceReader`]
/// that made a locator can resolve it.
#[derive(Clone, Debug)]
pub struct Outline {
    /// All events, in order.
    pub rows: SliceEvents,
    /// For each event, the lengths of its value and of the previous one if they are left out, and
    /// otherwise zero. Empty if no value is left out.
    pub omitted: Arc<[[u32; 2]]>,
}

/// Reads history slices from disk. Its methods may block.
pub trait SliceReader {
    /// Whether the slice may have an event for one of `keys`. This costs far less than its outline.
    fn may_change(&mut self, slice: SliceId, keys: &KeyRange) -> bool;

    /// Like [`may_change`](Self::may_change), but may disregard the keys that are not `is_wanted`.
    fn may_change_wanted(
        &mut self,
        slice: SliceId,
        keys: &KeyRange,
        _is_wanted: &dyn Fn(&[u8]) -> bool,
    ) -> bool {
        self.may_change(slice, keys)
    }

    /// Whether the slice may have an event that [changes a TTL](crate::store::Event::changes_ttl).
    fn may_change_ttl(&mut self, _slice: SliceId) -> bool {
        true
    }

    /// Reads the events of a slice.
    ///
    /// # Errors
    /// The slice cannot be read, or the read is no longer wanted.
    fn outline(&mut self, slice: SliceId) -> Result<Outline, HistoryLost>;

    /// Replaces each locator by its value.
    ///
    /// # Errors
    /// As [`outline`](Self::outline).
    fn resolve(&mut self, locators: &mut [&mut Value]) -> Result<(), HistoryLost>;
}

pub(in crate::store) struct WholeSlices<F>(pub(in crate::store) F);

impl Outline {
    /// An outline with these fields.
    #[must_use]
    pub fn new(rows: SliceEvents, omitted: Vec<[u32; 2]>) -> Self {
        let omitted = omitted.into();
        Self { rows, omitted }
    }

    /// The lengths of the values that the event at `position` leaves out.
    #[must_use]
    pub(crate) fn omitted_at(&self, position: usize) -> [u32; 2] {
        self.omitted.get(position).copied().unwrap_or_default()
    }

    pub(in crate::store) fn key_before(&self, position: usize) -> Option<Key> {
        let mut key = self.rows[position].event().key_before()?;
        let [_, previous_bytes] = self.omitted_at(position);
        key.has_locator = previous_bytes > 0;
        Some(key)
    }
}

impl<F: FnMut(SliceId) -> Result<SliceEvents, HistoryLost>> SliceReader for WholeSlices<F> {
    fn may_change(&mut self, _: SliceId, _: &KeyRange) -> bool {
        true
    }

    fn outline(&mut self, slice: SliceId) -> Result<Outline, HistoryLost> {
        Ok(Outline::new(self.0(slice)?, Vec::new()))
    }

    /// This reader makes no locators. Any that it is given come from a cached view that another
    /// reader has built, and cannot be resolved here.
    fn resolve(&mut self, locators: &mut [&mut Value]) -> Result<(), HistoryLost> {
        if locators.is_empty() {
            Ok(())
        } else {
            Err(HistoryLost)
        }
    }
}
