//! Removes the oldest history for a purge, which erases all events through a revision.
//!
//! A closed slice is removed as a whole, because its events may be only on disk, where applying an
//! entry cannot read them. The open slice is in memory, and is cut exactly.

use super::History;
use super::lost::RowPosition;
use crate::ids::{V2Index, V3Revision};
use crate::store::backlog::BYTES_PER_UNIT;
use crate::store::row::RowKey;
use crate::store::tracker::ChangeTracker;

#[derive(Clone, Debug, Default)]
pub(in crate::store) struct Cut {
    pub(in crate::store) through: V3Revision,
    slices: usize,
    lost_rows: usize,
    rows: usize,
    /// How many of those events `hash` and `bytes` cover.
    measured: usize,
    hash: u128,
    bytes: u64,
}

impl Cut {
    pub(in crate::store) fn nothing(through: V3Revision) -> Self {
        Self {
            through,
            ..Self::default()
        }
    }
}

impl History {
    pub(in crate::store) fn plan_cut(&self, revision: V3Revision) -> Cut {
        let older = self.closed.partition_point(|it| it.revision < revision);
        if let Some(slice) = self.closed.get(older) {
            return Cut {
                slices: older + 1,
                ..Cut::nothing(slice.revision)
            };
        }
        let (lost_rows, lost_through) =
            rows_through(&self.open.lost.rows, revision, |it| it.position);
        let (rows, through) = rows_through(&self.open.events, revision, RowPosition::of);
        Cut {
            slices: older,
            lost_rows,
            rows,
            ..Cut::nothing(lost_through.max(through))
        }
    }

    /// Sums the hashes and sizes of the records that `cut` removes from the open slice, and queues
    /// their deletion from the tables. Returns `false` if `budget` (in the units of `backlog`) ran
    /// out first, in which case the next call continues.
    pub(in crate::store) fn measure_cut(
        &self,
        tracker: &mut ChangeTracker,
        cut: &mut Cut,
        budget: &mut usize,
    ) -> bool {
        for event in &self.open.events[cut.measured..cut.rows] {
            if *budget == 0 {
                return false;
            }
            let (hash, bytes) = tracker.hash_record(event);
            if cut.measured < self.open.stored {
                tracker.erase(RowKey::Event(event.id()));
            }
            cut.measured += 1;
            cut.hash = cut.hash.wrapping_add(hash);
            cut.bytes += bytes;
            *budget = budget.saturating_sub(1 + event.resident_bytes() / BYTES_PER_UNIT);
        }
        true
    }

    pub(in crate::store) fn cut(&mut self, tracker: &mut ChangeTracker, cut: &Cut, index: V2Index) {
        assert_eq!(cut.measured, cut.rows, "the cut is not measured");
        for _ in 0..cut.slices {
            self.drop_first(tracker);
        }
        if cut.lost_rows + cut.rows > 0 {
            let open = &mut self.open;
            tracker.subtract(open.state_hash());
            open.cut_lost(tracker, cut.lost_rows);
            let removed = open.events.drain(..cut.rows).collect();
            open.parts.clear();
            open.rows_in_parts = 0;
            open.first_unsaved = open.first_unsaved.saturating_sub(cut.rows);
            open.stored = open.stored.saturating_sub(cut.rows);
            open.hash = open.hash.wrapping_sub(cut.hash);
            open.bytes -= cut.bytes;
            tracker.add(open.state_hash());
            if let Some(garbage) = &mut self.garbage {
                garbage.push(removed);
            }
            self.end_part(0);
        }
        let first = self.first_row().map_or(index.next(), |id| id.revision);
        self.oldest = self.oldest.max(first);
        self.v3_floor = self.v3_floor.max(cut.through + 1);
    }
}

/// The number of leading `rows` that a cut through `revision` removes, and the revision that the
/// cut then reaches.
fn rows_through<T>(
    rows: &[T],
    revision: V3Revision,
    position: impl Fn(&T) -> RowPosition,
) -> (usize, V3Revision) {
    let count = rows.partition_point(|row| position(row).revision <= revision);
    let Some(last) = rows[..count].last().map(&position) else {
        return (0, revision);
    };
    // A slice must begin with the first record of a command.
    let count = rows.partition_point(|row| position(row).id.revision <= last.id.revision);
    (count, revision.max(position(&rows[count - 1]).revision))
}
