//! The interface through which a read loads slices from disk. It gets their events with cold large
//! values, and then fetches only the values that it returns.

use super::{HistoryLost, SliceEvents, SliceId};
use crate::store::v3::KeyRange;

/// Reads history slices from disk. Its methods may block.
pub trait SliceReader {
    /// Whether the slice may have an event for one of `keys`. This costs far less than its events.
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
    fn events(&mut self, slice: SliceId) -> Result<SliceEvents, HistoryLost>;
}

pub(in crate::store) struct WholeSlices<F>(pub(in crate::store) F);

impl<F: FnMut(SliceId) -> Result<SliceEvents, HistoryLost>> SliceReader for WholeSlices<F> {
    fn may_change(&mut self, _: SliceId, _: &KeyRange) -> bool {
        true
    }

    fn events(&mut self, slice: SliceId) -> Result<SliceEvents, HistoryLost> {
        self.0(slice)
    }
}
