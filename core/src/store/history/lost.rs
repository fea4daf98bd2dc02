//! Keeps the replicated state right at a member that has lost values of the open slice.
//!
//! The open slice is part of the replicated state: its size decides when it closes, and its records
//! count toward the state hash. So the member cannot just drop its records. It keeps a [`LostRow`]
//! for each, which has no key and no value, and which no reader of events can reach. When the slice
//! closes, it gets the same [`SliceInfo`](super::SliceInfo) as on the other members, but no file.
//!
//! The hash of a record with a lost value is unknown, but the saved state hash gives the sum of all
//! such hashes. That is not enough if a purge removes only some of those records. The slice is then
//! *unhashed*: it counts as 0 in the state hash, which differs from the other members' until the
//! slice is dropped. Checkpoints and snapshots record that 0, so the fact is not forgotten.

use alloc::collections::BTreeMap;
use alloc::vec::Vec;
use core::mem;

use super::{History, Open, SliceId};
use crate::ids::{ChangeId, V2Index, V3Revision};
use crate::store::record::Record;
use crate::store::row::RowKey;
use crate::store::tracker::ChangeTracker;
use crate::time::ClusterTime;

pub(in crate::store) const UNHASHED: u128 = 0;

#[derive(Clone, Copy, Debug)]
pub(super) struct RowPosition {
    pub(super) id: ChangeId,
    pub(super) at: ClusterTime,
    pub(super) revision: V3Revision,
}

/// The remaining part of a record that was in the open slice when lost values were found there.
#[derive(Clone, Debug)]
pub(super) struct LostRow {
    pub(super) position: RowPosition,
    bytes: u64,
    /// `None` if it cannot be computed.
    hash: Option<u128>,
}

#[derive(Clone, Debug, Default)]
pub(super) struct LostRows {
    pub(super) rows: Vec<LostRow>,
    /// The sum of the hashes that `rows` lack, unless the slice is unhashed.
    missing_hash: u128,
    pub(super) is_unhashed: bool,
}

impl RowPosition {
    pub(super) fn of(event: &Record) -> Self {
        Self {
            id: event.id(),
            at: event.at(),
            revision: event.v3_revision(),
        }
    }
}

impl Open {
    pub(super) fn first(&self) -> Option<RowPosition> {
        let lost = self.lost.rows.first().map(|row| row.position);
        lost.or_else(|| self.events.first().map(RowPosition::of))
    }

    pub(super) fn last(&self) -> Option<RowPosition> {
        let event = self.events.last().map(RowPosition::of);
        event.or_else(|| self.lost.rows.last().map(|row| row.position))
    }

    pub(super) const fn state_hash(&self) -> u128 {
        if self.lost.is_unhashed {
            return UNHASHED;
        }
        self.hash.wrapping_add(self.lost.missing_hash)
    }

    pub(super) fn cut_lost(&mut self, tracker: &mut ChangeTracker, count: usize) {
        for row in self.lost.rows.drain(..count) {
            tracker.erase(RowKey::Event(row.position.id));
            self.bytes -= row.bytes;
            self.hash = self.hash.wrapping_sub(row.hash.unwrap_or(0));
            self.lost.is_unhashed |= row.hash.is_none();
        }
        if self.lost.rows.iter().all(|row| row.hash.is_some()) {
            (self.lost.missing_hash, self.lost.is_unhashed) = (0, false);
        }
    }
}

impl History {
    /// Turns all records of the open slice, which was just loaded, into lost records. `sizes` has
    /// the original size of each record that was loaded without its values. `saved_hash` is what
    /// the slice added to the saved state hash, and `index` is the store's v2 index.
    pub(in crate::store) fn lose(
        &mut self,
        tracker: &mut ChangeTracker,
        sizes: &BTreeMap<ChangeId, u64>,
        saved_hash: u128,
        index: V2Index,
    ) {
        let loaded = mem::take(&mut self.open);
        // The revision is 0 while the cluster has no v3 state, and the v3 floor then stays 0.
        let revision = loaded.last().map_or(0, |last| last.revision);
        self.after_lost = (index.next(), if revision > 0 { revision + 1 } else { 0 });
        let open = &mut self.open;
        open.lost.is_unhashed = saved_hash == UNHASHED;
        for event in loaded.events {
            let position = RowPosition::of(&event);
            let (hash, bytes) = tracker.hash_record(&event);
            let size = sizes.get(&position.id).copied();
            let row = LostRow {
                position,
                bytes: size.unwrap_or(bytes),
                hash: (size.is_none() && !open.lost.is_unhashed).then_some(hash),
            };
            open.bytes += row.bytes;
            open.hash = open.hash.wrapping_add(row.hash.unwrap_or(0));
            open.lost.rows.push(row);
        }
        open.lost.missing_hash = saved_hash.wrapping_sub(open.hash);
        tracker.subtract(loaded.hash);
        tracker.add(saved_hash);
    }

    pub(in crate::store) fn lost_slice(&self) -> Option<SliceId> {
        self.open.lost.rows.first().map(|row| row.position.id)
    }

    pub(in crate::store) const fn open_hash(&self) -> u128 {
        self.open.state_hash()
    }

    pub(in crate::store) fn has_unhashed_slice(&self) -> bool {
        let first = self.closed.front().map(|slice| slice.info.id);
        self.open.lost.is_unhashed || first.is_some() && first <= self.last_unhashed
    }
}
