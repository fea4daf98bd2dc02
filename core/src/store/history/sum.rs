//! Verifies the records of a slice against its metadata.

use alloc::vec::Vec;

use super::SliceInfo;
use crate::ids::ChangeId;
use crate::store::valued::{Scheme, Valued};
use crate::store::{Event, Record, RowKey, Stored};

/// A digest of a slice's records, for verifying them against a `SliceInfo`.
///
/// A slice keeps the hash that it got in its cluster format, and does not say which that was. So
/// this has the hashes of both schemes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SliceSum {
    ends: Option<(ChangeId, ChangeId)>,
    rows: u64,
    of_digests: u128,
    of_bytes: u128,
    /// Whether `of_bytes` is unknown.
    has_cold_values: bool,
}

impl SliceSum {
    /// Computes the digest of canonically encoded records, or returns `None` if one is malformed.
    #[must_use]
    pub fn of(records: impl IntoIterator<Item: AsRef<[u8]>>) -> Option<Self> {
        let (mut sum, mut scratch) = (Self::default(), Vec::new());
        for record in records {
            sum.add(&Event::decode(record.as_ref(), [None, None])?, &mut scratch);
        }
        Some(sum)
    }

    /// Adds the next event. `scratch` is a reusable buffer whose contents are ignored.
    pub fn add(&mut self, event: &Event<Stored>, scratch: &mut Vec<u8>) {
        let key = RowKey::Event(event.id);
        let mut hash = |scheme| event.hash(&key, scheme, scratch).0;
        let (first, _) = self.ends.unwrap_or((event.id, event.id));
        self.ends = Some((first, event.id));
        self.rows += 1;
        self.of_digests = self.of_digests.wrapping_add(hash(Scheme::Digests));
        self.has_cold_values |= (event.values().iter().flatten()).any(|it| it.cold().is_some());
        if !self.has_cold_values {
            self.of_bytes = self.of_bytes.wrapping_add(hash(Scheme::Bytes));
        }
    }
}

impl SliceInfo {
    /// Verifies `events` against this metadata. It encodes every event, so call it on the thread
    /// that loads the slice, not in the driver's event loop.
    #[must_use]
    pub fn describes(&self, events: &[Record]) -> bool {
        let (mut sum, mut scratch) = (SliceSum::default(), Vec::new());
        for record in events {
            sum.add(&record.event(), &mut scratch);
        }
        self.adds_up_to(&sum)
    }

    /// Whether `sum` matches this metadata. A slice from before cluster format 6 can match only if
    /// none of the values in `sum` was cold.
    #[must_use]
    pub fn adds_up_to(&self, sum: &SliceSum) -> bool {
        sum.ends == Some((self.id, self.last))
            && sum.rows == self.rows
            && (sum.of_digests == self.hash || !sum.has_cold_values && sum.of_bytes == self.hash)
    }
}
